//! Lists, undeletes and purges what the bucket keeps of deleted topics and records.
//!
//! An ID names either a live topic, whose removed records are meant, or the directory in the bucket of a deleted topic.
//! Removed records are first copied to a new directory, which is then undeleted like a topic.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use alluvium_config::topic_names;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{
        AccessCheck,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::{protection::confirm_unprotected, queue_policy},
    error::ServiceError,
    rpc::{Call, routing::RouteTarget},
    topics::api::mutation,
};
use futures_util::{StreamExt, stream};
use replication::metadata::{
    TopicInfo, UndeleteStage,
    access::acl::{
        Operation::Delete,
        ResourceType::{Group, Topic},
    },
};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

pub use crate::undelete::removed::RemovedRecords;
use crate::undelete::{
    calls::{EraseDeleted, ListDeleted, Summary, Undelete, not_found},
    dead_letters, is_undoable,
    removed::{BeginCopy, Work, at_leaders},
};

/// How long one request waits for an undelete to end.
const WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CONCURRENT_TOPICS: usize = 16;
/// A list leaves the sizes unknown that it cannot read in this time.
const SIZES_TIMEOUT: Duration = Duration::from_secs(2);
const CONCURRENT_PARTITIONS: usize = 16;

/// Which deletions can be undone.
pub struct UndoPolicy {
    /// `None` unless the cluster writes a bucket.
    pub delay_ms: Option<i64>,
    /// The topics that are not in that bucket.
    pub excluded_topics: Vec<String>,
    /// Whether uploads are paused. A deletion then loses what is not in the bucket yet.
    pub is_paused: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DeletedKind {
    Topic,
    /// Those that a trim or a lowered retention has removed from a topic.
    Records,
    /// The copy of `Records` that an unfinished undelete has made.
    Copy,
    /// Its purge has not ended.
    Erasing,
}

pub struct Deleted {
    pub id: Uuid,
    pub name: String,
    pub kind: DeletedKind,
    /// The ID that the topic had, or has.
    pub topic_id: Uuid,
    pub partitions: usize,
    /// `None` for records.
    pub deleted_ms: Option<i64>,
    /// Its size in the bucket, if that is known.
    pub bytes: Option<u64>,
    /// When the first of it may leave the bucket.
    pub expires_ms: i64,
    /// The partitions whose last records may not have been uploaded.
    pub incomplete: Vec<i32>,
    pub has_all_groups: bool,
    pub removed: Vec<RemovedRecords>,
}

impl From<Summary> for Deleted {
    fn from(summary: Summary) -> Self {
        let kind = if summary.is_erased {
            DeletedKind::Erasing
        } else if summary.is_copy {
            DeletedKind::Copy
        } else {
            DeletedKind::Topic
        };
        Self {
            id: summary.directory,
            name: summary.name,
            kind,
            topic_id: summary.topic_id,
            partitions: summary.partitions,
            deleted_ms: Some(summary.deleted_ms),
            bytes: None,
            expires_ms: summary.expires_ms,
            incomplete: summary.incomplete,
            has_all_groups: summary.has_all_groups,
            removed: Vec::new(),
        }
    }
}

pub struct Undeletion {
    /// The ID with which to repeat the request until it is done.
    pub id: Uuid,
    pub name: String,
    /// Whether the topic serves reads and writes.
    pub is_done: bool,
    /// The dead-letter topic of the undeleted queue, if that does not exist.
    pub missing_dead_letter_topic: Option<String>,
}

impl Undeletion {
    fn unfinished(id: Uuid, name: String) -> Self {
        Self { id, name, is_done: false, missing_dead_letter_topic: None }
    }
}

/// Makes no request to the bucket. Omits the topics that the caller may not describe.
pub fn policy(Caller { broker, context }: &Caller) -> UndoPolicy {
    let image = broker.node().metadata();
    if !image.owns_archive() {
        return UndoPolicy { delay_ms: None, excluded_topics: Vec::new(), is_paused: false };
    }

    let access = AccessCheck::new(broker, context);
    let mut topics = broker.partitions().topics();
    topics.retain(|topic| !is_undoable(broker, topic) && access.may_describe_topic(topic.name()));
    UndoPolicy {
        delay_ms: Some(image.remote_delete_delay_ms(broker.node_id)),
        excluded_topics: topics.iter().map(|topic| topic.name().to_string()).collect(),
        is_paused: image.is_archive_paused(),
    }
}

/// What can be undeleted of the topics that the caller may describe, sorted by name and then by time. Without `names`,
/// it covers all topics.
pub async fn list(caller: &Caller, names: &[String]) -> Result<Vec<Deleted>, ServiceError> {
    let Caller { broker, context } = caller;
    caller.confirm_metadata().await?;
    if !broker.node().metadata().owns_archive() {
        return Ok(Vec::new());
    }
    require_archive(broker)?;

    let mut summaries =
        ListDeleted { directory: None }.send_with_retries(broker, RouteTarget::Controller).await?;
    let mut topics = broker.partitions().topics();
    {
        let access = AccessCheck::new(broker, context);
        let is_listed = |name: &str| {
            (names.is_empty() || names.iter().any(|given| given == name)) && access.may_describe_topic(name)
        };
        summaries.retain(|summary| is_listed(&summary.name));
        // A topic that was taken out of the bucket has lost its remote records.
        topics.retain(|topic| is_undoable(broker, topic) || topic.config.remote.discards());
        topics.retain(|topic| is_listed(topic.name()));
    }

    // One topic that is offline must not hide the others.
    let has_leaders =
        |topic: &TopicInfo| topic.indexes().all(|index| broker.node().leader(topic, index).is_some());
    topics.retain(|topic| topic.info.undelete_stage() == UndeleteStage::Done && has_leaders(&topic.info));

    let mut all: Vec<Deleted> = summaries.into_iter().map(Deleted::from).collect();
    add_sizes(broker, &mut all).await;

    let lookups: Vec<_> = topics.iter().map(|topic| removed_of(broker, &topic.info)).collect();
    let results: Vec<_> = stream::iter(lookups).buffered(CONCURRENT_TOPICS).collect().await;
    for result in results {
        all.extend(result?);
    }
    all.sort_by(|one, other| (&one.name, one.expires_ms).cmp(&(&other.name, other.expires_ms)));
    Ok(all)
}

/// Reads the sizes of the deleted topics from the bucket, the latest deletion first.
async fn add_sizes(broker: &Broker, deleted: &mut [Deleted]) {
    deleted.sort_by_key(|entry| Reverse(entry.deleted_ms));
    let deadline = Instant::now() + SIZES_TIMEOUT;
    for entry in deleted {
        if entry.kind != DeletedKind::Topic {
            continue;
        }

        let directory = entry.id;
        let sizes = stream::iter(0..entry.partitions as i32)
            .map(|partition| broker.node().tier().stored_bytes(directory, partition))
            .buffer_unordered(CONCURRENT_PARTITIONS);
        let Ok(sizes) = timeout_at(deadline, sizes.collect::<Vec<_>>()).await else { return };
        entry.bytes = sizes.into_iter().map(Result::ok).sum();
    }
}

async fn removed_of(broker: &Arc<Broker>, topic: &TopicInfo) -> Result<Option<Deleted>, ServiceError> {
    let worked = at_leaders(broker, topic, Work::Describe).await?;
    if worked.is_running {
        return Err(still_running(&topic.name, "read"));
    }

    let Some(expires_ms) = worked.removed.iter().map(|removed| removed.expires_ms).min() else {
        return Ok(None);
    };
    Ok(Some(Deleted {
        id: topic.id,
        name: topic.name.to_string(),
        kind: DeletedKind::Records,
        topic_id: topic.id,
        partitions: worked.removed.len(),
        deleted_ms: None,
        bytes: Some(worked.removed.iter().map(|removed| removed.bytes).sum()),
        expires_ms,
        incomplete: Vec::new(),
        has_all_groups: true,
        removed: worked.removed,
    }))
}

fn still_running(topic: &str, verb: &str) -> ServiceError {
    let reason = format!("the removed records of topic '{topic}' are still being {verb}: try again");
    ServiceError::new(ErrorCode::RequestTimedOut, reason)
}

/// Begins or continues an undelete, and waits a few seconds for it. Requires READ on the old name, and CREATE on the
/// new one, which is the old one by default. Under its old name, a queue brings its dead-letter topic, or reports that
/// as missing if its undelete fails.
pub async fn undelete(
    caller: &Caller,
    id: Uuid,
    name: Option<&str>,
    accepts_loss: bool,
) -> Result<Undeletion, ServiceError> {
    let Caller { broker, context } = caller;
    caller.confirm_metadata().await?;
    require_archive(broker)?;

    let image = broker.node().metadata();
    if let Some(topic) = image.topics_by_id.get(&id) {
        return begin_copy(caller, topic, name).await;
    }
    if let Some(topic) = image.topic_in_directory(id) {
        AccessCheck::new(broker, context).creates(&topic.name)?;
        if name.is_some_and(|name| name != &*topic.name) {
            let reason = format!("it has been undeleted as topic '{}'", topic.name);
            return Err(ServiceError::new(ErrorCode::TopicAlreadyExists, reason));
        }
        return wait_for(broker, id).await;
    }

    let deleted = find(broker, id).await?;
    let name = name.unwrap_or(&deleted.name).to_owned();
    authorize_undelete(caller, &deleted.name, &name)?;
    if deleted.is_erased {
        return Err(not_found(id));
    }
    if deleted.is_copy {
        let source = image.topics_by_id.get(&deleted.topic_id).ok_or_else(|| not_found(id))?;
        if at_leaders(broker, source, Work::CopyTo(id)).await?.is_running {
            return Ok(Undeletion::unfinished(id, name));
        }
    }

    // The lookup reads the queue's description in the bucket, so it precedes the undelete.
    let dead_letter_topic = if !deleted.is_copy && name == deleted.name {
        dead_letters::deleted_with(broker, &deleted).await
    } else {
        Ok(None)
    };
    begin_undelete(caller, &deleted, &name, accepts_loss).await?;

    // The queue stays undeleted, and the answer names its dead-letter topic as missing.
    if let Err(error) = undelete_dead_letters(caller, dead_letter_topic, accepts_loss).await {
        tracing::warn!(topic = %name, reason = %error.reason, "no dead-letter topic was undeleted with a topic");
    }
    wait_for(broker, id).await
}

async fn undelete_dead_letters(
    caller: &Caller,
    lookup: Result<Option<Summary>, ServiceError>,
    accepts_loss: bool,
) -> Result<(), ServiceError> {
    let Some(deleted) = lookup? else { return Ok(()) };
    authorize_undelete(caller, &deleted.name, &deleted.name)?;
    begin_undelete(caller, &deleted, &deleted.name, accepts_loss).await
}

async fn begin_undelete(
    Caller { broker, context }: &Caller,
    deleted: &Summary,
    name: &str,
    accepts_loss: bool,
) -> Result<(), ServiceError> {
    let strict_quota = true;
    mutation::charge(&AccessCheck::new(broker, context), Some(deleted.partitions as i64), strict_quota)?;
    Undelete { directory: deleted.directory, name: name.to_owned(), accepts_loss }
        .send_with_retries(broker, RouteTarget::Controller)
        .await?;

    let what = if deleted.is_copy {
        format!("undeleted the removed records of topic '{}' as '{name}'", deleted.name)
    } else if name == deleted.name {
        format!("undeleted topic '{name}'")
    } else {
        format!("undeleted topic '{}' as '{name}'", deleted.name)
    };
    let change = Change::new("topic_undeleted", (Topic, name), what).in_topic(&deleted.name);
    trail::record(broker, Actor::Client(context), change);
    Ok(())
}

fn require_archive(broker: &Broker) -> Result<(), ServiceError> {
    let image = broker.node().metadata();
    if image.is_archive_paused() {
        let reason = "uploads are paused, and deleted topics are out of reach until 'alluvium tier resume'";
        return Err(ServiceError::new(ErrorCode::PolicyViolation, reason));
    }
    if image.owns_archive() {
        return Ok(());
    }
    Err(ServiceError::new(
        ErrorCode::InvalidConfig,
        "this cluster writes no bucket, so its deletions are final",
    ))
}

async fn find(broker: &Arc<Broker>, id: Uuid) -> Result<Summary, ServiceError> {
    let mut found =
        ListDeleted { directory: Some(id) }.send_with_retries(broker, RouteTarget::Controller).await?;
    found.pop().ok_or_else(|| not_found(id))
}

/// Also checks that the new name is valid and free.
fn authorize_undelete(Caller { broker, context }: &Caller, old: &str, new: &str) -> Result<(), ServiceError> {
    let access = AccessCheck::new(broker, context);
    access.reads(old)?;
    access.creates(new)?;

    if let Some(reason) = topic_names::creation_error(new) {
        return Err(ServiceError::new(ErrorCode::InvalidTopicException, reason));
    }
    if topic_names::is_internal(new) {
        return Err(ServiceError::new(
            ErrorCode::InvalidTopicException,
            format!("topic '{new}' is internal"),
        ));
    }
    if broker.partitions().topic(new).is_some() {
        let reason = format!("topic '{new}' exists: choose another name");
        return Err(ServiceError::new(ErrorCode::TopicAlreadyExists, reason));
    }
    Ok(())
}

/// Only names the copy's directory, so that a request that is repeated by mistake copies nothing.
async fn begin_copy(
    caller: &Caller,
    topic: &TopicInfo,
    name: Option<&str>,
) -> Result<Undeletion, ServiceError> {
    let broker = &caller.broker;
    let name = name.unwrap_or(&topic.name).to_owned();
    authorize_undelete(caller, &topic.name, &name)?;
    if removed_of(broker, topic).await?.is_none() {
        return Err(not_found(topic.id));
    }

    let directory = Uuid::from_u64_pair(alluvium_clock::entropy(), alluvium_clock::entropy());
    BeginCopy { topic: topic.id, directory }.send_with_retries(broker, RouteTarget::Controller).await?;
    Ok(Undeletion::unfinished(directory, name))
}

async fn wait_for(broker: &Broker, directory: Uuid) -> Result<Undeletion, ServiceError> {
    let deadline = Instant::now() + WAIT;
    loop {
        let image = broker.node().metadata();
        let topic = image
            .topic_in_directory(directory)
            .ok_or_else(|| ServiceError::new(ErrorCode::UnknownTopicId, "the topic was deleted again"))?;
        let dead_letter_name = dead_letters::of_topic(&image, topic);
        let dead_letter_topic = dead_letter_name.as_deref().and_then(|name| image.topics.get(name));

        let is_done = topic.undelete_stage() == UndeleteStage::Done
            && dead_letter_topic.is_none_or(|topic| topic.undelete_stage() == UndeleteStage::Done);
        if is_done || Instant::now() >= deadline {
            return Ok(Undeletion {
                id: directory,
                name: topic.name.to_string(),
                is_done,
                missing_dead_letter_topic: if dead_letter_topic.is_none() { dead_letter_name } else { None },
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Erases a deleted topic, or a topic's removed records. Requires DELETE on its name.
pub async fn purge(caller: &Caller, id: Uuid) -> Result<(), ServiceError> {
    let Caller { broker, context } = caller;
    caller.confirm_metadata().await?;
    require_archive(broker)?;

    let (name, what) = if let Some(topic) = broker.partitions().topic_by_id(id) {
        authorize_purge(caller, topic.name())?;
        confirm_unprotected(caller, id).await?;
        if at_leaders(broker, &topic.info, Work::Purge).await?.is_running {
            return Err(still_running(topic.name(), "erased"));
        }
        (topic.name().to_string(), "the removed records of topic")
    } else {
        let deleted = find(broker, id).await?;
        authorize_purge(caller, &deleted.name)?;
        EraseDeleted { directory: id }.send_with_retries(broker, RouteTarget::Controller).await?;
        (deleted.name, "the deleted topic")
    };

    let change =
        Change::new("topic_purged", (Topic, &name), format!("erased {what} '{name}' from the bucket"));
    trail::record(broker, Actor::Client(context), change);
    Ok(())
}

fn authorize_purge(Caller { broker, context }: &Caller, name: &str) -> Result<(), ErrorCode> {
    let access = AccessCheck::new(broker, context);
    access.require_or_cluster(Delete, (Topic, name), Delete)?;
    queue_policy::require_not_denied(&access, Delete, (Group, name))
}
