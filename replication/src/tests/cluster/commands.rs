//! Commands of operators and applications that meet replication in progress.

use std::time::Duration;

use log_store::disk::Disk;
use tokio::time::{Instant, timeout};

use super::{Cluster, CrashKind, Member, on_virtual_time, sleep_ms};
use crate::{
    ReplicationError,
    cluster::placement::{Move, Pinning},
    lock,
    metadata::{Configs, MetadataError},
    storage::flusher::Mutation,
    tests::node_ids,
    tests::{batch, disk::Event, sequenced},
};

impl Cluster {
    async fn set_throttle(&self, rate: u64) {
        let settings = Configs::from([("leader.replication.throttled.rate".to_owned(), rate.to_string())]);
        self.elected().await.alter_broker(None, |_| Ok::<_, MetadataError>(settings)).await.unwrap();
    }

    /// Returns a cluster whose third node has a new disk, and copies 9 MB at 1 KiB/s.
    async fn with_a_slow_repair() -> Self {
        let mut cluster = Self::found(1, 3, Mutation::None).await;
        cluster.network.corrupt_no_frames();
        for _ in 0..150 {
            cluster.wait_for_leader(0).await.append_committed(batch(&[&"x".repeat(60_000)])).await.unwrap();
        }
        cluster.set_throttle(1024).await;
        cluster.crash_node(2, CrashKind::Killed).await;
        cluster.members[2] = Member::new(3);
        cluster.heal().await;
        sleep_ms(8000).await;
        assert!(cluster.is_moving().await);
        cluster
    }

    /// A partition with one record on nodes 1 to 3, and the empty node 4.
    async fn with_a_spare_node() -> Self {
        let mut cluster = Self::found(1, 3, Mutation::None).await;
        cluster.network.corrupt_no_frames();
        cluster.members.push(Member::new(4));
        cluster.heal().await;
        cluster.settle().await;
        cluster.wait_for_leader(0).await.append_committed(batch(&["a"])).await.unwrap();
        cluster
    }

    async fn is_moving(&self) -> bool {
        self.elected().await.metadata().topics_by_id[&self.topics[0].id].is_moving(0)
    }
}

#[test]
fn a_raised_throttle_applies_at_once() {
    on_virtual_time(async {
        let cluster = Cluster::with_a_slow_repair().await;
        cluster.set_throttle(1 << 30).await;
        sleep_ms(5000).await;
        assert!(!cluster.is_moving().await);
        cluster.end().await;
    });
}

/// Checks are 500 ms apart, so one of these moves begins long before the next.
#[test]
fn a_small_partition_moves_without_waiting_for_an_isr_check() {
    for delay_ms in [1000, 1170, 1340] {
        move_small_partition_after(delay_ms);
    }
}

/// The new leader makes its first ISR check during the move.
#[test]
fn a_partition_whose_leader_has_moved_away_is_in_sync_at_once() {
    for delay_ms in [1000, 1170, 1340] {
        on_virtual_time(async {
            let cluster = Cluster::with_a_spare_node().await;
            sleep_ms(delay_ms).await;

            let leader = cluster.wait_for_leader(0).await;
            let controller = cluster.elected().await;
            let topic = cluster.topics[0].id;
            let leaving = controller.metadata().topics_by_id[&topic].node_of(0, leader.replica());
            let mut to = node_ids([1, 2, 3, 4]);
            to.retain(|node| Some(*node) != leaving);
            let change = Move { topic, partition: 0, to: Some(to), pinning: Pinning::Pin };
            controller.reassign(vec![change]).await.remove(0).unwrap();

            while cluster.is_moving().await {
                sleep_ms(5).await;
            }
            assert_eq!(cluster.wait_for_leader(0).await.in_sync(), u32::MAX, "after {delay_ms} ms");
            drop((leader, controller));
            cluster.end().await;
        });
    }
}

fn move_small_partition_after(delay_ms: u64) {
    on_virtual_time(async {
        let cluster = Cluster::with_a_spare_node().await;
        sleep_ms(delay_ms).await;

        let to = Some(node_ids([1, 2, 3, 4]));
        let change = Move { topic: cluster.topics[0].id, partition: 0, to, pinning: Pinning::Pin };
        cluster.elected().await.reassign(vec![change]).await.remove(0).unwrap();
        assert!(cluster.is_moving().await);
        sleep_ms(450).await;
        assert!(!cluster.is_moving().await, "after a delay of {delay_ms} ms");
        cluster.end().await;
    });
}

#[test]
fn a_repair_cannot_be_cancelled_but_a_reassignment_beside_it_can() {
    on_virtual_time(async {
        let mut cluster = Cluster::with_a_slow_repair().await;
        cluster.members.push(Member::new(4));
        cluster.heal().await;
        let topic = cluster.topics[0].id;
        let reassign = async |to| {
            cluster
                .elected()
                .await
                .reassign(vec![Move { topic, partition: 0, to, pinning: Pinning::Pin }])
                .await
                .remove(0)
        };
        let error = reassign(None).await.unwrap_err().to_string();
        assert!(error.contains("node 3") && error.contains("cannot be cancelled"), "{error}");
        reassign(Some(node_ids([1, 2, 4]))).await.unwrap();
        reassign(None).await.unwrap();
        cluster.set_throttle(1 << 30).await;
        cluster.settle().await;
        assert_eq!(cluster.elected().await.metadata().topics_by_id[&topic].partitions, [node_ids([1, 2, 3])]);
        cluster.end().await;
    });
}

