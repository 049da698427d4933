//! Tests metadata changes on a running node and across restarts.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, mpsc},
    time::Duration,
};

use log_store::ReplicaId;
use proptest::{prelude::*, sample};
use uuid::Uuid;

use crate::{
    Node, NodeId, ReplicationError,
    metadata::{Configs, MetadataError, MetadataRecord, NewTopic, TopicInfo},
    raft::transport::NoPeers,
    replicas::Confirmation::Confirmed,
    storage::{background::Job, flusher::Faults},
    tasks,
    tests::{
        Clock, batch, disk::TestDisk, one_record_batch, options, options_on, partition, reopened, until,
        values,
    },
};

fn configs(set: &[(&str, &str)]) -> Configs {
    set.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

fn new_topic(name: &str, partitions: usize) -> NewTopic {
    NewTopic {
        name: name.to_owned(),
        partitions: vec![vec![NodeId(1)]; partitions],
        configs: Configs::new(),
        is_pinned: false,
        is_automatic: false,
    }
}

async fn create(node: &Arc<Node>, name: &str, partitions: usize) -> Arc<TopicInfo> {
    node.create_topics(vec![new_topic(name, partitions)], false).await.remove(0).unwrap()
}

/// Config changes build on the current values, take effect immediately, and survive a restart.
#[tokio::test]
async fn topic_configs_change_incrementally() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    let topic = orders.topic_id();
    let set = async |name: &'static str, value: &'static str| {
        let changed = node.alter_topic(topic, move |now| {
            let mut new = now.clone();
            new.insert(name.to_owned(), value.to_owned());
            Ok::<_, MetadataError>(new)
        });
        changed.await.unwrap()
    };
    let (first, second) = tokio::join!(set("internal.segment.bytes", "1024"), set("retention.bytes", "2048"));
    let both = configs(&[("internal.segment.bytes", "1024"), ("retention.bytes", "2048")]);
    assert!(
        first.configs == both || second.configs == both,
        "one change overwrote the other: {first:?} {second:?}"
    );
    assert_eq!(node.metadata().topics["orders"].configs, both);
    for _ in 0..40 {
        orders.append_committed(batch(&["v".repeat(300).as_str()])).await.unwrap();
    }
    assert!(orders.log().segments().len() > 5, "the partition has the new size of segments");
    node.retention(clock.now(), i64::MAX).await;
    let start = orders.offsets().unwrap().log_start;
    assert!(start > 0 && start < 40, "{start}");
    let rejected =
        node.alter_topic(topic, |_| Err::<Configs, _>(MetadataError::Limit("no".to_owned()))).await;
    assert!(matches!(rejected, Err(MetadataError::Limit(_))));
    let before = node.metadata().next_offset;
    node.alter_topic(topic, |now| Ok::<_, MetadataError>(now.clone())).await.unwrap();
    assert_eq!(node.metadata().next_offset, before, "a no-op change writes no record");
    node.abandon();
    drop((orders, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(node.metadata().topics["orders"].configs, both);
    assert_eq!(reopened(&node, "orders").offsets().unwrap().high_watermark, 40);
    node.shutdown().await;
}

/// Dynamic broker configs are the defaults for topics without overrides, including after a restart.
#[tokio::test]
async fn settings_of_brokers_reach_partitions_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = partition(&node, "orders").await;
    orders.append_committed(one_record_batch()).await.unwrap();
    let set = |value: &'static str| {
        move |_: &Configs| Ok::<_, MetadataError>(configs(&[("log.retention.ms", value)]))
    };
    node.alter_broker(None, set("60000")).await.unwrap();
    node.alter_broker(Some(NodeId(1)), set("30000")).await.unwrap();
    clock.advance(31_000);
    node.retention(clock.now(), i64::MAX).await;
    assert_eq!(orders.offsets().unwrap().log_start, 1);
    orders.append_committed(one_record_batch()).await.unwrap();
    node.shutdown().await;
    drop((orders, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(node.metadata().broker_configs(Some(NodeId(1))), &configs(&[("log.retention.ms", "30000")]));
    let orders = reopened(&node, "orders");
    clock.advance(31_000);
    node.retention(clock.now(), i64::MAX).await;
    assert_eq!(orders.offsets().unwrap().log_start, 2);
    node.shutdown().await;
}

/// Adding partitions preserves the existing partitions' records, even if other topics were created in between. On
/// success the new partitions are online.
#[tokio::test]
async fn partitions_are_added_and_the_others_keep_their_records() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let orders = create(&node, "orders", 2).await;
    let other = create(&node, "other", 2).await;
    let write = async |node: &Arc<Node>, topic: &TopicInfo, index: i32, value: &str| {
        node.partition(topic.id, index).unwrap().append_committed(batch(&[value])).await.unwrap();
    };
    for (topic, index, value) in
        [(&orders, 0, "a0"), (&orders, 1, "a1"), (&other, 0, "b0"), (&other, 1, "b1")]
    {
        write(&node, topic, index, value).await;
    }
    let raced = node.add_partitions(orders.id, 5, vec![vec![NodeId(1)]; 2], false).await;
    assert!(matches!(raced, Err(MetadataError::PartitionCount { current: 2, wanted: 5 })), "{raced:?}");
    let grown = node.add_partitions(orders.id, 4, vec![vec![NodeId(1)]; 2], false).await.unwrap();
    assert_eq!(grown.partitions.len(), 4);
    for (index, value) in [(2, "a2"), (3, "a3")] {
        write(&node, &orders, index, value).await;
    }
    node.abandon();
    drop(node);
    for _ in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        assert_eq!(node.partition_count(), 6);
        for (topic, index, value) in [
            (&orders, 0, "a0"),
            (&orders, 1, "a1"),
            (&orders, 2, "a2"),
            (&orders, 3, "a3"),
            (&other, 0, "b0"),
            (&other, 1, "b1"),
        ] {
            let partition = node.partition(topic.id, index).unwrap();
            assert_eq!(values(&partition, 0), [(0, value.to_owned())], "{partition:?}");
        }
        node.shutdown().await;
    }
}

