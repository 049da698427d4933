//! What it takes to delete a replica, and what a node does if it gets back a replica that it has removed.

use std::sync::Arc;

use super::{Cluster, CrashKind, contents, on_virtual_time, sleep_ms};
use crate::{
    metadata::{MetadataImage, MetadataRecord, REWRITE_BATCH, REWRITE_RECORDS},
    replicas::Confirmation::{Confirmed, Unconfirmed},
    storage::flusher::Mutation,
    tests::batch,
};

/// Returns a cluster with one record in its first topic, and the index of a node that is not the controller.
async fn with_a_record() -> (Cluster, usize) {
    let cluster = Cluster::found(1, 3, Mutation::None).await;
    cluster.network.corrupt_no_frames();
    cluster.wait_for_leader(0).await.append_committed(batch(&["kept"])).await.unwrap();
    cluster.agree().await;
    let at = cluster.elected().await.context.node_id().0 as usize % 3;
    (cluster, at)
}

#[test]
fn one_wrong_image_neither_deletes_a_replica_nor_empties_it() {
    for (confirmation, restarts) in
        [(Confirmed, false), (Confirmed, true), (Unconfirmed, false), (Unconfirmed, true)]
    {
        on_virtual_time(async {
            let (mut cluster, at) = with_a_record().await;
            let topic = cluster.topics[0].clone();
            let node = cluster.node(at);
            // Each wrong image has one of the two reasons.
            let mut wrong = MetadataImage::clone(&node.metadata());
            wrong.topics.remove(&topic.name);
            wrong.topics_by_id.remove(&topic.id);
            if confirmation == Unconfirmed {
                wrong.apply(MetadataRecord::TopicDeleted { id: topic.id });
            }
            node.context.replicas.reconcile(&Arc::new(wrong), confirmation).await;
            node.context.replicas.wait_until_removed(&topic).await.unwrap();
            assert_eq!(cluster.set_aside(at).len(), 1, "the files are kept");

            node.context.replicas.reconcile(&node.metadata(), confirmation).await;
            drop(node);
            if restarts {
                cluster.crash_node(at, CrashKind::PowerCut).await;
                cluster.heal().await;
            }
            assert!(
                !cluster.node(at).partition(topic.id, 0).unwrap().is_online(),
                "an empty replica has the old ID"
            );
            cluster.recover().await;
            assert_eq!(contents(&cluster.node(at).partition(topic.id, 0).unwrap()), [(0, "kept".to_owned())]);
            cluster.end().await;
        });
    }
}

#[test]
fn a_node_that_missed_a_deletion_and_a_rewrite_deletes_the_replica() {
    on_virtual_time(async {
        let (mut cluster, at) = with_a_record().await;
        let topic = cluster.topics[0].clone();
        cluster.crash_node(at, CrashKind::Killed).await;
        let controller = cluster.elected().await;
        controller.delete_topic(topic.id).await.unwrap();
        let store = &controller.context.store;
        for _ in 0..REWRITE_RECORDS.get() / REWRITE_BATCH.get() {
            let records = vec![MetadataRecord::Replicas { next: 0 }; REWRITE_BATCH.get()];
            store.commit(&store.change_lock().await, &records).await.unwrap();
        }
        assert!(controller.metadata_offsets().unwrap().log_start > 0);
        drop(controller);
        sleep_ms(15_000).await;
        cluster.heal().await;
        cluster.node(at).context.replicas.wait_until_removed(&topic).await.unwrap();
        assert!(cluster.node(at).partition(topic.id, 0).is_none());
        assert_eq!(cluster.set_aside(at), [""; 0]);
        cluster.end().await;
    });
}
