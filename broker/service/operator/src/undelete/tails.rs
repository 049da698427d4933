//! Uploads the last records of topics before they are deleted.
//!
//! A partition's *tail* is the records that are not in the bucket yet. A *sealed* replica rejects writes until its
//! lease ends, so that its tail cannot grow.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::{HasErrorCode, ServiceError},
    rpc::{self, Call, CallId, routing::RouteTarget},
    transactions::Transactions,
};
use consumer_groups::assigned::PartitionId;
use futures_util::future::join_all;
use replication::{NodeId, Partition, metadata::TopicInfo};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use uuid::Uuid;

use super::is_bucket_reachable;

/// The longest wait for uploads that are running. It is below the clients' usual timeout of 30 s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(20);
/// For how long a partition is tried again after a failure, or without a leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// A leader responds after this time, and goes on uploading.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Before a trim waits longer than this, it checks that the bucket responds.
const QUICK_UPLOAD: Duration = Duration::from_millis(500);
/// How long the open transactions have to commit.
const TRANSACTION_GRACE: Duration = Duration::from_millis(500);
/// How long a seal lasts, which covers all steps of a deletion. If the controller is lost meanwhile, writes continue
/// after this time.
const LEASE: Duration = Duration::from_secs(35);

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<SealReplicas>(broker);
    rpc::register::<UploadTails>(broker);
    rpc::register::<AbortTransactions>(broker);
}

/// Makes the topics reject writes, and uploads all their records. Returns the partitions for which that has succeeded.
pub(super) async fn seal_and_upload(
    broker: &Arc<Broker>,
    topics: &[Arc<TopicInfo>],
    is_reachable: bool,
) -> BTreeSet<PartitionId> {
    seal(broker, topics, LEASE).await;
    let is_sealed = true;
    upload(broker, topics, is_sealed, is_reachable).await
}

pub(super) async fn unseal(broker: &Arc<Broker>, topics: &[Arc<TopicInfo>]) {
    seal(broker, topics, Duration::ZERO).await;
}

/// The followers are sealed too, because one may be elected during the upload.
async fn seal(broker: &Arc<Broker>, topics: &[Arc<TopicInfo>], lease: Duration) {
    let mut nodes: BTreeSet<NodeId> =
        topics.iter().flat_map(|topic| &topic.partitions).flatten().copied().collect();
    nodes.retain(|node| broker.node().is_alive(*node));

    let call = SealReplicas {
        topics: topics.iter().map(|topic| topic.id).collect(),
        lease_ms: lease.as_millis() as u64,
    };
    let calls: Vec<_> =
        nodes.into_iter().map(|node| call.clone().send(broker, RouteTarget::Node(node))).collect();
    // A leader that has missed this seals its replica when it is asked to upload.
    join_all(calls).await;
}

/// Returns the partitions whose committed records are uploaded. Unless the topics are sealed, those behind an open
/// transaction are not awaited. Unless the bucket `is_reachable`, this only finds those that were uploaded earlier.
///
/// It asks the leaders again as long as one of these holds, counting from its start:
/// - An upload is running, for up to `UPLOAD_TIMEOUT`.
/// - A partition has failed, has no leader, or is held back by an open transaction, for up to `RETRY_TIMEOUT`.
///
/// In sealed topics, it aborts such transactions after `TRANSACTION_GRACE`.
pub(super) async fn upload(
    broker: &Arc<Broker>,
    topics: &[Arc<TopicInfo>],
    is_sealed: bool,
    is_reachable: bool,
) -> BTreeSet<PartitionId> {
    let begun = Instant::now();
    let mut uploaded = BTreeSet::new();
    loop {
        let mut by_leader: BTreeMap<NodeId, Vec<PartitionId>> = BTreeMap::new();
        let mut has_failure = false;
        for topic in topics {
            for index in topic.indexes() {
                let partition = PartitionId::new(topic.id, index);
                if uploaded.contains(&partition) {
                    continue;
                }
                match RouteTarget::Leader(topic, index).node(broker).await {
                    Ok(node) => by_leader.entry(node).or_default().push(partition),
                    Err(_) => has_failure = true,
                }
            }
        }

        let calls: Vec<_> = by_leader
            .iter()
            .map(|(node, partitions)| {
                UploadTails { partitions: partitions.clone(), is_sealed }
                    .send(broker, RouteTarget::Node(*node))
            })
            .collect();
        let mut is_running = false;
        let mut held_back = BTreeSet::new();
        for (partitions, response) in by_leader.into_values().zip(join_all(calls).await) {
            let tails = response.unwrap_or_else(|_| vec![Tail::Failed; partitions.len()]);
            for (partition, tail) in partitions.into_iter().zip(tails) {
                match tail {
                    Tail::Uploaded => _ = uploaded.insert(partition),
                    Tail::Uploading => is_running = true,
                    Tail::HeldBack => _ = held_back.insert(partition.topic_id),
                    Tail::Failed => has_failure = true,
                }
            }
        }

        let elapsed = begun.elapsed();
        let may_retry = (has_failure || !held_back.is_empty()) && elapsed < RETRY_TIMEOUT;
        let may_wait = is_running && elapsed < UPLOAD_TIMEOUT;
        if !is_reachable || (!may_retry && !may_wait) {
            return uploaded;
        }
        if is_sealed && elapsed >= TRANSACTION_GRACE {
            abort_transactions(broker, held_back).await;
        }
        sleep(RETRY_BACKOFF).await;
    }
}