/// If new partitions cannot be opened, the change is rolled back.
#[tokio::test]
async fn partitions_that_cannot_be_opened_are_not_added() {
    let dir = tempfile::tempdir().unwrap();
    let disk = TestDisk::default();
    let node = Node::start(options_on(Arc::new(disk.clone()), dir.path(), &Clock::new())).await.unwrap();
    let orders = partition(&node, "orders").await;
    disk.fail_dirs(true);
    let rejected = node.add_partitions(orders.topic_id(), 3, vec![vec![NodeId(1)]; 2], false).await;
    assert!(
        matches!(rejected, Err(MetadataError::Replication(ReplicationError::Storage(_)))),
        "{rejected:?}"
    );
    assert_eq!((node.metadata().topics["orders"].partitions.len(), node.partition_count()), (1, 1));
    orders.append_committed(one_record_batch()).await.unwrap();
    disk.fail_dirs(false);
    node.add_partitions(orders.topic_id(), 3, vec![vec![NodeId(1)]; 2], false).await.unwrap();
    assert_eq!(node.partition_count(), 3);
    node.shutdown().await;
}

/// Blocked removal of a deleted topic's files does not delay topic creation, topic deletion or producer ID allocation.
#[tokio::test]
async fn deletion_does_not_block_other_changes() {
    let dir = tempfile::tempdir().unwrap();
    let disk = TestDisk::default();
    let node = Node::start(options_on(Arc::new(disk.clone()), dir.path(), &Clock::new())).await.unwrap();
    let topics = [create(&node, "a", 3).await, create(&node, "b", 3).await, create(&node, "c", 1).await];
    let soon = async |what: &str, done: &mut (dyn Future<Output = ()> + Unpin + Send)| {
        tokio::time::timeout(Duration::from_secs(20), done).await.unwrap_or_else(|_| panic!("{what} waits"));
    };
    // Simulate slow file removal.
    disk.hold_removals(true);
    for topic in &topics[..2] {
        soon("a deletion", &mut Box::pin(async { node.delete_topic(topic.id).await.unwrap() })).await;
    }
    // Block the file worker, so that the deleted topic's directory cannot be renamed yet.
    let (release, released) = mpsc::channel::<()>();
    node.context.flusher.files().add(Job::Run(Box::new(move |_| _ = released.recv())));
    let deleting = tasks::spawn({
        let (node, topic) = (Arc::clone(&node), topics[2].id);
        async move { node.delete_topic(topic).await }
    });
    until("c is deleted", || !node.metadata().topics.contains_key("c")).await;
    soon("a creation", &mut Box::pin(async { _ = create(&node, "d", 3).await })).await;
    soon("a producer id", &mut Box::pin(async { _ = node.next_producer_id().await.unwrap() })).await;
    assert!(!deleting.is_finished(), "the name is not free yet");
    // a new topic of the same name has to wait
    let again = tasks::spawn({
        let node = Arc::clone(&node);
        async move { partition(&node, "c").await }
    });
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert!(!again.is_finished());
    release.send(()).unwrap();
    deleting.await.unwrap().unwrap();
    assert_eq!(again.await.unwrap().append_committed(batch(&["new"])).await.unwrap().base_offset, 0);
    disk.hold_removals(false);
    let left = || {
        let entries = std::fs::read_dir(dir.path()).unwrap();
        entries
            .filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().ends_with("-delete"))
            .count()
    };
    until("all files are deleted", || left() == 0).await;
    node.shutdown().await;
}

