//! Partition-level transaction tests: last stable offset, aborted transactions, and verification of transactional
//! batches.

use std::sync::Arc;

use log_store::{
    Marker, RecordBatch,
    batch::{BatchBuilder, TRANSACTIONAL_BIT, compression::Codec},
};
use tokio::sync::oneshot;

use super::{Clock, batch, options, partition, reopened, sequenced};
use crate::{
    Acks, AppendResult, Completion, Isolation, Node, Partition, ProducerKey, ReplicationError,
    VerificationGuard, Waiting,
    appends::producers::{Admission, Producers},
};

const PRODUCER: i64 = 7;

pub(super) fn in_transaction(producer: i64, epoch: i16, sequence: i32) -> RecordBatch {
    let builder = BatchBuilder::new(Codec::None).producer(producer, epoch, sequence);
    let mut builder = builder.attributes(TRANSACTIONAL_BIT);
    builder.append(1_700_000_000_000, None, Some(b"value"), &[]);
    builder.build()
}

pub(super) async fn append(
    partition: &Arc<Partition>,
    batch: RecordBatch,
    requested: Option<VerificationGuard>,
) -> AppendResult {
    let (sender, appended) = oneshot::channel();
    partition.append_in_transaction(batch, Acks::All, Completion::Once(sender), requested);
    appended.await.unwrap()
}

/// Appends a transactional batch as if the coordinator had verified it. Returns its offset.
pub(super) async fn write(partition: &Arc<Partition>, producer: i64, epoch: i16, sequence: i32) -> i64 {
    let requested = partition.start_verification(producer, epoch);
    append(partition, in_transaction(producer, epoch, sequence), requested).await.unwrap().base_offset
}

pub(super) async fn end(
    partition: &Arc<Partition>,
    (id, epoch): (i64, i16),
    commits: bool,
    bumped: bool,
) -> AppendResult {
    let (sender, appended) = oneshot::channel();
    let marker = Marker { commits, coordinator_epoch: 3 };
    partition.end_transaction(
        ProducerKey { id, epoch },
        marker,
        bumped,
        None,
        None,
        Completion::Once(sender),
    )?;
    appended.await.unwrap()
}

/// The aborted transactions reported to a `read_committed` consumer that reads from `offset` to the end.
fn aborted(partition: &Arc<Partition>, offset: i64) -> Vec<(i64, i64)> {
    let mut aborted = Vec::new();
    let mut next = offset;
    while next < partition.offsets().unwrap().last_stable {
        let read = partition
            .read(next, 1, true, Isolation::ReadCommitted, Waiting::ForDisk)
            .unwrap()
            .ready()
            .unwrap();
        aborted
            .extend(read.aborted.unwrap().iter().map(|aborted| (aborted.producer_id, aborted.first_offset)));
        next += 1;
    }
    aborted.sort_unstable();
    aborted.dedup();
    aborted
}

/// `read_committed` fetches stop at the first open transaction and list aborted ones. Checked for the active segment,
/// for closed segments, after a restart, and with the transaction index files missing.
#[tokio::test]
async fn read_committed_fetches_list_aborted_transactions() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    let stable = |partition: &Arc<Partition>| partition.offsets().unwrap().last_stable;
    assert_eq!(write(&orders, PRODUCER, 0, 0).await, 0);
    orders.append_committed(batch(&["plain"])).await.unwrap();
    assert_eq!(write(&orders, 8, 0, 0).await, 2);
    assert_eq!(stable(&orders), 0);
    let hidden =
        orders.read(0, 1 << 20, true, Isolation::ReadCommitted, Waiting::ForDisk).unwrap().ready().unwrap();
    assert_eq!(hidden.bytes, 0);
    assert_eq!(end(&orders, (PRODUCER, 0), false, false).await.unwrap().base_offset, 3);
    assert_eq!(stable(&orders), 2, "the other one is open");
    orders.log().roll();
    assert_eq!(write(&orders, PRODUCER, 0, 1).await, 4);
    assert_eq!(end(&orders, (8, 0), true, false).await.unwrap().base_offset, 5);
    orders.log().roll();
    // Offset 6: the abort marker of a transaction that began two segments earlier.
    assert_eq!(end(&orders, (PRODUCER, 0), false, false).await.unwrap().base_offset, 6);
    assert_eq!(stable(&orders), 7);
    let mut running = Some((node, orders));
    for round in 0..4 {
        let (node, orders) = running.take().unwrap();
        assert_eq!(aborted(&orders, 0), [(PRODUCER, 0), (PRODUCER, 4)], "round {round}");
        assert_eq!(aborted(&orders, 4), [(PRODUCER, 4)], "round {round}");
        assert!(orders.may_have_gaps(4..7) && !orders.may_have_gaps(7..7), "round {round}");
        node.shutdown().await;
        drop((node, orders));
        if round % 2 == 1 {
            for file in std::fs::read_dir(dir.path().join("orders-0")).unwrap() {
                let path = file.unwrap().path();
                if path.extension().is_some_and(|extension| extension == "snapshot") {
                    std::fs::remove_file(path).unwrap();
                }
            }
        }
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = reopened(&node, "orders");
        assert_eq!(stable(&orders), 7);
        running = Some((node, orders));
    }
    running.unwrap().0.abandon();
}

