//! The log start offset of a replica that has not caught up with it.

use std::{ops::Range, sync::Arc};

use log_store::LogId;

use super::{Clock, batch, options, reopened, small_segments};
use crate::{
    Node, Partition,
    partition::adapters::log::RaftLog,
    raft::entry::{Payload, RaftEntry, to_raft},
};

/// An empty partition whose Raft task is stopped, so that a test can play the leader.
async fn follower(node: &Arc<Node>) -> Arc<Partition> {
    node.create_topics(vec![small_segments("orders", &[])], false).await[0].as_ref().unwrap();
    let partition = reopened(node, "orders");
    partition.stop_raft_task().await;
    partition
}

/// Appends and applies an entry, and returns the offsets that can then be read.
async fn receive(partition: &Arc<Partition>, payload: Payload) -> Option<Range<i64>> {
    let last = partition.log().last_log_id().unwrap();
    let log_id = LogId { index: last.index + 1, ..last };
    let entry = RaftEntry { log_id: to_raft(log_id), payload };
    RaftLog::new(Arc::clone(partition)).append_entries([entry]).unwrap();
    assert!(partition.flushed().await);
    partition.apply_committed(log_id).unwrap();
    partition.applied_offsets().unwrap()
}

fn three_records() -> Payload {
    Payload::Batch { batch: batch(&["a", "b", "c"]), ticket: None }
}

#[tokio::test]
async fn a_trim_among_compacted_entries_takes_effect_when_the_log_reaches_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let partition = follower(&node).await;
    receive(&partition, three_records()).await;
    assert_eq!(receive(&partition, Payload::Trim { log_start: 5 }).await, None);
    assert_eq!(receive(&partition, three_records()).await, Some(5..6));
    node.abandon();
}

#[tokio::test]
async fn a_trim_from_before_an_unclean_election_deletes_no_new_records() {
    let dir = tempfile::tempdir().unwrap();
    let start = async || Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let node = start().await;
    let partition = follower(&node).await;
    for payload in [three_records(), Payload::Trim { log_start: 100 }, Payload::Blank] {
        receive(&partition, payload).await;
    }
    assert_eq!(receive(&partition, three_records()).await, Some(3..6));
    node.shutdown().await;
    drop((partition, node));
    let node = start().await;
    assert_eq!(reopened(&node, "orders").applied_offsets().unwrap(), Some(3..6));
    node.shutdown().await;
}

#[tokio::test]
async fn a_snapshot_from_after_an_unclean_election_ends_an_earlier_trim() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let partition = follower(&node).await;
    assert_eq!(receive(&partition, Payload::Trim { log_start: 100 }).await, None);
    let mut snapshot = partition.take_snapshot_now();
    snapshot.log_id = snapshot.log_id.map(|last| LogId { index: 50, ..last });
    snapshot.next_offset = 50;
    snapshot.local_start = 50;
    partition.install(snapshot).await.unwrap();
    assert_eq!(partition.applied_offsets().unwrap(), Some(50..50));
    node.abandon();
}

#[tokio::test]
async fn nothing_is_readable_while_a_snapshot_replaces_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let partition = follower(&node).await;
    assert_eq!(receive(&partition, three_records()).await, Some(0..3));
    partition.log().install(LogId { term: 9, index: 50 }, 100).unwrap();
    assert_eq!(partition.applied_offsets().unwrap(), None);
    node.abandon();
}
