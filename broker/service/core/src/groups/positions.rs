//! Where the groups and queues of this node stand in each partition.

use std::sync::Arc;

use super::{Groups, new_partitions};
use crate::broker::{Broker, BrokerInternals};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    pub group: Arc<str>,
    pub topic: Arc<str>,
    pub partition: i32,
    pub is_queue: bool,
    /// The committed offset. For a queue, its start offset plus the number of finished records after that.
    pub committed: i64,
    /// The time of the last seek that moved the offset.
    pub seek_ms: Option<i64>,
}

/// The offsets from which consumers would continue, sorted by group, topic and partition. Coordinators are locked only
/// while their offsets are copied.
pub fn all(broker: &Broker) -> Vec<Position> {
    let mut positions = broker.state::<Groups>().commits(broker);
    // To consumers, a negative offset means that none is committed.
    positions.retain(|position| position.committed >= 0);

    positions.extend(new_partitions::uncommitted(broker));
    positions.sort_by(|a, b| (&a.group, &a.topic, a.partition).cmp(&(&b.group, &b.topic, b.partition)));
    positions
}
