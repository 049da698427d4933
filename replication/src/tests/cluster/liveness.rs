//! Histories in which a fault of one node stays as it is, and the others have to keep serving. An operator reassigns partitions and
//! decommissions nodes meanwhile. `ALLUVIUM_SEEDS` selects seeds as in the parent module.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::{Chance, Cluster, Fall, Mutation, faults::Fault, pass, produce, seeds, simulate_all};
use crate::{
    cluster::placement::{Move, Pinning},
    lock,
    metadata::{Configs, MetadataError},
};

const FAULTS_PER_HISTORY: usize = 2;

/// What an operator asks for during a fault.
#[derive(Clone, Debug)]
enum Operation {
    Reassign(Move),
    Decommission(i32),
}

impl Cluster {
    fn random_operation(&mut self, fault: Fault, is_last: bool) -> Option<Operation> {
        let mut nodes: Vec<i32> = self.members.iter().map(|member| member.id).collect();
        shuffle(&mut nodes, &mut self.chance);
        if is_last && nodes.len() > 3 && self.chance.one_in(3) {
            return Some(Operation::Decommission(nodes[0]));
        }
        // Two replicas survive no fault, so only the last fault may meet them, and only if the node is plainly down.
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

    /// Asks the controller, if there is one. The request may fail.
    async fn operate(&self, operation: Operation) {
        tracing::info!(now = ?self.begun.elapsed(), ?operation, "operator");
        let Some(node) = self.controller() else { return };
        let state = Configs::from([("node.state".to_owned(), "leaves".to_owned())]);
        let asked = async {
            match operation {
                Operation::Reassign(to) => drop(node.reassign(vec![to]).await),
                Operation::Decommission(id) => {
                    drop(node.alter_broker(Some(id), |_| Ok::<_, MetadataError>(state)).await)
                }
            }
        };
        drop(tokio::time::timeout(Duration::from_secs(2), asked).await);
    }

    /// Waits until a node that is being decommissioned has left, and ends it.
    async fn finish_decommission(&mut self, id: i32) {
        self.heal().await;
        pass(5000).await;
        let image = self.elected().await.metadata();
        if image.takers().contains(&id) {
            return;
        }
        let at = self.members.iter().position(|member| member.id == id).unwrap();
        while self.elected().await.metadata().brokers.contains_key(&id) {
            pass(100).await;
        }
        self.end_node(at, Fall::Killed).await;
        self.members.remove(at);
    }
}

fn shuffle(nodes: &mut [i32], chance: &mut Chance) {
    (0..nodes.len()).for_each(|at| nodes.swap(at, chance.below(nodes.len() as u64) as usize));
}

async fn history(seed: u64) -> String {
    let mut cluster = Cluster::unstarted(seed, 3 + (seed % 3) as i32, Mutation::None);
    cluster.network.corrupt_no_frames();
    cluster.heal().await;
    cluster.create_topics(vec![1, 2, 3]).await;
    let stop = Arc::new(AtomicBool::new(false));
    let producers: Vec<_> = (0..)
        .zip(&cluster.topics)
        .map(|(producer, topic)| {
            let (network, pause) = (Arc::clone(&cluster.network), Duration::from_millis(120));
            (topic.id, tokio::spawn(produce(network, topic.id, producer, pause, Arc::clone(&stop))))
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
        let (delay, asked) = (cluster.chance.below(8000), operation.clone());
        let operator = async |cluster: &Cluster| {
            pass(delay).await;
            if let Some(operation) = asked {
                cluster.operate(operation).await;
            }
        };
        cluster.endure(fault, at, operator).await;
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
    simulate_all(seeds(0..5), "a_healthy_majority_keeps_serving", history);
}

#[test]
#[ignore = ".ci/run cluster"]
fn more_seeds_keep_serving() {
    // 202: a node did not start, because it had asked one that was decommissioned and still ran
    // 911: two replicas with the same log split the vote
    // 3110: a new controller could not commit its first entry, and stayed
    simulate_all((5..60).chain([202, 911, 3110]), "a_healthy_majority_keeps_serving", history);
}
