//! Crashes of a single node while others join it.

use std::{sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{Cluster, CrashKind, Member, on_virtual_time, send, sleep_ms};
use crate::{NodeId, lock};

/// The learners have the entry that makes them voters, and the only voter has lost it. They campaign while it starts.
#[test]
fn an_only_voter_starts_although_its_learners_campaign() {
    for seed in 0..6 {
        on_virtual_time(crash_during_promotion(seed));
    }
}

async fn crash_during_promotion(seed: u64) {
    let mut cluster = Cluster::alone(seed).await;
    let topic = cluster.topics[0].id;
    lock(&cluster.slow_disks).insert(NodeId(1), Duration::from_millis(200));
    cluster.members.extend([Member::new(2), Member::new(3)]);
    cluster.heal().await;
    let promoted = async {
        loop {
            let nodes = cluster.members[1..].iter().flat_map(|it| &it.node);
            let mut replicas = nodes.filter_map(|node| match seed % 2 {
                0 => Some(Arc::clone(&node.context.metadata)),
                _ => node.context.partition(topic, 0),
            });
            if let Some(replica) = replicas.find(|it| it.voters().contains(&it.replica().0)) {
                break replica;
            }
            sleep_ms(5).await;
        }
    };
    let promoted = timeout(Duration::from_secs(120), promoted).await.expect("a new voter");
    cluster.crash_node(0, CrashKind::PowerCut).await;
    let campaigns = async {
        for _ in 0..3 {
            promoted.awake().await.unwrap().trigger().elect(false).await.unwrap();
            sleep_ms(10 + 30 * seed).await;
        }
    };
    let (started, ()) = tokio::join!(timeout(Duration::from_secs(60), cluster.heal()), campaigns);
    assert!(started.is_ok(), "seed {seed}: the node does not start");
    lock(&cluster.slow_disks).clear();
    assert_eq!(
        timeout(Duration::from_secs(60), send(&cluster.network, topic, 7, 0)).await,
        Ok(0),
        "seed {seed}"
    );
    cluster.agree_on_metadata().await;
    cluster.end().await;
}
