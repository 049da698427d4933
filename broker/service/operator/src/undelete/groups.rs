//! Saves the offsets of a topic's groups and queues before its deletion, and stores them for the undeleted topic.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_config::topic_names::CONSUMER_OFFSETS;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    groups::{Groups, coordinator_of},
    rpc::{self, Call, CallId, routing::RouteTarget},
};
use bytes::Bytes;
use consumer_groups::{
    Coordinator,
    assigned::{Kind, PartitionId},
    request::{OffsetCommit, PartitionCommit},
    share::Progress,
};
use futures_util::{StreamExt, future::join_all, stream};
use replication::{
    metadata::{TopicInfo, UndeleteStage},
    tier::Description,
};
use serde::{Deserialize, Serialize};
use tokio::{
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};
use uuid::Uuid;

const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const CONCURRENT_GROUPS: usize = 32;
/// This many stay below the size limit of a commit, even with the longest metadata.
const OFFSETS_PER_COMMIT: usize = 100;

/// Wakes the task that stores the groups.
#[derive(Default)]
struct Undeletes(Arc<Notify>);

pub(super) fn register(broker: &mut Broker) {
    broker.set_state(Undeletes::default());
    broker.add_task("groups of undeleted topics", run);
    rpc::register::<SaveGroups>(broker);
    rpc::register::<StoreGroup>(broker);
}

/// One group's state in one topic. A list of these is in the bucket, encoded with `postcard`, so the type may not change.
#[derive(Clone, Default, Serialize, Deserialize)]
struct SavedGroup {
    group: String,
    offsets: Vec<SavedOffset>,
    /// A share group's progress, by partition.
    queues: BTreeMap<i32, Progress>,
}

#[derive(Clone, Serialize, Deserialize)]
struct SavedOffset {
    partition: i32,
    offset: i64,
    metadata: String,
}

pub(super) struct Saved {
    by_topic: BTreeMap<Uuid, Vec<SavedGroup>>,
    /// Whether all coordinators have responded.
    pub(super) is_complete: bool,
}

impl Saved {
    pub(super) fn encode(&self, topic: Uuid) -> Bytes {
        let Some(groups) = self.by_topic.get(&topic) else { return Bytes::new() };
        postcard::to_vec(groups).expect("encoding into memory").into()
    }
}

pub(super) async fn save(broker: &Arc<Broker>, topics: Vec<Uuid>) -> Saved {
    let mut saved = Saved { by_topic: BTreeMap::new(), is_complete: true };
    let Some(offsets_topic) = broker.partitions().topic(CONSUMER_OFFSETS) else { return saved };

    let deadline = Instant::now() + SAVE_TIMEOUT;
    let mut calls = Vec::new();
    for index in offsets_topic.info.indexes() {
        let call = SaveGroups { index, topics: topics.clone() };
        calls.push(timeout_at(
            deadline,
            call.send_with_retries(broker, RouteTarget::Leader(&offsets_topic.info, index)),
        ));
    }

    for response in join_all(calls).await {
        let Ok(Ok(found)) = response else {
            saved.is_complete = false;
            continue;
        };
        for (topic, groups) in topics.iter().zip(found) {
            saved.by_topic.entry(*topic).or_default().extend(groups);
        }
    }
    saved
}

/// Returns the groups of one partition of `__consumer_offsets`, for each topic.
#[derive(Clone, Serialize, Deserialize)]
struct SaveGroups {
    index: i32,
    topics: Vec<Uuid>,
}

impl Call for SaveGroups {
    type Response = Vec<Vec<SavedGroup>>;
    const ID: CallId = CallId::Plain(163);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let image = broker.node().metadata();
        let mut topics = Vec::new();
        for id in &self.topics {
            topics.push(image.topics_by_id.get(id).ok_or(ErrorCode::NotLeaderOrFollower)?);
        }

        let read =
            |coordinator: &Coordinator| topics.iter().map(|topic| groups_of(coordinator, topic)).collect();
        broker.state::<Groups>().read_partition(broker, self.index, read).await
    }
}

