//! The creation and deletion of topics on one node.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{Clock, batch, new_topic, one_record_batch, options, partition, reopened, sequenced, values};
use crate::{FetchWaiter, Node, ReplicationError, metadata::MetadataError};

/// Once topic creation succeeds, every partition accepts produce requests immediately.
#[tokio::test]
async fn a_created_topic_serves_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let wanted = vec![
        new_topic("a", 50),
        new_topic("b", 50),
        new_topic("a", 1),
        new_topic("a.c", 1),
        new_topic("a_c", 1),
    ];
    let created = node.create_topics(wanted, false).await;
    assert!(matches!(&created[2], Err(MetadataError::TopicExists(name)) if name == "a"));
    assert!(matches!(&created[4], Err(MetadataError::NameCollision(..))));
    for topic in [&created[0], &created[1], &created[3]] {
        let topic = topic.as_ref().unwrap();
        for index in 0..topic.partitions.len() {
            let partition = node.partition(topic.id, index as i32).unwrap();
            assert_eq!(partition.append_committed(one_record_batch()).await.unwrap().base_offset, 0);
        }
    }
    let validated = node.create_topics(vec![new_topic("c", 1)], true).await;
    assert!(validated[0].is_ok() && !node.metadata().topics.contains_key("c"));
    assert_eq!(node.partitions().len(), 101);
    node.shutdown().await;
    drop(node);
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(node.partitions().len(), 101);
    for (_, _, partition) in node.partitions() {
        assert_eq!(partition.append_committed(one_record_batch()).await.unwrap().base_offset, 1);
    }
    node.shutdown().await;
}

/// Deleting a topic ends its fetches immediately, and a recreated topic starts at offset 0.
#[tokio::test]
async fn a_deleted_topic_stops_at_once_and_is_recreated_empty() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    orders.append_committed(sequenced(7, 3, 40, &["a"])).await.unwrap();
    let waiter = Arc::new(FetchWaiter::default());
    orders.wait(&waiter);
    let first = orders.topic_id();
    node.delete_topic(first).await.unwrap();
    tokio::time::timeout(Duration::from_secs(20), waiter.wake.notified()).await.expect("the fetch is woken");
    assert!(matches!(orders.offsets(), Err(ReplicationError::TopicDeleted)));
    assert!(matches!(orders.append_committed(one_record_batch()).await, Err(ReplicationError::TopicDeleted)));
    assert!(node.partition(first, 0).is_none());
    assert!(matches!(node.delete_topic(first).await, Err(MetadataError::UnknownTopic)));

    let again = partition(&node, "orders").await;
    assert_ne!(again.topic_id(), first);
    assert_eq!(again.offsets().unwrap().log_end, 0);
    // The deleted topic's producer sequences do not carry over.
    assert_eq!(again.append_committed(sequenced(7, 0, 0, &["b"])).await.unwrap().base_offset, 0);
    node.abandon();
    drop((orders, again, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "b".to_owned())]);
    node.shutdown().await;
}

/// A topic with the longest legal name (249 characters) can be deleted and recreated.
#[tokio::test]
async fn a_topic_with_the_longest_name_is_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let name = "long.".repeat(50)[..249].to_owned();
    let former = partition(&node, &name).await;
    former.append_committed(batch(&["old"])).await.unwrap();
    node.delete_topic(former.topic_id()).await.unwrap();
    let again = partition(&node, &name).await;
    assert_eq!(again.append_committed(batch(&["new"])).await.unwrap().base_offset, 0);
    node.abandon();
    drop((former, again, node));
    // Simulate a directory left over from an incomplete deletion.
    let left = dir.path().join(format!("{}-0.{}-delete", &name[..210], "0".repeat(32)));
    std::fs::create_dir(&left).unwrap();
    std::fs::write(left.join("00000000000000000000.log"), "old").unwrap();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, &name), 0), [(0, "new".to_owned())]);
    assert!(!left.exists());
    node.shutdown().await;
}

/// A checkpoint that started before a topic was deleted must not write the old index into a recreated topic's
/// directory, which would take the new topic offline.
#[tokio::test]
async fn a_late_checkpoint_leaves_the_next_topic_alone() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let former = partition(&node, "orders").await;
    former.append_committed(batch(&["old", "older"])).await.unwrap();
    node.delete_topic(former.topic_id()).await.unwrap();
    let again = partition(&node, "orders").await;
    again.append_committed(batch(&["new"])).await.unwrap();
    let files = || -> BTreeMap<_, _> {
        let entries =
            std::fs::read_dir(dir.path().join("orders-0")).unwrap().map(|entry| entry.unwrap().path());
        entries.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
    };
    let before = files();
    crate::storage::background::write_indexes(&former);
    assert_eq!(files(), before);
    node.abandon();
    drop((former, again, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "new".to_owned())]);
    node.shutdown().await;
}
