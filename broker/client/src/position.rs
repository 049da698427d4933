//! A consumer's position in a partition, and the check that the log still reaches it (KIP-320).

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::{
    Str,
    messages::offset_for_leader_epoch::{
        OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
    },
};

use crate::{
    PerPartition, TopicPartition,
    connection::{Connection, ConnectionError, is_retriable, kafka_failure},
    failure::Failure,
};

const CONSUMER_REPLICA_ID: i32 = -1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// The next offset to read.
    pub offset: i64,
    /// The leader epoch of the batch before it, if that has been read.
    pub leader_epoch: Option<i32>,
}

impl Position {
    /// A position without an epoch.
    pub fn at(offset: i64) -> Self {
        Self { offset, leader_epoch: None }
    }

    pub(crate) fn in_epoch(offset: i64, leader_epoch: i32) -> Self {
        Self { offset, leader_epoch: (leader_epoch >= 0).then_some(leader_epoch) }
    }

    /// Positions without epochs.
    pub fn all_at(offsets: &BTreeMap<TopicPartition, i64>) -> BTreeMap<TopicPartition, Self> {
        offsets.iter().map(|(partition, offset)| (partition.clone(), Self::at(*offset))).collect()
    }
}

/// Asks a leader which of the positions are beyond a truncation, and returns where those must continue, or a retriable
/// error. A position counts as valid if it has no epoch, or if the broker cannot or may not tell.
pub(crate) async fn find_truncations(
    leader: &Connection,
    positions: &BTreeMap<TopicPartition, Position>,
) -> Result<PerPartition<Position>, Failure> {
    let mut truncations = PerPartition::new();
    let request = request_for(positions);
    if request.topics.is_empty() {
        return Ok(truncations);
    }

    let response = match leader.request(&request).await {
        Ok(response) => response,
        Err(ConnectionError::Unsupported { .. }) => return Ok(truncations),
        Err(error) => return Err(error.into_failure()),
    };

    for topic in response.topics {
        let name: Arc<str> = (&*topic.topic).into();
        for end in topic.partitions {
            let partition = TopicPartition { topic: Arc::clone(&name), partition: end.partition };
            let Some(position) = positions.get(&partition) else { continue };

            if end.error_code == 0 && (0..position.offset).contains(&end.end_offset) {
                truncations.insert(partition, Ok(Position::in_epoch(end.end_offset, end.leader_epoch)));
            } else if is_retriable(end.error_code) {
                let item = partition.to_string();
                let failure = kafka_failure(end.error_code, &item, &format!("leader epoch of {item}"), None);
                truncations.insert(partition, Err(failure));
            }
        }
    }
    Ok(truncations)
}

fn request_for(positions: &BTreeMap<TopicPartition, Position>) -> OffsetForLeaderEpochRequest {
    let mut by_topic: BTreeMap<&str, Vec<OffsetForLeaderPartition>> = BTreeMap::new();
    for (partition, position) in positions {
        if let Some(leader_epoch) = position.leader_epoch {
            let query = OffsetForLeaderPartition {
                partition: partition.partition,
                leader_epoch,
                ..Default::default()
            };
            by_topic.entry(&partition.topic).or_default().push(query);
        }
    }

    let mut topics = Vec::new();
    for (name, partitions) in by_topic {
        topics.push(OffsetForLeaderTopic { topic: Str::from(name), partitions });
    }
    OffsetForLeaderEpochRequest { replica_id: CONSUMER_REPLICA_ID, topics }
}
