//! Trims and retention on one node, and the files that they free.

use std::{path::Path, sync::Arc, time::Duration};

use log_store::batch::{BatchBuilder, compression::Codec};
use openraft::storage::RaftStateMachine;

use super::{
    Clock, batch, one_record_batch, options, partition, reopened, sequenced, small_segments, until, values,
};
use crate::{
    FetchWaiter, Isolation, Node, NodeOptions, ReplicationError, Waiting,
    partition::adapters::state_machine::StateMachine,
};

/// The log start offset only advances, and survives restarts.
#[tokio::test]
async fn a_trim_advances_the_log_start_durably() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    for value in ["a", "b", "c", "d"] {
        orders.append_committed(batch(&[value])).await.unwrap();
    }
    assert!(matches!(orders.trim(5).await, Err(ReplicationError::OffsetOutOfRange { start: 0, end: 4, .. })));
    let waiter = Arc::new(FetchWaiter::default());
    orders.wait(&waiter);
    assert_eq!(orders.trim(2).await.unwrap(), 2);
    tokio::time::timeout(Duration::from_secs(20), waiter.wake.notified()).await.expect("the fetch is woken");
    assert_eq!(orders.trim(1).await.unwrap(), 2, "it never goes back");
    let below = orders.read(1, 100, true, Isolation::ReadUncommitted, Waiting::ForDisk);
    assert!(matches!(below, Err(ReplicationError::OffsetOutOfRange { start: 2, end: 4, .. })));
    node.abandon();
    drop((orders, node));
    for _ in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = reopened(&node, "orders");
        assert_eq!(orders.offsets().unwrap().log_start, 2);
        assert_eq!(values(&orders, 2), [(2, "c".to_owned()), (3, "d".to_owned())]);
        node.shutdown().await;
    }
}

fn log_files(dir: &Path, partition: &str) -> Vec<String> {
    let mut files: Vec<String> = std::fs::read_dir(dir.join(partition))
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.ends_with(".log"))
        .collect();
    files.sort();
    files
}

/// Size-based retention deletes whole segments and their files, and the Raft group can still elect a leader after its
/// membership entry is purged.
#[tokio::test]
async fn retention_by_size_deletes_segments_and_survives_kills() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    // The system clock has been set back, which wall time follows only slowly.
    let set_back = NodeOptions { system_now: Arc::new(|| 0), ..options(dir.path(), &clock) };
    let node = Node::start(set_back).await.unwrap();
    let created =
        node.create_topics(vec![small_segments("orders", &[("retention.bytes", "2048")])], false).await;
    let orders = node.partition(created[0].as_ref().unwrap().id, 0).unwrap();
    let value = "v".repeat(300);
    for sequence in 0..40 {
        orders.append_committed(sequenced(7, 0, sequence, &[&value])).await.unwrap();
    }
    let before = log_files(dir.path(), "orders-0");
    assert!(before.len() > 5, "{before:?}");
    node.retention(clock.now(), i64::MAX).await;
    let start = orders.offsets().unwrap().log_start;
    assert!(start > 0 && start < 40, "{start}");
    until("files are deleted", || log_files(dir.path(), "orders-0").len() < before.len() / 2).await;
    assert!(orders.size() >= 2048);
    node.abandon();
    drop((orders, node));
    for _ in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = reopened(&node, "orders");
        let offsets = orders.offsets().unwrap();
        assert_eq!((offsets.log_start, offsets.high_watermark), (start, 40));
        let kept = values(&orders, start);
        assert_eq!(kept.len() as i64, 40 - start);
        // Producer state is rebuilt from the snapshot at a segment's start and the batch headers after it.
        assert_eq!(orders.append_committed(sequenced(7, 0, 39, &[&value])).await.unwrap().base_offset, 39);
        let gap = orders.append_committed(sequenced(7, 0, 41, &[&value])).await;
        assert!(matches!(gap, Err(ReplicationError::OutOfOrderSequence { expected: 40, .. })), "{gap:?}");
        node.abandon();
    }
}

