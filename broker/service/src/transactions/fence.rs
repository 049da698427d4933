//! Keeps a delayed marker from ending its producer's next transaction.
//!
//! A coordinator sends a marker again if it gets no response, and the first request may still arrive much later. Before version 2 of the
//! transaction protocol, all transactions of a producer have one epoch, so that request would commit or abort whichever is open then. Therefore
//! a coordinator numbers its decisions, and names the leader epoch that a marker is for. A leader writes only markers for its own epoch, and
//! remembers the last number that it has committed for each producer.
//!
//! A marker's first attempt is not remembered: if the coordinator gets its response, there is no duplicate, and otherwise the transaction
//! ends only after a retry has been committed. So the fence grows with retries, not with the transactions of clients.

use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use consumer_groups::assigned::PartitionId;
use replication::Partition;
use tokio::time::Instant;

use super::{lock, markers::End};

/// How long a marker is remembered at least. TCP gives up on a closed connection's bytes much sooner.
const KEPT: Duration = Duration::from_secs(3600);

/// The order of decisions: the coordinator's epoch, and its number.
type Order = (i32, i64);

#[derive(Debug, Default)]
pub(super) struct Fence {
    decisions: AtomicI64,
    /// By partition and producer ID.
    committed: Mutex<HashMap<(PartitionId, i64), (Order, Instant)>>,
}

/// `None` for a marker without a number.
fn entry(partition: &Partition, end: End) -> Option<((PartitionId, i64), Order)> {
    let key = ((partition.topic_id(), partition.index()), end.producer.0);
    (end.number > 0).then_some((key, (end.marker.coordinator_epoch, end.number)))
}

impl Fence {
    /// The number of a decision that this node carries out.
    pub(super) fn next_number(&self) -> i64 {
        self.decisions.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Checks a marker. It has to be appended before any other request is handled.
    pub(super) fn check(&self, partition: &Partition, end: End, leader_epoch: i32) -> Result<(), ErrorCode> {
        let Some((key, order)) = entry(partition, end) else { return Ok(()) };
        if !partition.offsets().is_ok_and(|offsets| offsets.epoch == leader_epoch) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        match lock(&self.committed).get(&key) {
            // the coordinator sends it no more after this error
            Some((last, _)) if order <= *last => Err(ErrorCode::TransactionCoordinatorFenced),
            _ => Ok(()),
        }
    }

    /// Notes a committed marker, before its coordinator gets the response.
    pub(super) fn note_committed(&self, partition: &Partition, end: End) {
        let Some((key, order)) = entry(partition, end).filter(|_| !end.is_first_attempt) else { return };
        let (mut committed, now) = (lock(&self.committed), (order, Instant::now()));
        if committed.len() == committed.capacity() {
            committed.retain(|_, (_, at)| at.elapsed() < KEPT);
            let count = committed.len();
            committed.reserve(count);
        }
        committed.entry(key).and_modify(|last| *last = now.max(*last)).or_insert(now);
    }
}
