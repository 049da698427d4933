//! What a change of the leader or the controller costs, in bytes and in simulated time.

use std::{collections::BTreeSet, time::Duration};

use tokio::time::{Instant, timeout};

use super::{Cluster, CrashKind, on_virtual_time, sleep_ms};
use crate::{metadata::PRODUCER_ID_BLOCK, tests::batch};

const BATCH_BYTES: usize = 60_000;

impl Cluster {
    async fn append_large_batches(&self, count: usize) {
        let leader = self.wait_for_leader(0).await;
        for _ in 0..count {
            leader.append_committed(batch(&[&"x".repeat(BATCH_BYTES)])).await.unwrap();
        }
        sleep_ms(1000).await;
    }

    /// Returns once the old leader has stepped down.
    async fn transfer_first_topic(&self, from: usize, to: usize) {
        let replica = |at: usize| self.node(at).partition(self.topics[0].id, 0).unwrap();
        let successor = (self.members[to].id, replica(to).replica());
        self.node(from).elections.transfer_leadership(replica(from), successor).await;
    }
}

#[test]
fn an_election_sends_no_batch_that_the_follower_has() {
    on_virtual_time(async {
        let (mut cluster, [leader, ..]) = Cluster::led_by_controller(120).await;
        cluster.network.corrupt_no_frames();
        cluster.append_large_batches(40).await;

        let before = cluster.network.carried_bytes();
        cluster.crash_node(leader, CrashKind::Killed).await;
        cluster.wait_for_leader(0).await.append_committed(batch(&["next"])).await.unwrap();

        let carried = cluster.network.carried_bytes() - before;
        assert!(carried < BATCH_BYTES, "{carried} bytes");
        cluster.end().await;
    });
}

#[test]
fn a_new_leader_sends_a_lagging_follower_only_what_it_lacks() {
    const MISSING: usize = 3;
    on_virtual_time(async {
        let (mut cluster, [leader, next, lagging]) = Cluster::led_by_controller(121).await;
        cluster.network.corrupt_no_frames();
        cluster.append_large_batches(40).await;
        cluster.crash_node(lagging, CrashKind::Killed).await;
        cluster.append_large_batches(MISSING).await;

        let before = cluster.network.carried_bytes();
        cluster.transfer_first_topic(leader, next).await;
        cluster.heal().await;
        cluster.agree().await;

        let carried = cluster.network.carried_bytes() - before;
        // The node's start and the heartbeats add some bytes.
        assert!((MISSING..MISSING + 2).contains(&(carried / BATCH_BYTES)), "{carried} bytes");
        cluster.end().await;
    });
}

/// The leader stays awake because one follower is down. The other follower hibernates.
#[test]
fn a_transfer_to_a_hibernating_follower_does_not_time_out() {
    on_virtual_time(async {
        let (mut cluster, [leader, next, down]) = Cluster::led_by_controller(122).await;
        cluster.network.corrupt_no_frames();
        cluster.crash_node(down, CrashKind::Killed).await;
        cluster.append_large_batches(1).await;
        sleep_ms(5000).await;
        let is_hibernating =
            |at| cluster.node(at).partition(cluster.topics[0].id, 0).unwrap().is_hibernating();
        assert!(is_hibernating(next) && !is_hibernating(leader));

        let begun = Instant::now();
        cluster.transfer_first_topic(leader, next).await;
        assert!(begun.elapsed() < Duration::from_millis(500), "{:?}", begun.elapsed());
        assert_eq!(cluster.node_of(&*cluster.wait_for_leader(0).await), next);
        cluster.end().await;
    });
}

/// openraft's timers alone take at least 2.2 s.
#[test]
fn node_heartbeats_start_the_election_of_a_controller() {
    for (seed, is_killed, limit_ms) in [(123, true, 1000), (124, false, 1600)] {
        on_virtual_time(async {
            let (mut cluster, [old, second, third]) = Cluster::led_by_controller(seed).await;
            cluster.network.corrupt_no_frames();
            let others = [cluster.node(second), cluster.node(third)];

            let fault = async {
                if is_killed {
                    cluster.crash_node(old, CrashKind::Killed).await;
                } else {
                    for other in [second, third] {
                        cluster.network.sever(cluster.members[old].id, cluster.members[other].id);
                    }
                }
            };
            let elected = timeout(Duration::from_millis(limit_ms), async move {
                while !others.iter().any(|node| node.is_metadata_leader()) {
                    sleep_ms(10).await;
                }
            });
            let ((), elected) = tokio::join!(fault, elected);
            assert!(elected.is_ok(), "seed {seed}: no controller after {limit_ms} ms");
            cluster.end().await;
        });
    }
}

#[test]
fn a_node_has_producer_ids_in_reserve() {
    on_virtual_time(async {
        let (mut cluster, [controller, survivor, third]) = Cluster::led_by_controller(125).await;
        let node = cluster.node(survivor);
        let mut ids = BTreeSet::new();
        for _ in 1..PRODUCER_ID_BLOCK {
            assert!(ids.insert(node.next_producer_id().await.unwrap()));
        }
        sleep_ms(3000).await;

        for at in [controller, third] {
            cluster.crash_node(at, CrashKind::Killed).await;
        }
        for _ in 0..PRODUCER_ID_BLOCK {
            assert!(ids.insert(node.next_producer_id().await.unwrap()));
        }
        drop(node);
        cluster.end().await;
    });
}
