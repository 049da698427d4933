//! Appends on one node: durability across restarts and kills, and the sequences and IDs of producers.

use std::{sync::Arc, time::Duration};

use log_store::EpochEnd;

use super::{Clock, batch, options, partition, reopened, sequenced, values};
use crate::{Acks, AppendResult, Completion, CompletionQueue, Node, ReplicationError};

/// Acknowledged records survive a restart, and the leader epoch increases.
#[tokio::test]
async fn records_survive_a_restart_and_the_epoch_rises() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    let before = orders.offsets().unwrap();
    assert_eq!((before.log_start, before.high_watermark, before.log_end), (0, 0, 0));
    assert_eq!(orders.append_committed(batch(&["a", "b"])).await.unwrap().base_offset, 0);
    assert_eq!(orders.append_committed(batch(&["c"])).await.unwrap().base_offset, 2);
    let offsets = orders.offsets().unwrap();
    assert_eq!((offsets.high_watermark, offsets.durable_end, offsets.log_end), (3, 3, 3));
    let expected: Vec<(i64, String)> = ["a", "b", "c"]
        .iter()
        .enumerate()
        .map(|(offset, value)| (offset as i64, value.to_string()))
        .collect();
    assert_eq!(values(&orders, 0), expected);
    node.shutdown().await;
    assert!(matches!(orders.offsets(), Err(ReplicationError::Stopping)));
    drop((orders, node));

    for start in 1..4 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = reopened(&node, "orders");
        assert_eq!(values(&orders, 0), expected);
        let again = orders.offsets().unwrap();
        assert_eq!(again.high_watermark, 3);
        assert!(again.epoch.get() >= before.epoch.get() + start, "{again:?} after {before:?}");
        // The end offset of the earlier leader epoch is unchanged.
        assert_eq!(
            orders.end_offset_for_epoch(before.epoch).unwrap(),
            Some(EpochEnd { epoch: before.epoch, end_offset: 3 })
        );
        node.shutdown().await;
    }
}

/// Waits until the completion queue has results, and returns them.
async fn next(queue: &CompletionQueue) -> Vec<(u64, AppendResult)> {
    let mut finished = Vec::new();
    while finished.is_empty() {
        tokio::time::timeout(Duration::from_secs(20), queue.finished()).await.unwrap();
        queue.drain(&mut finished);
    }
    finished
}

/// Acknowledged batches survive a kill, for each `acks` setting.
#[tokio::test]
async fn acknowledged_batches_survive_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let mut expected = Vec::new();
    for round in 0..3 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = match round {
            0 => partition(&node, "orders").await,
            _ => reopened(&node, "orders"),
        };
        assert_eq!(values(&orders, 0), expected);
        let queue = Arc::new(CompletionQueue::default());
        for token in 0..300 {
            let acks = [Acks::All, Acks::Leader][token as usize % 2];
            let value = format!("{round}-{token}");
            orders.append(batch(&[&value]), acks, Completion::Queue(Arc::clone(&queue), token));
            expected.push((expected.len() as i64, value));
        }
        let mut finished = Vec::new();
        while finished.len() < 300 {
            finished.extend(next(&queue).await);
        }
        for (token, result) in finished {
            assert_eq!(result.unwrap().base_offset, round * 300 + token as i64);
        }
        node.abandon();
    }
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), expected);
    node.shutdown().await;
}