fn groups_of(coordinator: &Coordinator, topic: &TopicInfo) -> Vec<SavedGroup> {
    let mut groups = Vec::new();
    for (group, topics) in coordinator.offsets_by_group() {
        let Some(committed) = topics.get(&topic.name) else { continue };
        let mut saved = SavedGroup { group: group.to_string(), ..SavedGroup::default() };
        for (partition, committed) in committed.iter().filter(|(_, committed)| committed.is_of(topic.id)) {
            let metadata = committed.metadata.to_string();
            saved.offsets.push(SavedOffset { partition: *partition, offset: committed.offset, metadata });
        }
        groups.push(saved);
    }

    let mut queues: BTreeMap<Arc<str>, BTreeMap<i32, Progress>> = BTreeMap::new();
    for (group, partition, progress) in coordinator.ledger().of_topic(topic.id) {
        queues.entry(group).or_default().insert(partition, progress);
    }
    for (group, queues) in queues {
        groups.push(SavedGroup { group: group.to_string(), offsets: Vec::new(), queues });
    }
    groups
}

/// Call this on the controller once an undelete is committed.
pub(super) fn wake(broker: &Broker) {
    broker.state::<Undeletes>().0.notify_one();
}

/// On the controller: stores the groups of the topics that wait for that. Runs until the broker is dropped.
async fn run(broker: Weak<Broker>) {
    let Some(woken) = broker.upgrade().map(|broker| Arc::clone(&broker.state::<Undeletes>().0)) else {
        return;
    };
    // The metadata offset at which no topic was waiting.
    let mut idle_offset = None;
    let mut was_undeleting = false;
    loop {
        // Either outcome is a reason to look.
        let _ = timeout(POLL_INTERVAL, woken.notified()).await;
        let Some(broker) = broker.upgrade() else { return };
        let image = broker.node().metadata();
        if image.archive.is_none()
            || !broker.node().handles_metadata_changes()
            || idle_offset == Some(image.next_offset)
        {
            continue;
        }

        let is_undeleting = image.topics.values().any(|topic| topic.undelete_stage() != UndeleteStage::Done);
        // The offsets in the bucket lack the undeleted topic, so upload them again. The upload runs without its future.
        if was_undeleting && !is_undeleting {
            drop(broker.node().tier().flush_offsets());
        }
        was_undeleting = is_undeleting;

        let mut waiting: Vec<_> = image.topics.values().cloned().collect();
        waiting.retain(|topic| topic.undelete_stage() == UndeleteStage::Groups);
        idle_offset = waiting.is_empty().then_some(image.next_offset);
        for topic in waiting {
            if let Err(error) = store_all(&broker, &topic).await {
                tracing::warn!(topic = %topic.name, error.reason, "the groups of an undeleted topic are not stored; will retry");
            }
        }
    }
}

async fn store_all(broker: &Arc<Broker>, topic: &TopicInfo) -> Result<(), ServiceError> {
    let mut calls = Vec::new();
    if let Some(deleted) = broker.node().tier().description(topic.directory()).await? {
        let has_jobs = broker.partitions().topic_by_id(topic.id).is_some_and(|topic| topic.config.has_jobs);
        for saved in decode(&deleted) {
            calls.push(StoreGroup::new(topic, has_jobs, &deleted, saved));
        }
    }

    let stores: Vec<_> = calls.into_iter().map(|call| store(broker, call)).collect();
    let results: Vec<_> = stream::iter(stores).buffer_unordered(CONCURRENT_GROUPS).collect().await;
    results.into_iter().collect::<Result<(), _>>()?;
    Ok(broker.node().tier().end_undelete_of_groups(topic.id).await?)
}

