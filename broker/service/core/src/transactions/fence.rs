//! Prevents a delayed transaction marker from committing or aborting the producer's next transaction.
//!
//! A coordinator resends a marker if it gets no response, but the first request may still arrive much later. Before
//! transaction protocol version 2, all of a producer's transactions share one epoch, so the late marker would commit or
//! abort whichever transaction is open at that point. To prevent this, the coordinator gives each decision a sequence
//! number and sends the leader epoch that the marker is meant for. A leader accepts only markers for its own epoch, and
//! tracks the last committed sequence number for each producer.
//!
//! The leader records only retried markers, which is enough. If the coordinator's first attempt gets a response, no
//! duplicate is ever sent. If it gets none, the transaction ends only after a retry has been committed and recorded.
//! `Fence` therefore grows with the number of retries, not with the number of transactions.

use std::{
    collections::HashMap,
    sync::{
        Mutex,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use consumer_groups::{ProducerId, assigned::PartitionId};
use log_store::LeaderEpoch;
use replication::{Partition, ReplicationError};
use tokio::time::Instant;

use super::{lock, markers::End};
use crate::error::HasErrorCode;

/// The minimum time that a committed marker is remembered. A delayed duplicate cannot arrive this late, because TCP
/// stops retransmitting a closed connection's data much sooner.
const RETENTION: Duration = Duration::from_secs(3600);

/// The sort key of a commit or abort decision. The fields are compared in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Order {
    coordinator_epoch: i32,
    number: i64,
}

/// A partition and a producer ID.
type Key = (PartitionId, ProducerId);

#[derive(Debug, Default)]
pub(super) struct Fence {
    decisions: AtomicI64,
    /// For each partition and producer ID: the `Order` of the last transaction marker committed to the log, and when
    /// that marker was committed.
    committed: Mutex<HashMap<Key, (Order, Instant)>>,
}

/// Returns a marker's key in `Fence::committed` and its order, or `None` if the marker has no sequence number.
fn entry(partition: &Partition, end: End) -> Option<(Key, Order)> {
    let key = (PartitionId::new(partition.topic_id(), partition.index()), end.producer.id);
    let order = Order { coordinator_epoch: end.marker.coordinator_epoch, number: end.number };
    (end.number > 0).then_some((key, order))
}

impl Fence {
    /// Allocates the sequence number for a commit or abort decision.
    pub(super) fn next_number(&self) -> i64 {
        self.decisions.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Calls `append` to append the transaction marker, unless the marker is stale or a duplicate. No other marker is
    /// noted as committed between the check and the append.
    pub(super) fn unless_stale<T>(
        &self,
        partition: &Partition,
        leader_epoch: LeaderEpoch,
        end: End,
        append: impl FnOnce(Option<LeaderEpoch>) -> Result<T, ReplicationError>,
    ) -> Result<T, ErrorCode> {
        let Some((key, order)) = entry(partition, end) else {
            return append(None).map_err(|error| error.code());
        };
        if !partition.offsets().is_ok_and(|offsets| offsets.epoch == leader_epoch) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }

        let committed = lock(&self.committed);
        match committed.get(&key) {
            // This error tells the coordinator to stop retrying the marker.
            Some((last, _)) if order <= *last => Err(ErrorCode::TransactionCoordinatorFenced),
            _ => append(Some(leader_epoch)).map_err(|error| error.code()),
        }
    }

    /// Records a committed marker. Call this before responding to the coordinator.
    pub(super) fn note_committed(&self, partition: &Partition, end: End) {
        if end.is_first_attempt {
            return;
        }
        let Some((key, order)) = entry(partition, end) else { return };

        let mut committed = lock(&self.committed);
        let noted = (order, Instant::now());
        // Expire entries only when the map is full, and then leave room for as many again, so that scans are rare.
        if committed.len() == committed.capacity() {
            committed.retain(|_, (_, committed_at)| committed_at.elapsed() < RETENTION);
            let count = committed.len();
            committed.reserve(count);
        }

        committed.entry(key).and_modify(|last| *last = noted.max(*last)).or_insert(noted);
    }
}
