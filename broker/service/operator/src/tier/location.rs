//! Pauses the bucket, resumes in it or in a copy, and removes it. `replication::tier` has the reasons for the steps.
//!
//! The *marker* is the object that identifies the archive. A copy of the bucket has the same one. To learn whether all
//! nodes use one bucket, the controller writes a new *token* into its marker, and each node reads it back.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_config::bucket::URL;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::compaction::first_released,
    error::ServiceError,
    rpc::{Call, CallId, routing::RouteTarget},
};
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use replication::{
    NodeId,
    metadata::{ArchiveInfo, TopicInfo, access::acl::Operation::Alter},
};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

use super::api::{self, Item, Outcome, Progress, Task};

/// The leaders of this many topics are asked at once whether they have released records.
const CONCURRENT_TOPICS: usize = 32;
const MARK_TIMEOUT: Duration = Duration::from_secs(3);

const VERIFY: Task = Task::Verify { reads_records: false };

/// Stops all writes to the bucket, and all releases. Returns the bucket's URL. Requires ALTER on the cluster.
pub async fn pause(caller: &Caller) -> Result<String, ServiceError> {
    let archive = archive_to_change(caller).await?;
    api::require_archive(&caller.broker, Task::Flush)?;

    if !archive.is_paused {
        ChangeArchive::Pause.send_with_retries(&caller.broker, RouteTarget::Controller).await?;
        record(caller, "tier_paused", format!("paused the uploads to {}", archive.url));
    }
    Ok(archive.url)
}

/// Verifies the bucket that the nodes have now, and continues in it if nothing is missing, or with `is_forced`. Until then,
/// uploads are paused. It is repeated with the same ID like any task. Requires ALTER on the cluster.
pub async fn resume(caller: &Caller, id: Uuid, is_forced: bool) -> Result<Progress, ServiceError> {
    let broker = &caller.broker;
    let archive = archive_to_change(caller).await?;
    if !archive.is_paused && is_in_use(broker, &archive).await? {
        return Ok(Progress { items: Vec::new(), skipped: Vec::new() });
    }
    pause(caller).await?;

    // Each repetition checks the nodes again, because one may have restarted with another URL. Token 0 means none.
    let token = id.as_u64_pair().1.max(1);
    ChangeArchive::Mark { token }.send_with_retries(broker, RouteTarget::Controller).await?;
    let url = shared_url(broker, token).await?;

    let progress = api::run(caller, id, VERIFY, &[]).await?;
    let is_done = progress.items.iter().all(|item| !matches!(item.result, Ok(None)));
    let is_complete = progress.items.iter().all(is_intact);
    if is_done && (is_complete || is_forced) {
        let what = format!("resumed the uploads, to {url}");
        ChangeArchive::Resume { url, token }.send_with_retries(broker, RouteTarget::Controller).await?;
        record(caller, "tier_resumed", what);
    }
    Ok(progress)
}

/// Whether every node has the bucket that the metadata names.
async fn is_in_use(broker: &Arc<Broker>, archive: &ArchiveInfo) -> Result<bool, ServiceError> {
    let buckets = pull_buckets(broker, PullBucket { reads_marker: true }).await?;
    Ok(buckets.values().all(|bucket| {
        let has_token = archive.marker_token == 0 || bucket.marker_token == Some(archive.marker_token);
        has_token && bucket.url.as_ref().is_some_and(|url| archive.is_at(url))
    }))
}

fn is_intact(item: &Item) -> bool {
    matches!(&item.result, Ok(Some(Outcome::Verified { problems, .. })) if problems.is_empty())
}

/// The URL of the bucket whose marker has `token`. Fails unless every node uses that bucket.
async fn shared_url(broker: &Arc<Broker>, token: u64) -> Result<String, ServiceError> {
    let buckets = pull_buckets(broker, PullBucket { reads_marker: true }).await?;
    let mut archive = current_archive(broker)?;
    archive.url = broker.node().tier().url().unwrap_or_default().to_owned();

    let is_shared = |bucket: &NodeBucket| {
        bucket.marker_token == Some(token) && bucket.url.as_ref().is_some_and(|url| archive.is_at(url))
    };
    if buckets.values().all(is_shared) {
        return Ok(archive.url);
    }

    let mut urls = Vec::new();
    for (node, bucket) in &buckets {
        urls.push(format!("node {node} has {}", bucket.url.as_deref().unwrap_or("none")));
    }
    Err(ServiceError::invalid(format!(
        "uploads stay paused, because the nodes do not share one bucket: {}",
        urls.join(", ")
    )))
}

/// The bucket that `remove` has removed, or would remove.
pub struct Removal {
    pub url: String,
    pub archive: Uuid,
    /// The nodes that still have a URL. Only a preview succeeds with any.
    pub nodes_with_url: Vec<NodeId>,
}

/// Makes the cluster forget its archive, unless records are released. The objects stay. Requires ALTER on the cluster.
pub async fn remove(caller: &Caller, is_preview: bool) -> Result<Removal, ServiceError> {
    let broker = &caller.broker;
    let archive = archive_to_change(caller).await?;

    let mut nodes = Vec::new();
    if is_preview {
        require_nothing_released(broker).await?;
        nodes = nodes_with_url(broker).await?;
    } else {
        ChangeArchive::Remove.send_with_retries(broker, RouteTarget::Controller).await?;
        record(caller, "tier_removed", format!("stopped using archive {} in {}", archive.id, archive.url));
    }
    Ok(Removal { url: archive.url, archive: archive.id, nodes_with_url: nodes })
}

