//! Simulations in which one node has a persistent fault, and the others have to keep serving. An operator reassigns
//! partitions and decommissions nodes meanwhile. `ALLUVIUM_SEEDS` selects seeds as in the parent module.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::{Cluster, CrashKind, Mutation, SeededRng, faults::Fault, produce, seeds, simulate_all, sleep_ms};
use crate::{
    NodeId,
    cluster::placement::{Move, Pinning},
    lock,
    metadata::{Configs, MetadataError},
    tasks,
    tests::node_ids,
};

const FAULTS_PER_HISTORY: usize = 2;

/// An administrative operation requested during a fault.
#[derive(Clone, Debug)]
enum Operation {
    Reassign(Move),
    Decommission(NodeId),
}

impl Cluster {
    fn random_operation(&mut self, fault: Fault, is_last: bool) -> Option<Operation> {
        let mut nodes: Vec<NodeId> = self.members.iter().map(|member| member.id).collect();
        shuffle(&mut nodes, &mut self.chance);
        if is_last && nodes.len() > 3 && self.chance.one_in(3) {
            return Some(Operation::Decommission(nodes[0]));
        }
        // A partition with two replicas tolerates no failure. So reassign to two replicas only during the last fault,
        // and only if that fault just kills a node.
        let has_two = is_last && fault == Fault::Killed && self.chance.one_in(2);
        nodes.truncate(if has_two { 2 } else { 3 });
        let topic = self.topics[self.chance.below(self.topics.len() as u64) as usize].id;
        self.chance.one_in(2).then_some(Operation::Reassign(Move {
            topic,
            partition: 0,
            to: Some(nodes),
            pinning: Pinning::Pin,
        }))
    }

    /// Sends the operation to the controller, if there is one. Failures are ignored.
    async fn operate(&self, operation: Operation) {
        tracing::info!(now = ?self.begun.elapsed(), ?operation, "operator");
        let Some(node) = self.controller() else { return };
        let state = Configs::from([("node.state".to_owned(), "leaves".to_owned())]);
        let requested = async {
            match operation {
                Operation::Reassign(to) => drop(node.reassign(vec![to]).await),
                Operation::Decommission(id) => {
                    drop(node.alter_broker(Some(id), |_| Ok::<_, MetadataError>(state)).await)
                }
            }
        };
        drop(tokio::time::timeout(Duration::from_secs(2), requested).await);
    }

    /// Waits until a node that is being decommissioned has left, and stops it.
    async fn finish_decommission(&mut self, id: NodeId) {
        self.heal().await;
        sleep_ms(5000).await;
        let image = self.elected().await.metadata();
        if image.eligible_nodes().contains(&id) {
            return;
        }
        let at = self.members.iter().position(|member| member.id == id).unwrap();
        while self.elected().await.metadata().brokers.contains_key(&id) {
            sleep_ms(100).await;
        }
        self.crash_node(at, CrashKind::Killed).await;
        self.members.remove(at);
    }
}

fn shuffle(nodes: &mut [NodeId], chance: &mut SeededRng) {
    for at in 0..nodes.len() {
        nodes.swap(at, chance.below(nodes.len() as u64) as usize);
    }
}

async fn history(seed: u64) -> String {
    let mut cluster = Cluster::unstarted(seed, 3 + (seed % 3) as i32, Mutation::None);
    cluster.network.corrupt_no_frames();
    cluster.heal().await;
    cluster.create_topics(node_ids([1, 2, 3])).await;
    let stop = Arc::new(AtomicBool::new(false));
    let producers: Vec<_> = (0..)
        .zip(&cluster.topics)
        .map(|(producer, topic)| {
            let (network, pause) = (Arc::clone(&cluster.network), Duration::from_millis(120));
            (topic.id, tasks::spawn(produce(network, topic.id, producer, pause, Arc::clone(&stop))))
        })
        .collect();
    let mut trace = format!("seed {seed}:");
    for round in 1..=FAULTS_PER_HISTORY {
        let time = Duration::from_millis(1000 + cluster.chance.below(4000));
        cluster.longest_gap(usize::MAX, time).await;
        let fault = Fault::ALL[cluster.chance.below(Fault::ALL.len() as u64) as usize];
        let leader = cluster.network.leader(cluster.topics[0].id).filter(|_| cluster.chance.one_in(2));
        let random = cluster.chance.below(cluster.members.len() as u64) as usize;
        let at = leader.map_or(random, |leader| cluster.node_of(&leader));
        let operation = cluster.random_operation(fault, round == FAULTS_PER_HISTORY);
        // a node that was decommissioned while it was down cannot start again
        let is_down = matches!(
            fault,
            Fault::Killed
                | Fault::EmptyDirectory
                | Fault::StaleName
                | Fault::LateName
                | Fault::OldDirectory
                | Fault::CorruptByte
        );
        let operation = operation.filter(|it| {
            !(is_down && matches!(it, Operation::Decommission(id) if *id == cluster.members[at].id))
        });
        trace += &format!(" {fault:?} on node {}, {operation:?};", cluster.members[at].id);
        let (delay, requested) = (cluster.chance.below(8000), operation.clone());
        let operator = async |cluster: &Cluster| {
            sleep_ms(delay).await;
            if let Some(operation) = requested {
                cluster.operate(operation).await;
            }
        };
        cluster.run_with_fault(fault, at, operator).await;
        if let Some(Operation::Decommission(id)) = operation {
            cluster.end_faults();
            cluster.finish_decommission(id).await;
        }
        cluster.recover().await;
    }
    stop.store(true, Ordering::Relaxed);
    for (topic, producer) in producers {
        let acknowledged = producer.await.unwrap();
        lock(&cluster.acknowledged)
            .extend(acknowledged.into_iter().map(|(offset, value)| (topic, offset, value)));
    }
    cluster.settle().await;
    cluster.assert_nothing_lost().await;
    cluster.stop().await;
    trace
}

#[test]
fn a_healthy_majority_keeps_serving() {
    simulate_all(seeds(0..2), "a_healthy_majority_keeps_serving", history);
}

#[test]
#[ignore = ".ci/run long"]
fn more_seeds_keep_serving() {
    // Regression seeds:
    // - 202: a node failed to start after contacting a decommissioned node that was still running
    // - 911: two replicas with identical logs split the vote
    // - 3110: a new controller could not commit its first entry and did not step down
    simulate_all((2..30).chain([202, 911, 3110]), "a_healthy_majority_keeps_serving", history);
}

#[test]
#[ignore = ".ci/run long"]
fn still_more_seeds_keep_serving() {
    simulate_all(30..60, "a_healthy_majority_keeps_serving", history);
}
