//! Unclean elections, and nodes that come back without their data. `ALLUVIUM_SEEDS` selects seeds as in the parent module.

use std::time::Duration;

use super::{Cluster, CrashKind, Member, Mutation, contents, on_virtual_time, seeds, simulate_all, sleep_ms};
use crate::{
    Loss, NodeId, NotElected, ReplicationError, UncleanElection, cluster::elections::unclean::lead_alone,
    lock, tests::batch, tests::node_ids,
};

impl Cluster {
    /// Starts five metadata voters, creates the topics on `nodes`, and writes a few records.
    async fn of_five(seed: u64, nodes: &[i32]) -> Self {
        let mut cluster = Self::unstarted(seed, 5, Mutation::None);
        cluster.network.corrupt_no_frames();
        cluster.heal().await;
        cluster.create_topics(node_ids(nodes.to_vec())).await;
        cluster.longest_gap(usize::MAX, Duration::from_secs(2)).await;
        cluster
    }

    /// Requests an unclean election for the first topic, once one of the first three nodes is the controller.
    async fn elect_unclean(&self, preview: bool) -> Result<UncleanElection, NotElected> {
        loop {
            if let Some(controller) = (0..3).map(|at| self.node(at)).find(|it| it.is_active_controller()) {
                return controller.elect_unclean(vec![(self.topics[0].id, 0)], preview).await.remove(0);
            }
            sleep_ms(100).await;
        }
    }
}

/// Two of three replicas are partitioned from the cluster and continue on their own. The third wins an unclean
/// election. Then the network heals.
async fn old_majority_returns(seed: u64) -> String {
    let mut cluster = Cluster::of_five(seed, &[1, 4, 5]).await;
    let topic = cluster.topics[0].id;
    let healthy = cluster.elected().await.elect_unclean(vec![(topic, 0)], false).await;
    assert!(matches!(healthy[..], [Err(NotElected::NotNeeded)]), "seed {seed}");
    for node in node_ids(1..=3) {
        for other in node_ids([4, 5]) {
            cluster.network.sever(node, other);
        }
    }
    sleep_ms(1000).await;
    // If the controller was on the other side, the silence is no longer short once there is a new one.
    if (0..3).any(|at| cluster.node(at).is_active_controller()) {
        assert!(cluster.elect_unclean(false).await.is_err(), "seed {seed}: a short silence is no loss");
    }
    sleep_ms(4000 + cluster.chance.below(3000)).await;
    assert_eq!(cluster.node(1).leader(&cluster.topics[0], 0), None, "seed {seed}");
    let old = || [3, 4].map(|at| cluster.node(at).partition(topic, 0).unwrap()).into_iter();
    let old_leader = old().find(|it| it.is_leader()).unwrap();
    old_leader.append_committed(batch(&["on the other side"])).await.unwrap();
    let old_epoch = old_leader.offsets().unwrap().epoch;
    drop(old_leader);

    let preview = cluster.elect_unclean(true).await.unwrap();
    assert_eq!((preview.node, preview.loss), (NodeId(1), Loss::Possible), "seed {seed}");
    assert_eq!(cluster.node(0).metadata().topics_by_id[&topic].partitions, [node_ids([1, 4, 5])]);
    assert_eq!(cluster.elect_unclean(false).await.unwrap(), preview, "seed {seed}");
    assert!(matches!(cluster.elect_unclean(false).await, Err(NotElected::NotNeeded)), "seed {seed}");
    let winner = cluster.node(0).partition(topic, 0).unwrap();
    assert!(winner.offsets().unwrap().epoch > old_epoch, "seed {seed}");
    let offset = winner.append_committed(batch(&["after"])).await.unwrap().base_offset;
    lock(&cluster.acknowledged).push((topic, offset, "after".to_owned()));
    drop(winner);
    if seed % 2 == 1 {
        // Push the old majority's term above that of the uncleanly elected leader.
        for _ in 0..2 {
            lead_alone(&old().next().unwrap()).await.unwrap();
        }
    }
    if seed.is_multiple_of(3) {
        cluster.crash_node(0, CrashKind::PowerCut).await;
    }
    cluster.recover().await;
    cluster.settle().await;
    cluster.assert_nothing_lost().await;
    let leader = cluster.wait_for_leader(0).await;
    assert_eq!(contents(&leader).pop(), Some((offset, "after".to_owned())), "seed {seed}");
    drop(leader);
    sleep_ms(6000).await;
    for at in [3, 4] {
        assert_eq!(cluster.set_aside(at), ["orders-0"], "seed {seed}: the lost record is kept");
    }
    cluster.stop().await;
    format!("seed {seed}")
}

#[test]
fn an_unclean_election_outlasts_the_old_majority() {
    simulate_all(seeds(0..6), "an_unclean_election_outlasts_the_old_majority", old_majority_returns);
}

/// With this seed, the old leader reaches the winner after a power cut, before the winner's replica is open again.
#[test]
fn a_starting_winner_rejects_the_old_majority() {
    const SEED: u64 = 612_240_819;
    simulate_all(SEED..=SEED, "a_starting_winner_rejects_the_old_majority", old_majority_returns);
}

/// Two of a partition's three replicas lose their data. They must not outvote the replica that still has the records.
#[test]
fn empty_nodes_elect_nobody() {
    on_virtual_time(async {
        let mut cluster = Cluster::of_five(7, &[1, 4, 5]).await;
        sleep_ms(1000).await;
        for at in [3, 4] {
            cluster.crash_node(at, CrashKind::PowerCut).await;
            cluster.members[at] = Member::new(at as i32 + 1);
        }
        cluster.heal().await;
        sleep_ms(20_000).await;
        for at in 0..5 {
            assert_eq!(cluster.node(at).assess().offline.len(), 2, "node {}", at + 1);
            assert_eq!(cluster.write(at, cluster.topics[0].id).await, None);
        }
        let both = cluster.topics.iter().map(|topic| (topic.id, 0)).collect();
        let elections = cluster.elected().await.elect_unclean(both, false).await;
        assert!(elections.iter().all(|it| it.as_ref().is_ok_and(|it| it.node == NodeId(1))), "{elections:?}");
        cluster.recover().await;
        cluster.assert_nothing_lost().await;
        cluster.end().await;
    });
}

#[test]
fn a_fenced_directory_does_not_return() {
    on_virtual_time(async {
        let mut cluster = Cluster::found(8, 3, Mutation::None).await;
        cluster.longest_gap(usize::MAX, Duration::from_secs(1)).await;
        cluster.crash_node(2, CrashKind::Killed).await;
        let old = std::mem::replace(&mut cluster.members[2], Member::new(3));
        cluster.recover().await;
        cluster.assert_nothing_lost().await;
        cluster.crash_node(2, CrashKind::Killed).await;
        let new = std::mem::replace(&mut cluster.members[2], old);
        let rejected = cluster.try_boot(2).await;
        assert!(
            matches!(&rejected, Err(ReplicationError::Removed(reason)) if reason.contains("Keep it")),
            "{rejected:?}"
        );
        cluster.members[2] = new;
        cluster.recover().await;
        cluster.end().await;
    });
}