#[test]
fn a_reassignment_that_needs_a_corrupt_replica_has_it_repaired() {
    // The last of the nodes has the corrupt replica: one that stays, or a new one.
    for to in [node_ids([1, 3]), node_ids([1, 2, 4])] {
        on_virtual_time(async {
            let mut cluster = Cluster::found(1, 3, Mutation::None).await;
            cluster.network.corrupt_no_frames();
            cluster.wait_for_leader(0).await.append_committed(batch(&["a"])).await.unwrap();
            cluster.members.push(Member::new(4));
            cluster.heal().await;
            let topic = cluster.topics[0].id;
            let change = Move { topic, partition: 0, to: Some(to.clone()), pinning: Pinning::Pin };
            cluster.elected().await.reassign(vec![change]).await.remove(0).unwrap();
            let replica = || cluster.node(to[to.len() - 1].0 as usize - 1).partition(topic, 0);
            let deadline = Instant::now() + Duration::from_secs(60);
            while !replica().is_some_and(|it| it.has_raft_task() || !it.is_blank()) {
                assert!(Instant::now() < deadline, "the replica was not created");
                sleep_ms(1).await;
            }
            replica().unwrap().corrupt("a simulated fault");
            cluster.settle().await;
            assert_eq!(replica().unwrap().log().next_offset(), 1);
            cluster.end().await;
        });
    }
}

#[test]
fn only_followers_give_back_their_page_cache_and_keep_its_end() {
    on_virtual_time(async {
        let cluster = Cluster::found(1, 3, Mutation::None).await;
        cluster.network.corrupt_no_frames();
        let large = Configs::from([("segment.bytes".to_owned(), (50 << 20).to_string())]);
        let topic = cluster.topics[0].id;
        cluster.elected().await.alter_topic(topic, |_| Ok::<_, MetadataError>(large)).await.unwrap();
        sleep_ms(1000).await;
        let leader = cluster.wait_for_leader(0).await;
        for _ in 0..220 {
            leader.append_committed(batch(&[&"x".repeat(60_000)])).await.unwrap();
        }
        sleep_ms(1000).await;
        for (at, member) in cluster.members.iter().enumerate() {
            cluster.node(at).context.flusher.checkpoint_now();
            let mut events = lock(&member.limited).as_ref().unwrap().take_events();
            events.retain(|it| matches!(it, Event::Evicted(_)));
            assert_eq!(
                events,
                Vec::from_iter((at != cluster.node_of(&leader)).then_some(Event::Evicted(0..4 << 20)))
            );
        }
        cluster.end().await;
    });
}

/// Kafka Streams deletes the records of a repartition topic that it has processed, while new ones arrive.
#[test]
fn repeated_trims_do_not_grow_the_checkpoint() {
    on_virtual_time(async {
        let cluster = Cluster::found(1, 3, Mutation::None).await;
        cluster.network.corrupt_no_frames();
        let large = Configs::from([("segment.bytes".to_owned(), (50 << 20).to_string())]);
        cluster
            .elected()
            .await
            .alter_topic(cluster.topics[0].id, |_| Ok::<_, MetadataError>(large))
            .await
            .unwrap();
        for offset in 0..500 {
            let leader = cluster.wait_for_leader(0).await;
            leader.append_committed(batch(&["a"])).await.unwrap();
            leader.trim((offset - 3).max(0)).await.unwrap();
        }
        sleep_ms(1000).await;
        for (at, Member { disk, dir, .. }) in cluster.members.iter().enumerate() {
            cluster.node(at).context.flusher.checkpoint_now();
            let file = disk.open(&dir.path().join("checkpoint"), log_store::disk::Access::Read).unwrap();
            assert!(file.len().unwrap() < 4000, "{:?} bytes", file.len());
        }
        cluster.end().await;
    });
}

#[test]
fn batches_behind_a_rejected_one_get_a_retriable_error() {
    on_virtual_time(async {
        let cluster = Cluster::alone(1).await;
        let leader = cluster.wait_for_leader(0).await;
        // The sequence numbers wrap around.
        let numbered = |number: i32| sequenced(7, 0, (i32::MAX - 1).wrapping_add(number) & i32::MAX, &["a"]);
        let send = async |number| leader.append_committed(numbered(number)).await.map(|it| it.base_offset);
        assert!(matches!(send(0).await, Ok(0)));
        leader.note_rejection(&numbered(1).header());
        assert!(matches!(send(2).await, Err(ReplicationError::NotLeader)));
        assert!(matches!(send(1).await, Ok(1)));
        assert!(matches!(send(3).await, Err(ReplicationError::NotLeader)), "batch 2 is still outstanding");
        assert!(matches!([send(2).await, send(3).await], [Ok(2), Ok(3)]));
        assert!(matches!(send(5).await, Err(ReplicationError::OutOfOrderSequence { .. })), "a real gap");

        leader.note_rejection(&numbered(4).header());
        sleep_ms(31_000).await;
        assert!(matches!(send(5).await, Err(ReplicationError::OutOfOrderSequence { .. })), "no retry came");
        drop(leader);
        cluster.end().await;
    });
}

/// When a whole cluster is stopped, the controller can be the last node, with a change that no majority will commit.
#[test]
fn a_controller_without_a_quorum_stops_during_a_change() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(1, 3, Mutation::None).await;
        let controller = cluster.elected().await;
        for other in &cluster.members {
            cluster.network.cut(controller.context.node_id(), other.id, true);
        }
        let settings = Configs::from([("leader.replication.throttled.rate".to_owned(), "1".to_owned())]);
        let change = controller.alter_broker(None, |_| Ok::<_, MetadataError>(settings));
        let shutdown = async {
            sleep_ms(10).await;
            for at in 0..3 {
                if cluster.members[at].id != controller.context.node_id() {
                    cluster.crash_node(at, CrashKind::Killed).await;
                }
            }
            timeout(Duration::from_secs(10), controller.shutdown()).await.expect("the node does not stop");
        };
        assert!(tokio::join!(change, shutdown).0.is_err());
    });
}
