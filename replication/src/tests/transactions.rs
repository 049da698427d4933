//! Transactions as a partition sees them: what is stable, what was aborted, and which batches may come.

use std::sync::Arc;

use log_store::{
    Marker, RecordBatch,
    batch::{BatchBuilder, TRANSACTIONAL_BIT, compression::Codec},
};
use tokio::sync::oneshot;

use super::{Clock, batch, options, partition, reopened, sequenced};
use crate::{
    Acks, AppendResult, Completion, Isolation, Node, Partition, Question, ReplicationError, Waiting,
    partition::producers::{Admission, Producers},
};

const PRODUCER: i64 = 7;

fn in_transaction(producer: i64, epoch: i16, sequence: i32) -> RecordBatch {
    let builder = BatchBuilder::new(Codec::None).producer(producer, epoch, sequence);
    let mut builder = builder.attributes(TRANSACTIONAL_BIT);
    builder.append(1_700_000_000_000, None, Some(b"value"), &[]);
    builder.build()
}

async fn append(partition: &Arc<Partition>, batch: RecordBatch, asked: Option<Question>) -> AppendResult {
    let (sender, appended) = oneshot::channel();
    partition.append_in_transaction(batch, Acks::All, Completion::Once(sender), asked);
    appended.await.unwrap()
}

/// Appends a batch as after an answer of the producer's coordinator; returns its offset.
async fn write(partition: &Arc<Partition>, producer: i64, epoch: i16, sequence: i32) -> i64 {
    let asked = partition.question(producer, epoch);
    append(partition, in_transaction(producer, epoch, sequence), asked).await.unwrap().base_offset
}

async fn end(partition: &Arc<Partition>, producer: (i64, i16), commits: bool, bumped: bool) -> AppendResult {
    let (sender, appended) = oneshot::channel();
    let marker = Marker { commits, coordinator_epoch: 3 };
    partition.end_transaction(producer, marker, bumped, Completion::Once(sender))?;
    appended.await.unwrap()
}

/// The aborted transactions that a reader of committed records is told of who reads everything from an offset on.
fn aborted(partition: &Arc<Partition>, offset: i64) -> Vec<(i64, i64)> {
    let mut aborted = Vec::new();
    let mut next = offset;
    while next < partition.offsets().unwrap().last_stable {
        let read = partition.read(next, 1, true, Isolation::ReadCommitted, Waiting::ForDisk).unwrap();
        aborted.extend(read.aborted.unwrap());
        next += 1;
    }
    aborted.sort_unstable();
    aborted.dedup();
    aborted
}

