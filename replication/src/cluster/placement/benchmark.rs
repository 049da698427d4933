//! Runs the planner alone on a cluster of fifty nodes in three racks, whose moves complete at once. It checks the
//! results, and prints the CPU times. `ALLUVIUM_PARTITIONS` sets the size.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use uuid::Uuid;

use super::{
    Candidate, Plan,
    backlog::{Backlog, Outcome},
    meter::Meter,
    place_partitions,
    plan::Presence,
    scope::ROUND_PARTITIONS,
};
use crate::{
    NodeId,
    membership::replica_stats::Survey,
    metadata::{BrokerInfo, MetadataImage, MetadataRecord, Moves, TopicInfo},
    tests::cluster::large::cpu_time,
};

const NODES: i32 = 50;
/// The partition counts of the topics, which repeat.
const TOPIC_SIZES: [usize; 8] = [1, 3, 6, 12, 12, 30, 100, 336];

fn rack_of(node: NodeId) -> String {
    format!("zone-{}", node.0 % 3)
}

#[derive(Default)]
struct Model {
    image: MetadataImage,
    presence: Presence,
    backlog: Backlog,
    meter: Meter,
}

/// What it took until nothing was left to move.
#[derive(Default)]
struct Effort {
    rounds: usize,
    copied: usize,
    /// The most partitions that a round has looked at.
    widest: usize,
    /// The longest time of a round on the controller's thread.
    longest_hold: Duration,
    longest_plan: Duration,
    total: Duration,
}

impl Model {
    fn add_node(&mut self, id: NodeId) {
        let broker = BrokerInfo { id, endpoints: Vec::new(), rack: Some(rack_of(id)), peer: None };
        self.image.apply(MetadataRecord::Broker(broker));
        self.presence.alive.insert(id);
    }

    fn create_topic(&mut self, size: usize) {
        let candidate = |node: &NodeId| Candidate { node: *node, rack: Some(rack_of(*node)) };
        let brokers: Vec<Candidate> = self.presence.alive.iter().map(candidate).collect();
        let number = self.image.topics.len();
        let partitions = place_partitions(&brokers, number, &[], size, 3).unwrap();

        self.image.apply(MetadataRecord::Topic(TopicInfo {
            name: format!("topic-{number}").into(),
            id: Uuid::from_u128(number as u128 + 1),
            replicas: self.image.number(&partitions),
            partitions,
            configs: BTreeMap::new(),
            moves: Moves::default(),
            undeleted: None,
        }));
    }

    /// Applies a planned topic as if its moves were complete. Returns the number of replicas that were copied.
    fn complete(&mut self, planned: &TopicInfo) -> usize {
        let mut settled = TopicInfo { moves: Moves::default(), ..planned.clone() };
        for index in planned.indexes() {
            settled.partitions[index as usize] = planned.wanted_nodes(index).collect();
            settled.replicas[index as usize] = planned.wanted(index).collect();
        }
        self.image.apply(MetadataRecord::Topic(settled));
        planned.moves.joining.len()
    }

    fn converge(&mut self, what: &str) -> Effort {
        let mut effort = Effort::default();
        loop {
            let begun = cpu_time();
            self.backlog.follow(&Arc::new(self.image.clone()), &self.presence);
            self.meter.follow(&self.image);
            let Some(scope) = self.backlog.next() else { break };
            let hold = cpu_time() - begun;

            let mut plan = Plan::new(&self.image, self.presence.clone(), &Survey::default());
            plan.scope = Some(scope.clone());
            let has_moves = plan.plan_moves(|_| true, &self.meter).is_some();
            effort.total += cpu_time() - begun;
            effort.longest_hold = effort.longest_hold.max(hold);
            effort.longest_plan = effort.longest_plan.max(cpu_time() - begun - hold);

            effort.rounds += 1;
            let width = scope.select(&self.image).iter().map(|selection| selection.partitions.len()).sum();
            effort.widest = effort.widest.max(width);
            self.backlog.finish(&scope, if has_moves { Outcome::Started } else { Outcome::Done }, Vec::new());
            for record in plan.into_records() {
                if let MetadataRecord::Topic(topic) = record {
                    effort.copied += self.complete(&topic);
                }
            }
        }

        let Effort { rounds, copied, widest, longest_hold, longest_plan, total } = effort;
        println!(
            "{what}: {copied} replicas copied in {rounds} rounds of at most {widest} partitions, {total:.1?} in all; \
             longest plan {longest_plan:.1?}, longest hold of the controller's thread {longest_hold:.1?}"
        );
        assert!(widest <= ROUND_PARTITIONS.get() * 5 / 4, "{what}");
        effort
    }

