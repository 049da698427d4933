//! Sets back the groups and queues that have read a topic which the reversal of a mirror truncates. The topic is *held*
//! meanwhile, so it rejects writes, and each partition is cut at its *fork*, up to which the source's log agrees. The
//! groups' progress then follows the source's.
//!
//! A queue forgets which records beyond the fork it had finished. A group that the source lacks keeps its offsets up to
//! the fork.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_config::topic_names::CONSUMER_OFFSETS;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    groups::{Groups, coordinator_of, has_other_consumers},
    rpc::{self, Call, CallId, routing::RouteTarget},
};
use alluvium_service_queues::queues::calls::notify_leaders;
use consumer_groups::{Coordinator, request::PartitionCommit};
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use replication::metadata::TopicInfo;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Adoption, is_held, rejected};

const CONCURRENT_GROUPS: usize = 32;
/// This many stay below the size limit of a commit, even with the longest metadata.
const OFFSETS_PER_COMMIT: usize = 100;

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<FindReaders>(broker);
    rpc::register::<AdoptReader>(broker);
}

/// One group's progress in one topic.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Reader {
    group: String,
    topic: String,
    has_consumers: bool,
    offsets: Vec<ReaderOffset>,
    /// A share group's start offsets, by partition.
    starts: BTreeMap<i32, i64>,
}

#[derive(Clone, Serialize, Deserialize)]
struct ReaderOffset {
    partition: i32,
    offset: i64,
    metadata: String,
}

/// Fails if a group that reads one of these topics has consumers.
pub(super) async fn require_stopped(broker: &Arc<Broker>, topics: Vec<Uuid>) -> Result<(), ServiceError> {
    stopped_readers(broker, topics).await.map(drop)
}

async fn stopped_readers(broker: &Arc<Broker>, topics: Vec<Uuid>) -> Result<Vec<Reader>, ServiceError> {
    let Some(offsets_topic) = broker.partitions().topic(CONSUMER_OFFSETS) else { return Ok(Vec::new()) };
    let mut calls = Vec::new();
    for index in offsets_topic.info.indexes() {
        let call = FindReaders { index, topics: topics.clone() };
        calls.push(call.send_with_retries(broker, RouteTarget::Leader(&offsets_topic.info, index)));
    }
    let readers: Vec<Reader> = try_join_all(calls).await?.into_iter().flatten().collect();

    if let Some(Reader { group, topic, .. }) = readers.iter().find(|reader| reader.has_consumers) {
        return Err(rejected(format!(
            "group '{group}' is consuming topic '{topic}' here: stop its consumers. One that is no member of the group, \
             such as an HTTP worker, counts for 30 s after its last request"
        )));
    }
    Ok(readers)
}

/// Stores the progress that the groups have in `original` as copied progress in `target`, which may be the same topic.
pub(super) async fn hand_over(
    broker: &Arc<Broker>,
    adoption: &Adoption,
    original: Uuid,
    target: Uuid,
) -> Result<(), ServiceError> {
    let mut calls = Vec::new();
    for mut reader in stopped_readers(broker, vec![original]).await? {
        set_back(&mut reader, adoption);
        calls.push(async move {
            let group = reader.group.clone();
            AdoptReader { topic: target, reader }.send_with_retries(broker, coordinator_of(&group)).await
        });
    }
    stream::iter(calls).buffer_unordered(CONCURRENT_GROUPS).try_collect().await
}

fn set_back(reader: &mut Reader, adoption: &Adoption) {
    let forks = adoption.kept_forks();
    reader.offsets.retain(|stored| (stored.partition as usize) < forks.len());
    for stored in &mut reader.offsets {
        stored.offset = stored.offset.min(forks[stored.partition as usize].kept);
    }

    // A mirror moves a start offset only forward, so one above the source's is lowered now. It might otherwise skip a
    // job whose result is truncated.
    let at_source = adoption.share_starts.get(&reader.group);
    reader.starts.retain(|partition, _| (*partition as usize) < forks.len());
    for (partition, start) in &mut reader.starts {
        *start = (*start).min(forks[*partition as usize].kept);
        if let Some(at_source) = at_source {
            *start = (*start).min(at_source.get(partition).copied().unwrap_or(0));
        }
    }
}

