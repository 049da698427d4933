//! A node receives the metadata as a snapshot and a rewrite of several batches, because it was cut off while the
//! controller compacted the metadata log.

use std::sync::Arc;

use super::{Cluster, CrashKind, Mutation, contents, on_virtual_time, sleep_ms};
use crate::{
    metadata::{Configs, MetadataRecord, REWRITE_BATCH, REWRITE_RECORDS},
    recover::{Recovery, recover},
    tests::{
        Clock, batch, options_on,
        planted::{self, Bug},
    },
};

/// The number of padding records. They fill several batches, and several requests to a follower.
const PADDING: usize = 1500;

/// Returns a cluster, and the index of a node that has installed a snapshot and applied only a part of the rewrite.
/// `padding` makes a record from a key and a value.
async fn in_the_middle_of_a_rewrite(padding: fn(&str, String) -> MetadataRecord) -> (Cluster, usize) {
    let cluster = Cluster::found(1, 3, Mutation::None).await;
    cluster.wait_for_leader(0).await.append_committed(batch(&["kept"])).await.unwrap();
    cluster.agree().await;
    let controller = cluster.elected().await;
    let at = cluster.members.iter().position(|member| member.id != controller.context.node_id()).unwrap();
    for other in &cluster.members {
        cluster.network.cut(cluster.members[at].id, other.id, true);
        cluster.network.cut(other.id, cluster.members[at].id, true);
    }
    let store = &controller.context.store;
    let rounds = REWRITE_RECORDS.get() / REWRITE_BATCH.get();
    for round in 0..rounds {
        // Only the last value of each key is large.
        let bytes = if round < rounds - PADDING / REWRITE_BATCH.get() { 1 } else { 2000 };
        let change = |number| padding(&format!("key-{}", number % PADDING), "x".repeat(bytes));
        let records: Vec<_> = (round * REWRITE_BATCH.get()..).take(REWRITE_BATCH.get()).map(change).collect();
        store.commit(&store.change_lock().await, &records).await.unwrap();
    }
    sleep_ms(15_000).await;
    let rewrite = controller.context.metadata.applied_offsets().unwrap().unwrap();
    assert!(rewrite.start > 0, "the metadata log was to be compacted");
    cluster.network.heal_all();
    cluster.network.limit_bandwidth(2_000_000);
    let replica = Arc::clone(&cluster.node(at).context.metadata);
    for _ in 0..60_000 {
        if let Some(applied) = replica.applied_offsets().unwrap().filter(|it| it.end > rewrite.start) {
            assert!(applied.end < rewrite.start + PADDING as i64, "the rewrite was to arrive in parts");
            return (cluster, at);
        }
        sleep_ms(1).await;
    }
    panic!("the node does not receive the rewrite");
}

/// A rewrite has group configs before the topics.
fn before_the_topics(group: &str, value: String) -> MetadataRecord {
    MetadataRecord::GroupConfigs {
        group: group.into(),
        configs: Configs::from([("padding".to_owned(), value)]),
    }
}

#[test]
fn even_a_partial_image_removes_no_replica() {
    planted::plant(Some(Bug::PartialImage));
    on_virtual_time(async {
        let (cluster, at) = in_the_middle_of_a_rewrite(before_the_topics).await;
        sleep_ms(1).await;
        assert!(cluster.node(at).metadata().topics.is_empty(), "the planted bug has no effect");
        let replica = cluster.node(at).partition(cluster.topics[0].id, 0).expect("the replica was removed");
        cluster.agree_on_metadata().await;
        assert!(replica.is_online());
        drop(replica);
        cluster.end().await;
    });
}

#[test]
fn a_node_that_missed_a_rewrite_keeps_its_topics_and_replicas() {
    on_virtual_time(async {
        let (cluster, at) = in_the_middle_of_a_rewrite(before_the_topics).await;
        let node = cluster.node(at);
        let topic = cluster.topics[0].id;
        let replica = node.partition(topic, 0).expect("the replica was removed");
        for _ in 0..60_000 {
            let image = node.metadata();
            assert!(image.topics_by_id.contains_key(&topic), "a partial image is visible");
            if image.group_configs.len() == PADDING {
                break;
            }
            sleep_ms(1).await;
        }
        cluster.agree_on_metadata().await;
        assert!(Arc::ptr_eq(&replica, &node.partition(topic, 0).unwrap()), "the replica was replaced");
        assert_eq!(contents(&replica), [(0, "kept".to_owned())]);
        drop((node, replica));
        cluster.end().await;
    });
}

/// The recovered cluster would lack the rest of the rewrite.
#[test]
fn a_part_of_a_rewrite_cannot_recover_a_cluster() {
    let (cluster, at) = on_virtual_time(async {
        // A rewrite ends with the definitions, so the node finds its own registration in the part that it has.
        let padding = |key: &str, value: String| MetadataRecord::Definition {
            key: key.to_owned().into(),
            value: Some(value.into()),
        };
        let (mut cluster, at) = in_the_middle_of_a_rewrite(padding).await;
        // Let the flusher store that part.
        sleep_ms(20).await;
        cluster.crash_node(at, CrashKind::Killed).await;
        cluster.stop().await;
        (cluster, at)
    });
    let member = &cluster.members[at];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let result = runtime.block_on(async {
        let mut options = options_on(member.disk.clone(), member.dir.path(), &Clock::new());
        options.broker.id = member.id;
        options.cluster_id = None;
        recover(options, &Recovery::default()).await
    });
    let error = result.map(drop).unwrap_err().to_string();
    assert!(error.contains("its metadata is incomplete"), "{error}");
}
