//! Power cuts with write caching that the random histories are too short or too busy for.

use log_store::{
    data_directory::PEER_PROGRESS_FILE,
    disk::{Access, Disk},
};

use super::{
    super::{Cluster, CrashKind, on_virtual_time, sleep_ms},
    CACHED, SYNCED, transact, write,
};
use crate::{
    UNCLEAN_EPOCH_STEP,
    partition::Health,
    storage::flusher::Mutation,
    tests::planted::{self, Bug},
};

impl Cluster {
    /// A cluster whose first topic caches for a minute.
    async fn with_caching(seed: u64, nodes: i32) -> Self {
        let cluster = Self::found(seed, nodes, Mutation::None).await;
        while !cluster.set_caching(CACHED, Some(60_000)).await {}
        cluster.agree_on_metadata().await;
        cluster
    }

    /// Writes records that stay in the cache, and returns the leader's position in `members`.
    async fn write_cached(&self) -> usize {
        let leader = self.wait_for_leader(CACHED).await;
        for number in 0..5 {
            write(&leader, &format!("cached {number}")).await.unwrap();
        }
        sleep_ms(100).await;

        let offsets = leader.offsets().unwrap();
        assert!(offsets.durable_end < offsets.high_watermark, "{offsets:?}");
        self.node_of(&leader)
    }

    async fn cut_power_of(&mut self, nodes: &[usize]) {
        self.crash_together(nodes, CrashKind::Killed).await;
        for at in nodes {
            self.members[*at].cut_power(0);
        }
    }
}

/// The absent node may have the only copy of a committed record, and one power cut must lose nothing.
#[test]
fn a_replica_with_a_lost_tail_waits_for_an_absent_one_or_for_an_operator() {
    on_virtual_time(async {
        let mut cluster = Cluster::with_caching(1, 3).await;
        let topic = cluster.topics[CACHED].id;
        let leader = cluster.write_cached().await;
        let follower = (leader + 1) % 3;

        cluster.cut_power_of(&[follower]).await;
        cluster.crash_node(leader, CrashKind::Killed).await;
        cluster.start_nodes(vec![follower]).await;
        sleep_ms(180_000).await;
        assert!(cluster.network.leader(topic).is_none());
        cluster.wait_for_leader(SYNCED).await;

        let elected = cluster.elected().await.elect_unclean(vec![(topic, 0)], false).await.remove(0).unwrap();
        assert_eq!(elected.end_offset, 5);
        cluster.wait_for_leader(CACHED).await;
        cluster.end().await;
    });
}

#[test]
fn a_majority_with_lost_tails_continues_without_a_node_that_stays_away() {
    on_virtual_time(async {
        let mut cluster = Cluster::with_caching(2, 3).await;
        let topic = cluster.topics[CACHED].id;
        cluster.write_cached().await;

        cluster.cut_power_of(&[0, 1, 2]).await;
        cluster.start_nodes(vec![0, 1]).await;
        sleep_ms(115_000).await;
        assert!(cluster.network.leader(topic).is_none());
        sleep_ms(10_000).await;

        let offsets = cluster.wait_for_leader(CACHED).await.offsets().unwrap();
        assert!(offsets.high_watermark < 5 && offsets.epoch.term() > UNCLEAN_EPOCH_STEP, "{offsets:?}");
        assert!(cluster.reported_losses() > 0);

        cluster.heal().await;
        cluster.agree().await;
        cluster.end().await;
    });
}

/// The leader of an idle partition believes that the follower has everything.
#[test]
fn an_idle_leader_sends_a_lost_tail_again() {
    on_virtual_time(async {
        let mut cluster = Cluster::with_caching(4, 3).await;
        let follower = (cluster.write_cached().await + 1) % 3;

        cluster.cut_power_of(&[follower]).await;
        sleep_ms(30_000).await;
        cluster.heal().await;
        cluster.agree().await;
        sleep_ms(1000).await;

        assert!(!cluster.has_lost_tails());
        assert_eq!(cluster.reported_losses(), 0);
        cluster.end().await;
    });
}

#[test]
fn an_idle_partition_has_nothing_to_lose() {
    on_virtual_time(async {
        let mut cluster = Cluster::with_caching(5, 3).await;
        cluster.write_cached().await;
        sleep_ms(25_000).await;

        cluster.cut_power_of(&[0, 1, 2]).await;
        cluster.heal().await;

        let offsets = cluster.wait_for_leader(CACHED).await.offsets().unwrap();
        assert_eq!((offsets.high_watermark, cluster.reported_losses()), (5, 0));
        assert!(offsets.epoch.term() < UNCLEAN_EPOCH_STEP);
        cluster.end().await;
    });
}

/// Returns how many replicas take their leader for one that has lost committed entries, and go offline.
async fn offline_after_a_loss_of_saved_commits() -> usize {
    let mut cluster = Cluster::with_caching(7, 3).await;
    let leader = cluster.wait_for_leader(CACHED).await;
    // The commits are saved once a second, and a pause would end the caching.
    for _ in 0..25 {
        write(&leader, "cached").await.unwrap();
        sleep_ms(100).await;
    }
    drop(leader);

    // The kernel has written back the file with the last commits, but not the segments.
    for member in &cluster.members {
        let data = member.dir.path();
        member.disk.open(&data.join(PEER_PROGRESS_FILE), Access::Existing).unwrap().sync().unwrap();
        member.disk.sync_dir(data).unwrap();
    }
    cluster.cut_power_of(&[0, 1, 2]).await;
    cluster.heal().await;
    sleep_ms(3000).await;

    let replicas = cluster.network.replicas(cluster.topics[CACHED].id);
    let offline = replicas.into_iter().filter(|replica| replica.health() != Health::Healthy).count();
    cluster.end().await;
    offline
}

#[test]
fn a_lost_commit_is_not_taken_for_a_divergence() {
    assert_eq!(on_virtual_time(offline_after_a_loss_of_saved_commits()), 0);

    planted::plant(Some(Bug::CachedCommitSaved));
    let offline = on_virtual_time(offline_after_a_loss_of_saved_commits());
    planted::plant(None);
    assert!(offline > 0, "the planted bug is not found");
}

/// Returns the high watermark after five cached records, a transaction of one, and a power cut of all nodes.
async fn end_after_a_transaction_and_a_power_cut() -> i64 {
    let mut cluster = Cluster::with_caching(8, 3).await;
    cluster.write_cached().await;
    transact(&cluster.wait_for_leader(CACHED).await, 1, "committed").await.unwrap();

    cluster.cut_power_of(&[0, 1, 2]).await;
    cluster.heal().await;
    let end = cluster.wait_for_leader(CACHED).await.offsets().unwrap().high_watermark;
    cluster.end().await;
    end
}

#[test]
fn a_committed_transaction_survives_a_power_cut_of_all_nodes() {
    // The marker takes an offset too.
    assert_eq!(on_virtual_time(end_after_a_transaction_and_a_power_cut()), 7);

    planted::plant(Some(Bug::TransactionsCached));
    let end = on_virtual_time(end_after_a_transaction_and_a_power_cut());
    planted::plant(None);
    assert!(end < 7, "the planted bug is not found");
}