/// Sequence numbers are checked per producer, and duplicates of in-flight and stored batches are detected.
#[tokio::test]
async fn sequences_are_checked_and_duplicates_are_appended_once() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    let queue = Arc::new(CompletionQueue::default());
    let submit = |token, batch| orders.append(batch, Acks::All, Completion::Queue(Arc::clone(&queue), token));
    // Five batches in flight, each retried before any is acknowledged.
    for token in 0..5 {
        submit(token, sequenced(7, 0, token as i32 * 2, &["a", "b"]));
    }
    for token in 0..5 {
        submit(10 + token, sequenced(7, 0, token as i32 * 2, &["a", "b"]));
    }
    let mut finished = Vec::new();
    while finished.len() < 10 {
        finished.extend(next(&queue).await);
    }
    for (token, result) in finished {
        assert_eq!(result.unwrap().base_offset, (token as i64 % 10) * 2, "token {token}");
    }
    assert_eq!(orders.offsets().unwrap().log_end, 10, "duplicates appended nothing");
    // Duplicates of stored batches, including an older one.
    for sequence in [0, 8] {
        let again = orders.append_committed(sequenced(7, 0, sequence, &["a", "b"])).await.unwrap();
        assert_eq!(again.base_offset, i64::from(sequence));
    }
    let gap = orders.append_committed(sequenced(7, 0, 12, &["c"])).await;
    assert!(matches!(gap, Err(ReplicationError::OutOfOrderSequence { expected: 10, .. })), "{gap:?}");
    let late_start = orders.append_committed(sequenced(7, 1, 3, &["c"])).await;
    assert!(
        matches!(late_start, Err(ReplicationError::OutOfOrderSequence { expected: 0, .. })),
        "{late_start:?}"
    );
    assert_eq!(orders.append_committed(sequenced(7, 1, 0, &["c"])).await.unwrap().base_offset, 10);
    let fenced = orders.append_committed(sequenced(7, 0, 10, &["d"])).await;
    assert!(
        matches!(fenced, Err(ReplicationError::ProducerFenced { epoch: 0, current: 1, .. })),
        "{fenced:?}"
    );
    // an unknown producer may begin with any sequence, and sequences wrap
    assert_eq!(orders.append_committed(sequenced(8, 0, i32::MAX, &["e"])).await.unwrap().base_offset, 11);
    assert_eq!(orders.append_committed(sequenced(8, 0, 0, &["f"])).await.unwrap().base_offset, 12);
    node.shutdown().await;
}

/// Duplicates are recognised after a clean restart and after a kill.
#[tokio::test]
async fn duplicates_are_recognised_after_a_restart() {
    for killed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let clock = Clock::new();
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = partition(&node, "orders").await;
        for sequence in 0..8 {
            orders.append_committed(sequenced(7, 0, sequence, &["a"])).await.unwrap();
        }
        if killed {
            node.abandon();
        } else {
            node.shutdown().await;
        }
        drop((orders, node));
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let orders = reopened(&node, "orders");
        assert_eq!(orders.append_committed(sequenced(7, 0, 7, &["a"])).await.unwrap().base_offset, 7);
        assert_eq!(orders.append_committed(sequenced(7, 0, 3, &["a"])).await.unwrap().base_offset, 3);
        assert_eq!(orders.append_committed(sequenced(7, 0, 8, &["b"])).await.unwrap().base_offset, 8);
        assert_eq!(orders.offsets().unwrap().log_end, 9);
        node.shutdown().await;
    }
}

/// An idle producer's state expires, and it may then restart its sequence.
#[tokio::test]
async fn idle_producers_are_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    orders.append_committed(sequenced(7, 0, 0, &["a"])).await.unwrap();
    orders.expire_producers(clock.now() - 1);
    assert!(orders.append_committed(sequenced(7, 0, 5, &["b"])).await.is_err(), "not idle for long enough");
    clock.advance(1_000);
    orders.expire_producers(clock.now());
    orders.append_committed(sequenced(7, 0, 5, &["b"])).await.unwrap();
    node.shutdown().await;
}

/// Producer IDs are never reused, even across restarts and kills.
#[tokio::test]
async fn producer_ids_are_unique() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let mut seen = std::collections::HashSet::new();
    for start in 0..3 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        for _ in 0..1_500 {
            assert!(seen.insert(node.next_producer_id().await.unwrap()), "an ID was allocated twice");
        }
        match start {
            1 => node.abandon(),
            _ => node.shutdown().await,
        }
    }
}