/// Asks the leader of a partition of `__consumer_offsets` for its groups that have progress in these topics.
#[derive(Clone, Serialize, Deserialize)]
struct FindReaders {
    index: i32,
    topics: Vec<Uuid>,
}

impl Call for FindReaders {
    type Response = Vec<Reader>;
    const ID: CallId = CallId::Plain(195);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<Reader>, ServiceError> {
        let image = broker.node().metadata();
        let mut topics = Vec::new();
        for id in &self.topics {
            topics.push(image.topics_by_id.get(id).ok_or(ErrorCode::NotLeaderOrFollower)?);
        }

        let read = |coordinator: &Coordinator| -> Vec<Reader> {
            topics.iter().flat_map(|topic| readers_of(coordinator, topic)).collect()
        };
        let mut readers = broker.state::<Groups>().read_partition(broker, self.index, read).await?;
        for reader in &mut readers {
            reader.has_consumers |= has_other_consumers(broker, &reader.group);
        }
        Ok(readers)
    }
}

fn readers_of(coordinator: &Coordinator, topic: &TopicInfo) -> Vec<Reader> {
    let reader_for = |group: &str| Reader {
        group: group.to_owned(),
        topic: topic.name.to_string(),
        has_consumers: coordinator.has_consumers(group),
        ..Reader::default()
    };

    let mut readers = Vec::new();
    for (group, topics) in coordinator.offsets_by_group() {
        let Some(committed) = topics.get(&topic.name) else { continue };
        let mut reader = reader_for(group);
        for (partition, committed) in committed.iter().filter(|(_, committed)| committed.is_of(topic.id)) {
            let metadata = committed.metadata.to_string();
            reader.offsets.push(ReaderOffset { partition: *partition, offset: committed.offset, metadata });
        }
        readers.push(reader);
    }

    for group in coordinator.ledger().groups() {
        let mut reader = reader_for(group);
        for (partition, progress) in coordinator.ledger().progress_by_partition(group) {
            if partition.topic_id == topic.id {
                reader.starts.insert(partition.index, progress.start);
            }
        }
        readers.push(reader);
    }

    readers.retain(|reader| !reader.offsets.is_empty() || !reader.starts.is_empty());
    readers
}

/// Stores a reader's progress at its coordinator, as if the mirror had copied it.
#[derive(Clone, Serialize, Deserialize)]
struct AdoptReader {
    topic: Uuid,
    reader: Reader,
}

impl Call for AdoptReader {
    type Response = ();
    const ID: CallId = CallId::Plain(196);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        // The sender may be a former controller, whose successor has finished the adoption.
        let image = broker.node().confirmed_metadata().await?;
        let topic = image.topics_by_id.get(&self.topic).filter(|topic| is_held(topic));
        let topic = topic.ok_or(ErrorCode::NotController)?;

        let Reader { group, offsets, starts, .. } = self.reader;
        let group: Arc<str> = group.into();
        let mut commits = Vec::new();
        for ReaderOffset { partition, offset, metadata } in offsets {
            commits.push(PartitionCommit {
                topic: Arc::clone(&topic.name),
                topic_id: topic.id,
                partition,
                offset,
                leader_epoch: -1,
                metadata: metadata.into(),
            });
        }

        let groups = broker.state::<Groups>();
        for commits in commits.chunks(OFFSETS_PER_COMMIT) {
            let stored = groups.execute(broker, &group, |coordinator, now_ms, outcome| {
                coordinator.adopt_offsets(&group, commits, now_ms, outcome)
            });
            stored.await?;
        }
        if !starts.is_empty() {
            let stored = groups.execute(broker, &group, |coordinator, _, outcome| {
                coordinator.adopt_starts(&group, topic.id, &starts, outcome)
            });
            stored.await?;
            notify_leaders(broker, &group).await;
        }
        Ok(())
    }
}
