//! What a node finds when it starts: its own earlier state, corrupt state, or another cluster's.

use std::path::Path;

use bytes::Bytes;
use log_store::{GroupState, disk::RealDisk, wal::checkpoint::Checkpoint};

use super::{Clock, batch, options, partition, partition_or_known, reopened, values};
use crate::{Node, ReplicationError};

/// The leadership change counter must not repeat after a restart: other nodes use it to tell whether their view of this
/// node's leaders is current.
#[tokio::test]
async fn the_change_counter_does_not_repeat_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let mut highest = 0;
    for _ in 0..3 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        partition_or_known(&node, "orders").await;
        let count = node.context.replicas.changes().version();
        assert!(count > highest + 1000, "{count} after {highest}");
        highest = count;
        node.shutdown().await;
        clock.advance(1);
    }
}

/// Corrupts one byte of the replica state of topic `name`, in both checkpoint files.
fn corrupt_checkpoint_state(dir: &Path, name: &str) {
    for file in ["checkpoint", "checkpoint.copy"] {
        let path = dir.join(file);
        let mut bytes = std::fs::read(&path).unwrap();
        let at = bytes.windows(name.len()).position(|window| window == name.as_bytes()).unwrap();
        bytes[at] ^= 0x20;
        std::fs::write(&path, bytes).unwrap();
    }
}

/// A partition whose state is corrupt in both checkpoints stays offline and keeps its files across restarts and kills,
/// while other partitions keep serving. Its topic can be deleted and recreated.
#[tokio::test]
async fn a_partition_with_corrupt_state_is_offline_until_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    for name in ["orders", "other"] {
        partition(&node, name).await.append_committed(batch(&["a"])).await.unwrap();
    }
    node.shutdown().await;
    drop(node);
    corrupt_checkpoint_state(dir.path(), "orders");
    let kept = std::fs::read(dir.path().join("orders-0/00000000000000000000.log")).unwrap();
    for start in 0..3 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let (orders, other) = (reopened(&node, "orders"), reopened(&node, "other"));
        let rejected = orders.append_committed(batch(&["b"])).await;
        assert!(matches!(rejected, Err(ReplicationError::Storage(_))), "start {start}: {rejected:?}");
        assert_eq!(other.append_committed(batch(&["b"])).await.unwrap().base_offset, start + 1);
        assert_eq!(std::fs::read(dir.path().join("orders-0/00000000000000000000.log")).unwrap(), kept);
        match start {
            1 => node.abandon(),
            _ => node.shutdown().await,
        }
    }
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    node.delete_topic(reopened(&node, "orders").topic_id()).await.unwrap();
    let again = partition(&node, "orders").await;
    assert_eq!(again.append_committed(batch(&["new"])).await.unwrap().base_offset, 0);
    node.abandon();
    drop((again, node));
    for _ in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "new".to_owned())]);
        node.shutdown().await;
    }
    let checkpoint = Checkpoint::load(&RealDisk, dir.path()).unwrap().unwrap();
    assert!(checkpoint.corrupt.is_empty(), "what was deleted is forgotten");
}

/// If the metadata Raft group's state is corrupt, startup fails, deletes nothing, and reports how to recover.
#[tokio::test]
async fn a_node_with_corrupt_metadata_state_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    partition(&node, "orders").await.append_committed(batch(&["a"])).await.unwrap();
    node.shutdown().await;
    drop(node);
    let read = |file: &str| std::fs::read(dir.path().join(file)).unwrap();
    let whole = read("checkpoint");
    corrupt_checkpoint_state(dir.path(), "__cluster_metadata");
    let corrupted = read("checkpoint");
    for _ in 0..2 {
        let rejected = Node::start(options(dir.path(), &clock)).await.unwrap_err().to_string();
        for part in ["checkpoint", "metadata", "Nothing was changed", "backup"] {
            assert!(rejected.contains(part), "{rejected}");
        }
    }
    assert_eq!(read("checkpoint"), corrupted);
    for file in ["checkpoint", "checkpoint.copy"] {
        std::fs::write(dir.path().join(file), &whole).unwrap();
    }
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "a".to_owned())]);
    node.shutdown().await;
}

/// Changes the checkpoint of a stopped node.
fn change_state(dir: &Path, topic: &str, change: impl FnOnce(&mut GroupState)) {
    let mut checkpoint = Checkpoint::load(&RealDisk, dir).unwrap().unwrap();
    change(checkpoint.groups.iter_mut().find(|state| state.topic == topic).unwrap());
    checkpoint.write(&RealDisk, dir).unwrap();
}

/// A replica that cannot be opened goes offline without losing data, and the others keep serving. If it is the metadata
/// replica, startup fails.
#[tokio::test]
async fn a_group_that_cannot_be_opened_is_offline_alone() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    for name in ["orders", "other"] {
        partition(&node, name).await.append_committed(batch(&["a"])).await.unwrap();
    }
    node.shutdown().await;
    drop(node);
    // Unreadable snapshot metadata, as a newer version might write.
    let unreadable = Bytes::from_static(&[0xff; 40]);
    change_state(dir.path(), "orders", |state| state.snapshot = unreadable.clone());
    for start in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        let rejected = reopened(&node, "orders").append_committed(batch(&["b"])).await;
        assert!(matches!(rejected, Err(ReplicationError::Storage(_))), "{rejected:?}");
        let other = reopened(&node, "other").append_committed(batch(&["b"])).await;
        assert_eq!(other.unwrap().base_offset, start + 1);
        node.shutdown().await;
    }
    change_state(dir.path(), "orders", |state| state.snapshot = Bytes::new());
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "a".to_owned())]);
    node.shutdown().await;
    drop(node);

    change_state(dir.path(), "__cluster_metadata", |state| state.snapshot = unreadable);
    let rejected = Node::start(options(dir.path(), &clock)).await.unwrap_err().to_string();
    assert!(rejected.contains("metadata cannot be read") && rejected.contains("backup"), "{rejected}");
}

/// A data directory with another cluster's metadata is rejected. The error names that cluster, the metadata is not
/// modified, and all data is intact under the original cluster ID.
#[tokio::test]
async fn a_directory_with_the_metadata_of_another_cluster_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let held = node.metadata().cluster_id.clone();
    partition(&node, "orders").await.append_committed(batch(&["a"])).await.unwrap();
    node.shutdown().await;
    drop(node);
    let (meta, log) = (dir.path().join("meta.toml"), "__cluster_metadata-0/00000000000000000000.log");
    let own = std::fs::read_to_string(&meta).unwrap();
    let before = std::fs::read(dir.path().join(log)).unwrap();
    let other = "b".repeat(22);
    std::fs::write(&meta, own.replace(&held, &other)).unwrap();
    for _ in 0..2 {
        let rejected = Node::start(options(dir.path(), &clock)).await.unwrap_err().to_string();
        for part in [&*held, &*other, "Nothing was removed", "choose"] {
            assert!(rejected.contains(part), "{rejected}");
        }
        assert_eq!(std::fs::read(dir.path().join(log)).unwrap(), before);
    }
    std::fs::write(&meta, own).unwrap();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(node.metadata().cluster_id, held);
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "a".to_owned())]);
    node.shutdown().await;
}