/// One request deletes several topics, even if some of those listed do not exist.
#[tokio::test]
async fn topics_are_deleted_together() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(options(dir.path(), &Clock::new())).await.unwrap();
    let (a, b) = (create(&node, "a", 2).await, create(&node, "b", 1).await);
    create(&node, "c", 1).await;
    let before = node.metadata().next_offset;
    let deleted = node.delete_topics(vec![a.id, Uuid::from_u128(5), b.id]).await;
    assert!(matches!(deleted[..], [Ok(()), Err(MetadataError::UnknownTopic), Ok(())]), "{deleted:?}");
    assert_eq!(node.metadata().next_offset, before + 2);
    assert_eq!((node.metadata().topics.len(), node.partition_count()), (1, 1));
    assert!(!dir.path().join("a-0").exists() && !dir.path().join("b-0").exists());
    node.shutdown().await;
}

/// A partition that was never in the metadata is not served, but its files are kept.
#[tokio::test]
async fn files_of_a_partition_that_the_metadata_does_not_know_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    partition(&node, "orders").await.append_committed(batch(&["a"])).await.unwrap();
    // Create a partition from an image that is never committed.
    let mut image = (*node.metadata()).clone();
    image.apply(MetadataRecord::Topic(TopicInfo {
        name: "later".into(),
        id: Uuid::from_u128(9),
        partitions: vec![vec![NodeId(1)]],
        replicas: vec![vec![ReplicaId(image.next_replica() + 5)]],
        configs: Configs::new(),
        moves: Default::default(),
        undeleted: None,
    }));
    node.context.replicas.reconcile(&Arc::new(image), Confirmed).await.serve().await.unwrap();
    let later = node.partition(Uuid::from_u128(9), 0).unwrap();
    later.append_committed(batch(&["b"])).await.unwrap();
    node.shutdown().await;
    drop((later, node));
    let path = dir.path().join("later-0");
    assert!(path.exists());
    for _ in 0..2 {
        let node = Node::start(options(dir.path(), &clock)).await.unwrap();
        until("it has another name", || !path.exists()).await;
        assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "a".to_owned())]);
        assert_eq!(node.partition_count(), 1);
        node.shutdown().await;
        let kept: Vec<_> = std::fs::read_dir(dir.path().join("unclaimed")).unwrap().collect();
        assert_eq!(kept.len(), 1, "{kept:?}");
    }
    // A new topic must not adopt existing files in a directory with the same name.
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    std::fs::create_dir(&path).unwrap();
    std::fs::write(path.join("00000000000000000000.log"), "somebody's").unwrap();
    assert!(values(&partition(&node, "later").await, 0).is_empty());
    node.shutdown().await;
    let kept = std::fs::read_dir(dir.path().join("unclaimed")).unwrap().map(|entry| entry.unwrap().path());
    let bytes: Vec<_> =
        kept.filter_map(|kept| std::fs::read(kept.join("00000000000000000000.log")).ok()).collect();
    assert!(bytes.contains(&b"somebody's".to_vec()), "{bytes:?}");
}

