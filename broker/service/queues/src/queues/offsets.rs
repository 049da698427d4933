//! The start offsets, lag and record counts of share partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use alluvium_protocol::{ErrorCode, Str};
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals, END, START},
    error::ServiceError,
    groups::Groups,
    read::api::leader_offsets,
};
use consumer_groups::{assigned::PartitionId, share::ledger::ShareProgressSummary};
use futures_util::{StreamExt, stream};
use uuid::Uuid;

use super::counts;

/// Number of topics described concurrently, since each may have to wait for its partition leaders.
const CONCURRENT_TOPICS: usize = 32;

pub struct ShareTopic {
    pub name: Str,
    /// Nil if the topic is unknown or the client may not describe it.
    pub topic_id: Uuid,
    pub error: ErrorCode,
    pub partitions: Vec<SharePartition>,
}

pub struct SharePartition {
    pub partition: i32,
    /// -1 if the group has no state for the partition.
    pub start_offset: i64,
    pub leader_epoch: i32,
    /// The number of unfinished records. `None` if the partition leader does not respond.
    pub lag: Option<i64>,
    /// `None` unless counts were requested and the partition leader responds.
    pub counted: Option<counts::Counted>,
}

impl SharePartition {
    pub(crate) fn unknown(partition: i32) -> Self {
        Self { partition, start_offset: -1, leader_epoch: 0, lag: None, counted: None }
    }
}

/// Returns the start offset and lag of each share partition of a group that this broker coordinates.
pub async fn describe(
    broker: &Arc<Broker>,
    group: &str,
    requested: Option<Vec<(Str, Vec<i32>)>>,
    with_counts: bool,
) -> Result<Vec<ShareTopic>, ServiceError> {
    let stored = broker.state::<Groups>().execute(broker, group, |groups, _, _| {
        let ledger = groups.ledger();
        let states = ledger.progress_by_partition(group);
        let topics: BTreeSet<_> = states.keys().map(|partition| partition.topic_id).collect();
        let begun: BTreeSet<_> = topics.into_iter().filter(|topic| ledger.has_begun(group, *topic)).collect();
        Ok((states, begun))
    });
    let (mut states, initialized) = stored.await?;
    let image = broker.node().metadata();
    let caller = Caller::of(broker);

    // A partition that was added after the group began starts at its first record.
    for topic in initialized.iter().filter_map(|id| image.topics_by_id.get(id)) {
        let added = (0..topic.partitions.len() as i32)
            .filter(|index| !states.contains_key(&PartitionId::new(topic.id, *index)));
        for (index, start) in leader_offsets(&caller, topic, added.collect(), START, false).await {
            states.insert(
                PartitionId::new(topic.id, index),
                ShareProgressSummary { start, finished: 0, leader_epoch: 0, dead_lettered: 0 },
            );
        }
    }

    let requested = requested.unwrap_or_else(|| {
        let partitions: Vec<_> = states.keys().copied().collect();
        let topics = partitions.chunk_by(|one, next| one.topic_id == next.topic_id).filter_map(|chunk| {
            let name = Str::from(&*image.topics_by_id.get(&chunk[0].topic_id)?.name);
            Some((name, chunk.iter().map(|partition| partition.index).collect()))
        });
        topics.collect()
    });

    // Each topic's future moves these references in.
    let image = &image;
    let caller = &caller;
    let initialized = &initialized;
    let states = &states;
    let topics = stream::iter(requested).map(|(name, partitions)| async move {
        let mut topic_id = Uuid::nil();
        let mut ends = BTreeMap::new();
        let mut counted = BTreeMap::new();
        if let Some(topic) = image.topics.get(&*name) {
            topic_id = topic.id;
            ends = leader_offsets(caller, topic, partitions.clone(), END, false).await;
            if with_counts && initialized.contains(&topic.id) {
                counted = counts::of(broker, group, topic, partitions.clone()).await;
            }
        }

        let partitions =
            partitions.into_iter().map(|index| match states.get(&PartitionId::new(topic_id, index)) {
                Some(state) => described(index, state, &ends, &counted),
                None => SharePartition::unknown(index),
            });
        ShareTopic { name, topic_id, error: ErrorCode::None, partitions: partitions.collect() }
    });
    Ok(topics.buffered(CONCURRENT_TOPICS).collect().await)
}

fn described(
    partition: i32,
    state: &ShareProgressSummary,
    ends: &BTreeMap<i32, i64>,
    counted: &BTreeMap<i32, counts::Counted>,
) -> SharePartition {
    SharePartition {
        partition,
        start_offset: state.start,
        leader_epoch: state.leader_epoch,
        lag: ends.get(&partition).map(|end| (end - state.start - state.finished).max(0)),
        counted: counted.get(&partition).copied(),
    }
}