    #[track_caller]
    fn assert_balanced(&self) {
        let nodes = self.image.eligible_nodes();
        let counts: Vec<u64> = nodes.iter().map(|node| self.image.replica_count(*node)).collect();
        let mean = counts.iter().sum::<u64>() as f64 / counts.len() as f64;
        assert!(counts.iter().all(|count| (*count as f64 / mean - 1.0).abs() <= 0.15), "{counts:?}");

        for nodes in self.image.topics.values().flat_map(|topic| &topic.partitions) {
            assert_eq!(BTreeSet::from_iter(nodes.iter().copied().map(rack_of)).len(), 3, "{nodes:?}");
        }
    }
}

#[test]
#[ignore = ".ci/run long"]
fn fifty_nodes_are_planned_in_bounded_rounds() {
    let partitions: usize = std::env::var("ALLUVIUM_PARTITIONS").map_or(5000, |count| count.parse().unwrap());
    let mut model = Model::default();
    for node in 1..=NODES {
        model.add_node(NodeId(node));
    }

    let begun = cpu_time();
    for _ in 0..partitions / TOPIC_SIZES.iter().sum::<usize>() {
        for size in TOPIC_SIZES {
            model.create_topic(size);
        }
    }
    println!(
        "{} topics with {partitions} partitions placed in {:.1?}",
        model.image.topics.len(),
        cpu_time() - begun
    );
    let placing = model.converge("after placing");
    assert!(placing.copied <= partitions / 20, "new topics are moved again");
    model.assert_balanced();

    let begun = cpu_time();
    let records = model.image.to_records();
    let batches = MetadataRecord::chunks(&records).map(|chunk| MetadataRecord::batch(chunk, 0));
    println!("a rewrite of the metadata log: {} batches in {:.1?}", batches.count(), cpu_time() - begun);

    model.create_topic(12);
    let one_topic = model.converge("one more topic");
    assert_eq!([one_topic.widest, one_topic.copied], [12, 0]);

    for node in NODES + 1..=NODES + 10 {
        model.add_node(NodeId(node));
    }
    let growing = model.converge("ten nodes join");
    let share_of_new_nodes = 3 * partitions / 6;
    assert!(growing.copied <= share_of_new_nodes * 5 / 4, "more is copied than the new nodes need");
    model.assert_balanced();

    model.image.assume_leaving(NodeId(7));
    model.converge("one node is drained");
    assert_eq!(model.image.replica_count(NodeId(7)), 0);
    model.assert_balanced();

    let rack =
        BTreeSet::from_iter((1..=NODES + 10).map(NodeId).filter(|node| rack_of(*node) == rack_of(NodeId(7))));
    model.presence.alive.retain(|node| !rack.contains(node));
    model.presence.lost.clone_from(&rack);
    model.converge("a rack is lost");
    assert!(rack.iter().all(|node| model.image.replica_count(*node) == 0));
}

/// The lost node's partitions are the last in the backlog's order, and all others could be balanced.
#[test]
fn replicas_of_a_lost_node_are_planned_before_any_balancing() {
    let mut model = Model::default();
    for node in 1..=3 {
        model.add_node(NodeId(node));
    }
    for _ in 0..3 {
        model.create_topic(ROUND_PARTITIONS.get());
    }
    for node in 4..=6 {
        model.add_node(NodeId(node));
    }
    model.create_topic(2);
    model.presence.alive.remove(&NodeId(6));
    model.presence.lost.insert(NodeId(6));
    assert_eq!(model.image.replica_count(NodeId(6)), 1);

    model.backlog.follow(&Arc::new(model.image.clone()), &model.presence);
    let mut plan = Plan::new(&model.image, model.presence, &Survey::default());
    plan.scope = model.backlog.next();
    let reason = plan.plan_moves(|_| true, &model.meter);
    assert!(reason.is_some_and(|reason| reason.contains("down for too long")), "{reason:?}");
}