/// The coordinators abort them, and not the leaders, so that they stay atomic even if the deletion then fails.
async fn abort_transactions(broker: &Arc<Broker>, topics: BTreeSet<Uuid>) {
    if topics.is_empty() {
        return;
    }

    let image = broker.node().metadata();
    let call = AbortTransactions { topics: topics.into_iter().collect() };
    let nodes = image.brokers.keys().filter(|node| broker.node().is_alive(**node));
    let calls: Vec<_> = nodes.map(|node| call.clone().send(broker, RouteTarget::Node(*node))).collect();
    join_all(calls).await;
}

/// Before a trim, on the leader: uploads the records below `offset`, if the bucket takes them before the request's
/// `deadline`. Returns whether it has them.
pub(super) async fn upload_below(
    broker: &Broker,
    partition: &Arc<Partition>,
    offset: i64,
    deadline: Instant,
) -> bool {
    let mut flush = broker.node().tier().flush(partition, offset);
    let upload = async {
        match timeout(QUICK_UPLOAD, &mut flush).await {
            Ok(flushed) => flushed.ok(),
            Err(_) if is_bucket_reachable(broker).await => flush.await.ok(),
            Err(_) => None,
        }
    };

    // The trim needs time too.
    let limit = deadline.saturating_duration_since(Instant::now()).mul_f64(0.75);
    let uploaded_end = timeout(limit.min(UPLOAD_TIMEOUT), upload).await.ok().flatten();
    // The records behind an open transaction are never awaited.
    let stable_end = partition.offsets().map_or(offset, |offsets| offsets.last_stable);
    uploaded_end.is_some_and(|end| end >= offset.min(stable_end))
}

pub(super) fn local_replica(broker: &Broker, partition: PartitionId) -> Result<Arc<Partition>, ServiceError> {
    let topic = broker.partitions().topic_by_id(partition.topic_id).ok_or(ErrorCode::NotLeaderOrFollower)?;
    Ok(broker
        .node()
        .assigned_partition(&topic.info, partition.index)
        .ok_or(ErrorCode::NotLeaderOrFollower)?)
}

/// Makes a node's replicas of the topics reject appends for this long.
#[derive(Clone, Serialize, Deserialize)]
struct SealReplicas {
    topics: Vec<Uuid>,
    lease_ms: u64,
}

impl Call for SealReplicas {
    type Response = ();
    const ID: CallId = CallId::Plain(160);
    const TIMEOUT: Option<Duration> = Some(RESPONSE_TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        for topic in self.topics.iter().filter_map(|id| broker.partitions().topic_by_id(*id)) {
            for index in topic.info.indexes() {
                if let Some(replica) = broker.node().assigned_partition(&topic.info, index) {
                    replica.seal(Duration::from_millis(self.lease_ms));
                }
            }
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Tail {
    Uploaded,
    Uploading,
    /// A transaction is open.
    HeldBack,
    Failed,
}

#[derive(Clone, Serialize, Deserialize)]
struct UploadTails {
    partitions: Vec<PartitionId>,
    is_sealed: bool,
}

impl Call for UploadTails {
    type Response = Vec<Tail>;
    const ID: CallId = CallId::Plain(161);
    const TIMEOUT: Option<Duration> = Some(RESPONSE_TIMEOUT.saturating_mul(2));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<Tail>, ServiceError> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let mut uploads = Vec::new();
        for partition in self.partitions {
            let upload = upload_tail(broker, partition, self.is_sealed, deadline);
            uploads.push(async move { upload.await.unwrap_or(Tail::Failed) });
        }
        Ok(join_all(uploads).await)
    }
}

async fn upload_tail(
    broker: &Broker,
    partition: PartitionId,
    is_sealed: bool,
    deadline: Instant,
) -> Result<Tail, ServiceError> {
    let replica = local_replica(broker, partition)?;
    let end = if is_sealed {
        replica.seal(LEASE);
        let drained = timeout_at(deadline, replica.drained_offsets()).await;
        drained.map_err(|_| ErrorCode::RequestTimedOut)??.high_watermark
    } else {
        replica.offsets()?.last_stable
    };
    if end == 0 {
        return Ok(Tail::Uploaded);
    }

    let Ok(uploaded_end) = timeout_at(deadline, broker.node().tier().flush(&replica, end)).await else {
        return Ok(Tail::Uploading);
    };
    Ok(if uploaded_end? >= end { Tail::Uploaded } else { Tail::HeldBack })
}

/// Aborts the ongoing transactions of a node's coordinators that include one of the topics.
#[derive(Clone, Serialize, Deserialize)]
struct AbortTransactions {
    topics: Vec<Uuid>,
}

impl Call for AbortTransactions {
    type Response = ();
    const ID: CallId = CallId::Plain(162);
    const TIMEOUT: Option<Duration> = Some(RESPONSE_TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        for id in self.topics {
            let Some(topic) = broker.partitions().topic_by_id(id) else { continue };
            broker
                .state::<Transactions>()
                .abort_in(broker, topic.name())
                .await
                .map_err(|error| error.code())?;
        }
        Ok(())
    }
}