/// Concurrent requests to delete segments must not purge more than they asked for. For each request, openraft takes a
/// snapshot and purges every entry that the snapshot covers. Each snapshot must therefore end exactly at the requested
/// entry.
#[tokio::test]
async fn only_what_is_released_is_purged() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let created = node.create_topics(vec![small_segments("orders", &[])], false).await;
    let orders = node.partition(created[0].as_ref().unwrap().id, 0).unwrap();
    let value = "v".repeat(300);
    for _ in 0..20 {
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    let mut machine = StateMachine::new(Arc::clone(&orders));
    assert!(machine.try_create_snapshot_builder(false).await.is_none());
    let before = log_files(dir.path(), "orders-0").len();
    let (first, second) = tokio::join!(orders.trim(10), orders.trim(10));
    assert_eq!((first.unwrap(), second.unwrap()), (10, 10));
    for _ in 0..3 {
        tokio::join!(orders.purge_trimmed(), orders.purge_trimmed());
        orders.raft_handle().unwrap().trigger().snapshot().await.unwrap();
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    until("segments are deleted", || log_files(dir.path(), "orders-0").len() < before).await;
    assert_eq!(values(&orders, 10).len(), 13);
    node.shutdown().await;
    drop((orders, machine, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = reopened(&node, "orders");
    assert_eq!(orders.offsets().unwrap().log_start, 10);
    assert_eq!(values(&orders, 10).len(), 13);
    node.shutdown().await;
}

/// Deleted segments under `dir` that this process still has open, so their space is not yet freed.
fn unlinked_but_open(dir: &Path) -> Vec<String> {
    let open = std::fs::read_dir("/proc/self/fd").unwrap();
    open.filter_map(|entry| Some(std::fs::read_link(entry.ok()?.path()).ok()?.to_str()?.to_owned()))
        .filter(|path| path.starts_with(dir.to_str().unwrap()) && path.ends_with(".log (deleted)"))
        .collect()
}

/// Deleted and purged segments are closed, even if the partition is still referenced and nothing else is written.
#[tokio::test]
async fn deleted_and_purged_segments_give_their_space_back() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let created =
        node.create_topics(vec![small_segments("orders", &[("retention.bytes", "2048")])], false).await;
    let topic = created[0].as_ref().unwrap().id;
    let orders = node.partition(topic, 0).unwrap();
    let value = "v".repeat(300);
    for _ in 0..40 {
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    let before = log_files(dir.path(), "orders-0");
    // Reading the whole log opens every segment.
    assert_eq!(values(&orders, 0).len(), 40);
    node.retention(clock.now(), i64::MAX).await;
    until("files are purged", || log_files(dir.path(), "orders-0").len() < before.len() / 2).await;
    until("purged files are closed", || unlinked_but_open(dir.path()).is_empty()).await;
    for _ in 0..40 {
        orders.append_committed(batch(&[&value])).await.unwrap();
    }
    let start = orders.offsets().unwrap().log_start;
    assert_eq!(values(&orders, start).len() as i64, 80 - start);
    node.delete_topic(topic).await.unwrap();
    let gone = || {
        let names = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
        names.into_iter().all(|name| !name.to_str().unwrap().starts_with("orders-0"))
    };
    until("files are deleted", gone).await;
    until("deleted files are closed", || unlinked_but_open(dir.path()).is_empty()).await;
    assert!(matches!(orders.offsets(), Err(ReplicationError::TopicDeleted)));
    node.shutdown().await;
}

/// Time-based retention uses the later of the record timestamp and the append time, and durably empties an idle
/// partition.
#[tokio::test]
async fn retention_by_time_empties_an_idle_partition() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let created =
        node.create_topics(vec![small_segments("orders", &[("retention.ms", "60000")])], false).await;
    let orders = node.partition(created[0].as_ref().unwrap().id, 0).unwrap();
    // Append records with year-old timestamps.
    for _ in 0..10 {
        let mut builder = BatchBuilder::new(Codec::None);
        builder.append(clock.now() - 365 * 86_400_000, None, Some(b"old"), &[]);
        orders.append_committed(builder.build()).await.unwrap();
    }
    clock.advance(59_000);
    node.retention(clock.now(), i64::MAX).await;
    assert_eq!(orders.offsets().unwrap().log_start, 0, "appended less than a minute ago");
    clock.advance(2_000);
    node.retention(clock.now(), i64::MAX).await;
    let offsets = orders.offsets().unwrap();
    assert_eq!((offsets.log_start, offsets.high_watermark), (10, 10));
    assert_eq!(orders.append_committed(one_record_batch()).await.unwrap().base_offset, 10);
    node.shutdown().await;
    drop((orders, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = reopened(&node, "orders");
    assert_eq!(values(&orders, 10), [(10, "x".to_owned())]);
    node.shutdown().await;
}