/// Readers of committed records see nothing from the first open transaction on, and hear of those that were aborted: in the segment that is
/// written, in closed ones, after a restart, and if the files that know it are missing.
///
/// Proves: F7, F8, T7, T11.
#[tokio::test]
async fn readers_of_committed_records_hear_what_was_aborted() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    let stable = |partition: &Arc<Partition>| partition.offsets().unwrap().last_stable;
    assert_eq!(write(&orders, PRODUCER, 0, 0).await, 0);
    orders.append_committed(batch(&["plain"])).await.unwrap();
    assert_eq!(write(&orders, 8, 0, 0).await, 2);
    assert_eq!(stable(&orders), 0);
    let hidden = orders.read(0, 1 << 20, true, Isolation::ReadCommitted, Waiting::ForDisk).unwrap();
    assert_eq!(hidden.bytes, 0);
    assert_eq!(end(&orders, (PRODUCER, 0), false, false).await.unwrap().base_offset, 3);
    assert_eq!(stable(&orders), 2, "the other one is open");
    orders.log().roll();
    assert_eq!(write(&orders, PRODUCER, 0, 1).await, 4);
    assert_eq!(end(&orders, (8, 0), true, false).await.unwrap().base_offset, 5);
    orders.log().roll();
    // 6: the end of a transaction that began two segments ago
    assert_eq!(end(&orders, (PRODUCER, 0), false, false).await.unwrap().base_offset, 6);
    assert_eq!(stable(&orders), 7);
    let mut running = Some((node, orders));
    for round in 0..4 {
        let (node, orders) = running.take().unwrap();
        assert_eq!(aborted(&orders, 0), [(PRODUCER, 0), (PRODUCER, 4)], "round {round}");
        assert_eq!(aborted(&orders, 4), [(PRODUCER, 4)], "round {round}");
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

/// A batch belongs to a transaction that is open, or of which the coordinator said so after the last marker.
///
/// Proves: T19, U4, U5, U7.
#[tokio::test]
async fn a_late_batch_opens_no_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let orders = partition(&node, "orders").await;
    let refused = |result: AppendResult| matches!(result, Err(ReplicationError::NotInTransaction { .. }));
    assert!(refused(append(&orders, in_transaction(PRODUCER, 0, 0), None).await));
    write(&orders, PRODUCER, 0, 0).await;
    assert!(orders.question(PRODUCER, 0).is_none(), "it is open here");
    append(&orders, in_transaction(PRODUCER, 0, 1), None).await.unwrap();
    assert!(refused(append(&orders, sequenced(PRODUCER, 0, 2, &["plain"]), None).await));
    // another batch is asked about, and the transaction ends before the answer
    let asked = orders.question(8, 0);
    end(&orders, (8, 0), false, false).await.unwrap();
    assert!(refused(append(&orders, in_transaction(8, 0, 0), asked).await));
    // the marker has the next epoch: whatever comes with the last one is too late
    end(&orders, (PRODUCER, 1), true, true).await.unwrap();
    let late = append(&orders, in_transaction(PRODUCER, 0, 2), orders.question(PRODUCER, 0)).await;
    assert!(matches!(late, Err(ReplicationError::ProducerFenced { .. })), "{late:?}");
    end(&orders, (PRODUCER, 1), true, true).await.expect("a marker that comes again");
    write(&orders, PRODUCER, 1, 0).await;
    let repeated = end(&orders, (PRODUCER, 1), true, true).await;
    assert!(matches!(repeated, Err(ReplicationError::ProducerFenced { .. })), "{repeated:?}");
    // a producer that is not known begins anew
    let asked = orders.question(9, 0).map(Question::for_new_producer);
    let gap = append(&orders, in_transaction(9, 0, 5), asked).await;
    assert!(matches!(gap, Err(ReplicationError::OutOfOrderSequence { .. })), "{gap:?}");
    node.abandon();
}

/// A producer begins its next transaction while the marker of the last one is on its way (KIP-890).
#[tokio::test]
async fn a_marker_cancels_only_the_transaction_that_it_ends() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let orders = partition(&node, "orders").await;
    write(&orders, PRODUCER, 0, 0).await;
    let next = orders.question(PRODUCER, 1);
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
    // a late batch of the ended transaction cannot use the verification of the next one
    let (late, _next) = (orders.question(8, 0), orders.question(8, 1));
    let (ended, late) = tokio::join!(biased; end(&orders, (8, 1), false, true), append(&orders, in_transaction(8, 0, 0), late));
    ended.unwrap();
    assert!(matches!(late, Err(ReplicationError::NotInTransaction { .. })), "{late:?}");
    node.abandon();
}

/// Retention runs often while the coordinator responds. A verification that is dropped without a marker gives a retriable error.
#[tokio::test(start_paused = true)]
async fn a_lost_verification_is_not_fatal() {
    let admit = |producers: &mut Producers, producer, asked| {
        producers.admit(&in_transaction(producer, 0, 0).header(), &mut Completion::Nowhere, asked)
    };
    let mut producers = Producers::default();
    let [slow, old] = [1, 2].map(|producer| producers.question(producer, 0));
    (0..3).for_each(|_| producers.expire(0));
    assert_eq!(admit(&mut producers, 1, slow).unwrap(), Admission::New);
    tokio::time::advance(std::time::Duration::from_secs(61)).await;
    producers.expire(0);
    assert!(matches!(admit(&mut producers, 2, old), Err(ReplicationError::NotLeader)));
    let before_an_election = producers.question(2, 0);
    producers.lose_in_flight();
    assert!(matches!(admit(&mut producers, 2, before_an_election), Err(ReplicationError::NotLeader)));
    let again = producers.question(2, 0);
    assert_eq!(admit(&mut producers, 2, again).unwrap(), Admission::New);
}