/// A partition accepts a transactional batch in only two cases. Either the transaction is already open in the
/// partition, or the coordinator has verified the transaction since the last marker.
#[tokio::test]
async fn a_late_batch_opens_no_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let orders = partition(&node, "orders").await;
    let rejected = |result: AppendResult| matches!(result, Err(ReplicationError::NotInTransaction { .. }));
    assert!(rejected(append(&orders, in_transaction(PRODUCER, 0, 0), None).await));
    write(&orders, PRODUCER, 0, 0).await;
    assert!(orders.start_verification(PRODUCER, 0).is_none(), "it is open here");
    append(&orders, in_transaction(PRODUCER, 0, 1), None).await.unwrap();
    assert!(rejected(append(&orders, sequenced(PRODUCER, 0, 2, &["plain"]), None).await));
    // The transaction ends while a batch's verification is still pending.
    let requested = orders.start_verification(8, 0);
    end(&orders, (8, 0), false, false).await.unwrap();
    assert!(rejected(append(&orders, in_transaction(8, 0, 0), requested).await));
    // The marker bumps the producer epoch, so batches with the previous epoch are fenced.
    end(&orders, (PRODUCER, 1), true, true).await.unwrap();
    let late = append(&orders, in_transaction(PRODUCER, 0, 2), orders.start_verification(PRODUCER, 0)).await;
    assert!(matches!(late, Err(ReplicationError::ProducerFenced { .. })), "{late:?}");
    end(&orders, (PRODUCER, 1), true, true).await.expect("a repeated marker");
    write(&orders, PRODUCER, 1, 0).await;
    let repeated = end(&orders, (PRODUCER, 1), true, true).await;
    assert!(matches!(repeated, Err(ReplicationError::ProducerFenced { .. })), "{repeated:?}");
    // An unknown producer must start at sequence 0.
    let requested = orders.start_verification(9, 0).map(VerificationGuard::for_new_producer);
    let gap = append(&orders, in_transaction(9, 0, 5), requested).await;
    assert!(matches!(gap, Err(ReplicationError::OutOfOrderSequence { .. })), "{gap:?}");
    node.abandon();
}

/// A producer starts its next transaction while the previous one's marker is still in flight (KIP-890).
#[tokio::test]
async fn a_marker_cancels_only_the_transaction_that_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let orders = partition(&node, "orders").await;
    write(&orders, PRODUCER, 0, 0).await;
    let next = orders.start_verification(PRODUCER, 1);
    end(&orders, (PRODUCER, 1), true, true).await.unwrap();
    // the marker is repeated while the next transaction's first batch is in flight
    let (first, repeated) = tokio::join!(
        biased;
        append(&orders, in_transaction(PRODUCER, 1, 0), next),
        end(&orders, (PRODUCER, 1), true, true),
    );
    assert_eq!(first.unwrap().base_offset, 2);
    assert!(matches!(repeated, Err(ReplicationError::ProducerFenced { .. })), "{repeated:?}");
    assert_eq!(orders.offsets().unwrap().last_stable, 2);
    // A batch that arrives after its transaction has ended must not be accepted under the next transaction's
    // verification.
    let (late, _next) = (orders.start_verification(8, 0), orders.start_verification(8, 1));
    let (ended, late) = tokio::join!(biased; end(&orders, (8, 1), false, true), append(&orders, in_transaction(8, 0, 0), late));
    ended.unwrap();
    assert!(matches!(late, Err(ReplicationError::NotInTransaction { .. })), "{late:?}");
    node.abandon();
}

/// A pending transaction verification survives repeated runs of producer expiry. If the verification is lost for a
/// reason other than a transaction marker, the producer gets a retriable error.
#[tokio::test(start_paused = true)]
async fn a_lost_verification_is_not_fatal() {
    let admit = |producers: &mut Producers, producer, requested| {
        producers.admit(&in_transaction(producer, 0, 0).header(), &mut Completion::Discard, requested)
    };
    let mut producers = Producers::default();
    let [slow, old] = [1, 2].map(|producer| producers.start_verification(producer, 0));
    for _ in 0..3 {
        producers.expire(0);
    }
    assert_eq!(admit(&mut producers, 1, slow).unwrap(), Admission::New);
    tokio::time::advance(std::time::Duration::from_secs(61)).await;
    producers.expire(0);
    assert!(matches!(admit(&mut producers, 2, old), Err(ReplicationError::NotLeader)));
    let before_an_election = producers.start_verification(2, 0);
    producers.lose_in_flight();
    assert!(matches!(admit(&mut producers, 2, before_an_election), Err(ReplicationError::NotLeader)));
    let again = producers.start_verification(2, 0);
    assert_eq!(admit(&mut producers, 2, again).unwrap(), Admission::New);
}