async fn require_nothing_released(broker: &Arc<Broker>) -> Result<(), ServiceError> {
    let topics: Vec<_> = broker.node().metadata().topics.values().cloned().collect();
    let mut checks = Vec::new();
    for topic in &topics {
        checks.push(require_unreleased(broker, topic));
    }
    stream::iter(checks).buffered(CONCURRENT_TOPICS).try_collect().await
}

async fn require_unreleased(broker: &Arc<Broker>, topic: &TopicInfo) -> Result<(), ServiceError> {
    let Some(index) = first_released(broker, topic).await? else { return Ok(()) };
    Err(ServiceError::new(
        ErrorCode::PolicyViolation,
        format!(
            "{}-{index} has records that are only in the bucket: wait until retention has deleted them, or trim it to its \
             local start (see 'alluvium tier status')",
            topic.name
        ),
    ))
}

async fn nodes_with_url(broker: &Arc<Broker>) -> Result<Vec<NodeId>, ServiceError> {
    let mut buckets = pull_buckets(broker, PullBucket { reads_marker: false }).await?;
    buckets.retain(|_, bucket| bucket.url.is_some());
    Ok(buckets.into_keys().collect())
}

async fn archive_to_change(caller: &Caller) -> Result<ArchiveInfo, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Alter, CLUSTER)?;
    caller.confirm_metadata().await?;
    current_archive(&caller.broker)
}

fn current_archive(broker: &Broker) -> Result<ArchiveInfo, ServiceError> {
    let archive = broker.node().metadata().archive.clone();
    archive
        .ok_or_else(|| ServiceError::new(ErrorCode::InvalidConfig, "this cluster has no archive in a bucket"))
}

fn record(caller: &Caller, kind: &'static str, what: String) {
    trail::record(&caller.broker, Actor::Client(&caller.context), Change::new(kind, CLUSTER, what));
}

/// A step on the controller. Each can be repeated.
#[derive(Clone, Serialize, Deserialize)]
pub(super) enum ChangeArchive {
    Pause,
    Mark { token: u64 },
    Resume { url: String, token: u64 },
    Remove,
}

impl Call for ChangeArchive {
    type Response = ();
    const ID: CallId = CallId::Plain(140);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        // The guard is not held while the bucket or the leaders are asked.
        let guard = || async { broker.node().controller_guard().await.ok_or(ErrorCode::NotController) };
        drop(guard().await?);

        let tier = broker.node().tier();
        match self {
            Self::Pause => {
                let guard = guard().await?;
                tier.pause().await?;
                drop(guard);

                // A bucket that is gone must not prevent its removal.
                if !matches!(timeout(MARK_TIMEOUT, tier.mark_paused(true)).await, Ok(Ok(()))) {
                    tracing::warn!(
                        "the bucket does not record the pause, so a restore may take this cluster for lost"
                    );
                }
            }
            Self::Mark { token } => {
                // The error is not retriable, so that the operator learns the cause at once.
                let marked = tier.mark(token).await;
                marked.map_err(|error| ServiceError::invalid(format!("uploads stay paused: {error}")))?;
            }
            Self::Resume { url, token } => {
                let marked = tier.mark_paused(false).await;
                marked.map_err(|error| ServiceError::invalid(format!("uploads stay paused: {error}")))?;
                let _guard = guard().await?;
                tier.resume(url, token).await?;
            }
            Self::Remove => {
                let pause = tier.pause_releases();
                require_nothing_released(broker).await?;
                // As the controller, such a node would begin a new archive at once.
                if let Some(node) = nodes_with_url(broker).await?.first() {
                    let reason = format!("node {node} still has {URL}: restart every node without it first");
                    return Err(ServiceError::invalid(reason));
                }

                let _guard = guard().await?;
                tier.remove(pause).await?;
            }
        }
        Ok(())
    }
}

/// Fails unless every node responds.
async fn pull_buckets(
    broker: &Arc<Broker>,
    call: PullBucket,
) -> Result<BTreeMap<NodeId, NodeBucket>, ServiceError> {
    let nodes: Vec<NodeId> = broker.node().metadata().brokers.keys().copied().collect();
    let mut pulls = Vec::new();
    for node in nodes {
        pulls.push(async move {
            match call.send(broker, RouteTarget::Node(node)).await {
                Ok(bucket) => Ok((node, bucket)),
                Err(error) if !broker.node().is_alive(node) => Err(ServiceError::new(
                    error.error,
                    format!("node {node} is down, and this needs all nodes"),
                )),
                Err(error) => Err(error.of(format!("node {node}"))),
            }
        });
    }
    Ok(try_join_all(pulls).await?.into_iter().collect())
}

/// Asks a node which bucket it uses.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct PullBucket {
    reads_marker: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct NodeBucket {
    url: Option<String>,
    marker_token: Option<u64>,
}

impl Call for PullBucket {
    type Response = NodeBucket;
    const ID: CallId = CallId::Plain(141);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(5));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<NodeBucket, ServiceError> {
        let tier = broker.node().tier();
        let mut bucket = NodeBucket { url: tier.url().map(str::to_owned), marker_token: None };
        if self.reads_marker && bucket.url.is_some() {
            bucket.marker_token = Some(tier.read_marker_token().await?);
        }
        Ok(bucket)
    }
}