/// If the node stops after committing a deletion but before removing the partitions, the next start finishes the
/// deletion. A new topic of the same name keeps its records.
#[tokio::test]
async fn a_deletion_that_a_kill_interrupts_is_finished_at_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let faults = Faults::new(Arc::new(|_| ()));
    let node = Node::start_with(options(dir.path(), &clock), faults, Arc::new(NoPeers)).await.unwrap();
    let orders = partition(&node, "orders").await;
    orders.append_committed(batch(&["old"])).await.unwrap();
    let change_lock = node.controller.change_lock().await.unwrap();
    let deleted = MetadataRecord::TopicDeleted { id: orders.topic_id() };
    node.context.store.commit(&change_lock, &[deleted]).await.unwrap();
    drop(change_lock);
    node.abandon();
    drop((orders, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(node.partition_count(), 0);
    let orders = partition(&node, "orders").await;
    orders.append_committed(batch(&["new"])).await.unwrap();
    node.abandon();
    drop((orders, node));
    let node = Node::start(options(dir.path(), &clock)).await.unwrap();
    assert_eq!(values(&reopened(&node, "orders"), 0), [(0, "new".to_owned())]);
    node.shutdown().await;
}

#[derive(Clone, Debug)]
enum Step {
    Create(usize, usize),
    Delete(usize),
    Grow(usize, usize),
    Alter(usize, u32),
    Restart { killed: bool },
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let name = || 0..3_usize;
    let step = prop_oneof![
        3 => (name(), 1..4_usize).prop_map(|(name, partitions)| Step::Create(name, partitions)),
        2 => name().prop_map(Step::Delete),
        2 => (name(), 1..3_usize).prop_map(|(name, added)| Step::Grow(name, added)),
        1 => (name(), 1..9_u32).prop_map(|(name, hours)| Step::Alter(name, hours)),
        2 => sample::select(vec![false, true]).prop_map(|killed| Step::Restart { killed }),
    ];
    proptest::collection::vec(step, 1..14)
}

/// Each partition holds one record with its topic ID and partition index.
fn expected(topic: &TopicInfo, index: usize) -> Vec<(i64, String)> {
    vec![(0, format!("{}-{index}", topic.id))]
}

async fn check_steps(steps: Vec<Step>) {
    let dir = tempfile::tempdir().unwrap();
    let clock = Clock::new();
    let mut node = Node::start(options(dir.path(), &clock)).await.unwrap();
    let mut model: BTreeMap<String, Arc<TopicInfo>> = BTreeMap::new();
    for step in steps.into_iter().chain([Step::Restart { killed: false }]) {
        let name = |name: usize| ["a", "b.c", "d"][name].to_owned();
        let fill = async |node: &Arc<Node>, topic: &TopicInfo, from: usize| {
            for index in from..topic.partitions.len() {
                let partition = node.partition(topic.id, index as i32).unwrap();
                partition.append_committed(batch(&[&expected(topic, index)[0].1])).await.unwrap();
            }
        };
        match step {
            Step::Create(at, partitions) => {
                let created =
                    node.create_topics(vec![new_topic(&name(at), partitions)], false).await.remove(0);
                assert_eq!(created.is_err(), model.contains_key(&name(at)), "{created:?}");
                if let Ok(topic) = created {
                    fill(&node, &topic, 0).await;
                    model.insert(name(at), topic);
                }
            }
            Step::Delete(at) => {
                let Some(topic) = model.remove(&name(at)) else { continue };
                node.delete_topic(topic.id).await.unwrap();
            }
            Step::Grow(at, added) => {
                let Some(topic) = model.get_mut(&name(at)) else { continue };
                let before = topic.partitions.len();
                *topic = node
                    .add_partitions(topic.id, before + added, vec![vec![NodeId(1)]; added], false)
                    .await
                    .unwrap();
                fill(&node, topic, before).await;
            }
            Step::Alter(at, hours) => {
                let Some(topic) = model.get_mut(&name(at)) else { continue };
                let retention = (hours * 3_600_000).to_string();
                let change =
                    move |_: &Configs| Ok::<_, MetadataError>(configs(&[("retention.ms", &retention)]));
                *topic = node.alter_topic(topic.id, change).await.unwrap();
            }
            Step::Restart { killed } => {
                let before = node.metadata();
                if killed {
                    node.abandon();
                } else {
                    node.shutdown().await;
                }
                drop(node);
                node = Node::start(options(dir.path(), &clock)).await.unwrap();
                assert_eq!(node.metadata(), before);
            }
        }
        let topics: BTreeMap<_, _> = node
            .metadata()
            .topics
            .iter()
            .map(|(name, topic)| (name.to_string(), Arc::clone(topic)))
            .collect();
        assert_eq!(topics, model);
        let hosted: BTreeSet<_> =
            node.partitions().into_iter().map(|(topic, index, _)| (topic.name.to_string(), index)).collect();
        let placed = model.values().flat_map(|topic| {
            (0..topic.partitions.len()).map(|index| (topic.name.to_string(), index as i32))
        });
        assert_eq!(hosted, placed.collect());
        for topic in model.values() {
            for index in 0..topic.partitions.len() {
                let partition = node.partition(topic.id, index as i32).unwrap();
                assert_eq!(values(&partition, 0), expected(topic, index), "{partition:?}");
            }
        }
    }
    node.shutdown().await;
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    /// After any sequence of creating, growing, altering and deleting topics, restarts and kills, the node hosts
    /// exactly the partitions in its metadata, each with the right records.
    #[test]
    fn random_changes_survive_restarts(steps in steps()) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(check_steps(steps));
    }
}