fn decode(deleted: &Description) -> Vec<SavedGroup> {
    if deleted.groups.is_empty() {
        return Vec::new();
    }
    postcard::from_bytes(&deleted.groups).unwrap_or_else(|error| {
        tracing::warn!(topic = %deleted.topic.name, %error, "the saved groups of a deleted topic cannot be read");
        Vec::new()
    })
}

/// Leaves a group out if a retry would not help, as when its ID now belongs to another kind of group.
async fn store(broker: &Arc<Broker>, call: StoreGroup) -> Result<(), ServiceError> {
    let group = call.saved.group.clone();
    match call.send_with_retries(broker, coordinator_of(&group)).await {
        Err(error) if !error.error.is_retriable() => {
            tracing::warn!(group, error.reason, "an undeleted topic does not get this group's offsets");
            Ok(())
        }
        result => result,
    }
}

/// Stores a group's state in the partitions in which it has none.
#[derive(Clone, Serialize, Deserialize)]
struct StoreGroup {
    topic: Uuid,
    saved: SavedGroup,
    /// Where each partition ends in the bucket. A saved offset is lowered to that, because new records will reuse the
    /// offsets that were not uploaded.
    ends: BTreeMap<i32, i64>,
}

impl StoreGroup {
    fn new(topic: &TopicInfo, has_jobs: bool, deleted: &Description, mut saved: SavedGroup) -> Self {
        // A topic's own queue has its name.
        let is_own_queue = deleted.topic.has_queue() && *deleted.topic.name == *saved.group;
        if is_own_queue && !saved.queues.is_empty() {
            saved.group = topic.name.to_string();
        }
        // The queue may have finished jobs whose last events are lost. Without its progress, it looks at all jobs again.
        if has_jobs {
            saved.queues.retain(|partition, _| !deleted.incomplete.contains(partition));
        }

        let mut ends = BTreeMap::new();
        for partition in saved.offsets.iter().map(|saved| &saved.partition).chain(saved.queues.keys()) {
            let end = usize::try_from(*partition).ok().and_then(|index| deleted.ends.get(index));
            ends.extend(end.map(|end| (*partition, *end)));
        }
        Self { topic: topic.id, saved, ends }
    }
}

impl Call for StoreGroup {
    type Response = ();
    const ID: CallId = CallId::Plain(164);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let Self { topic: topic_id, saved: SavedGroup { group, offsets, queues }, ends } = self;
        // The controller retries until this node knows the topic.
        let topic = broker.partitions().topic_by_id(topic_id).ok_or(ErrorCode::CoordinatorNotAvailable)?;
        let group_id: Arc<str> = group.into();

        let mut commits = Vec::new();
        for SavedOffset { partition, offset, metadata } in offsets {
            let Some(end) = ends.get(&partition) else { continue };
            commits.push(PartitionCommit {
                topic: Arc::clone(topic.name()),
                topic_id,
                partition,
                offset: offset.min(*end),
                leader_epoch: -1,
                metadata: metadata.into(),
            });
        }

        let stored = broker.state::<Groups>().execute(broker, &group_id, |coordinator, now_ms, outcome| {
            for offsets in commits.chunks(OFFSETS_PER_COMMIT) {
                // Like an admin client's commit, it has no member and no generation.
                let commit = OffsetCommit {
                    group_id: Arc::clone(&group_id),
                    member_id: Arc::default(),
                    instance_id: None,
                    generation: -1,
                    supports_group_not_found: true,
                    retention_ms: None,
                    offsets: offsets.to_vec(),
                };
                coordinator.commit_if_absent(commit, now_ms, outcome)?;
            }

            for (index, progress) in queues {
                let Some(end) = ends.get(&index) else { continue };
                coordinator.make(&group_id, Kind::Share, now_ms, outcome)?;
                let require_empty = false;
                let ledger = coordinator.ledger_for(&group_id, require_empty)?;
                ledger.put_back(
                    &group_id,
                    PartitionId::new(topic_id, index),
                    progress,
                    *end,
                    &mut outcome.records,
                );
            }
            Ok(())
        });
        Ok(stored.await?)
    }
}
