//! The first start of a cluster, with seed nodes that are late or have lost their disks.

use std::{collections::BTreeSet, time::Duration};

use futures_util::future::join_all;

use super::{Cluster, CrashKind, Member, Mutation, on_virtual_time, sleep_ms};
use crate::{
    NodeId, ReplicationError,
    metadata::MetadataImage,
    tests::planted::{self, Bug},
};

impl Cluster {
    /// Starts each node after a random delay, and returns the number of nodes that are then running.
    async fn start_at_random(&mut self, nodes: Vec<usize>) -> usize {
        let delayed = nodes.into_iter().map(|at| (at, self.chance.below(3) * self.chance.below(700)));
        let delayed = Vec::from_iter(delayed);
        self.start_after(&delayed).await
    }

    /// Starts each node after its delay in milliseconds, and allows it 30 seconds to come up.
    async fn start_after(&mut self, nodes: &[(usize, u64)]) -> usize {
        let starts = nodes.iter().map(async |(at, delay)| {
            sleep_ms(*delay).await;
            tokio::time::timeout(Duration::from_secs(30), self.try_boot(*at)).await
        });
        for ((at, _), started) in nodes.iter().zip(join_all(starts).await) {
            match started {
                Ok(Ok(node)) => self.members[*at].node = Some(node),
                Ok(Err(ReplicationError::Rejected(_))) | Err(_) => self.network.leave(NodeId(*at as i32 + 1)),
                Ok(Err(error)) => panic!("seed {}: {error}", self.seed),
            }
        }
        self.alive()
    }
}

/// Three seed nodes start in any order, and the first two may be wiped before the third starts. All serving nodes must
/// belong to one cluster; the others are rejected or wait. `ALLUVIUM_SEEDS=0..1000` runs more cases.
#[test]
fn seed_nodes_bootstrap_one_cluster() {
    for seed in super::seeds(0..20) {
        on_virtual_time(async {
            let mut cluster = Cluster::unstarted(seed, 3, Mutation::None);
            let late = cluster.chance.below(3) as usize;
            let first = (0..3).filter(|at| *at != late).collect();
            assert_eq!(cluster.start_at_random(first).await, 2, "seed {seed}");
            let mut wiped = 0;
            for at in (0..3).filter(|at| *at != late) {
                if cluster.chance.one_in(2) {
                    cluster.crash_node(at, CrashKind::PowerCut).await;
                    if cluster.chance.one_in(2) {
                        cluster.members[at] = Member::new(at as i32 + 1);
                        wiped += 1;
                    }
                }
            }
            let missing = (0..3).filter(|at| cluster.members[*at].node.is_none()).collect();
            let serving = cluster.start_at_random(missing).await;
            assert!(serving == 3 || wiped == 1, "seed {seed}: {serving} nodes serve");
            sleep_ms(5000).await;
            let nodes = cluster.members.iter().flat_map(|member| &member.node);
            let ids: BTreeSet<_> = nodes.map(|node| node.metadata().cluster_id.clone()).collect();
            assert!(ids.len() <= 1, "seed {seed}: clusters {ids:?}");
            cluster.end().await;
        });
    }
}

/// The controller of two seeds returns while the other one, which has lost its disk, bootstraps again with the third.
async fn return_during_a_second_bootstrap(seed: u64) {
    let mut cluster = Cluster::unstarted(seed, 3, Mutation::None);
    assert_eq!(cluster.start_after(&[(0, 0), (1, 0)]).await, 2, "seed {seed}");
    let first = cluster.elected().await.metadata();
    let kept = usize::from(cluster.elected().await.context.node_id() == NodeId(2));
    let wiped = 1 - kept;
    for at in [kept, wiped] {
        cluster.crash_node(at, CrashKind::PowerCut).await;
    }
    cluster.members[wiped] = Member::new(wiped as i32 + 1);
    cluster.start_after(&[(wiped, 0), (2, 0), (kept, seed % 40 * 10)]).await;
    sleep_ms(5000).await;
    let directories = |image: &MetadataImage| {
        BTreeSet::from_iter(image.brokers.keys().filter_map(|it| Some(image.peer(*it)?.directory)))
    };
    for (at, node) in cluster.members.iter().enumerate().filter_map(|(at, it)| Some((at, it.node.as_ref()?)))
    {
        let image = node.metadata();
        assert!(node.metadata_failure().is_none(), "seed {seed}: the metadata of node {at} has failed");
        assert!(at != kept || image.cluster_id == first.cluster_id, "seed {seed}: the first cluster is lost");
        let is_apart = directories(&image).is_disjoint(&directories(&first));
        assert!(image.cluster_id == first.cluster_id || is_apart, "seed {seed}: the metadata logs are mixed");
    }
    cluster.end().await;
}

#[test]
fn a_returning_member_does_not_mix_with_a_second_bootstrap() {
    for seed in super::seeds(0..40) {
        on_virtual_time(return_during_a_second_bootstrap(seed));
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_bootstrap_without_its_fence_is_found() {
    planted::plant(Some(Bug::NoBootstrapFence));
    let fails = |seed: &u64| {
        std::panic::catch_unwind(|| on_virtual_time(return_during_a_second_bootstrap(*seed))).is_err()
    };
    let found = super::seeds(0..400).find(fails);
    planted::plant(None);
    println!("found by seed {}", found.expect("no seed finds the bug"));
}
