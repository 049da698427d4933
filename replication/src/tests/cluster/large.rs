//! A large cluster in three racks grows, drains a node and loses a rack. With `--nocapture`, each step prints the control
//! loops and other tasks that have held the thread longest, in CPU time.
//! `ALLUVIUM_NODES` and `ALLUVIUM_PARTITIONS` set the size.

use std::{cell::RefCell, collections::HashMap, ops::RangeInclusive, sync::Arc, time::Duration};

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

use super::{Cluster, CrashKind, Member, Mutation, on_virtual_time, sleep_ms};
use crate::{
    Node, NodeId,
    cluster::placement::{Candidate, place_partitions},
    metadata::{Configs, MetadataError, NewTopic},
    tests::node_ids,
};

const TOPIC_PARTITIONS: usize = 100;
/// A step ends once it has moved this many replicas, or all that it must.
const MOVES_PER_STEP: u64 = 300;

thread_local! {
    /// The longest poll of each type of task. `None` while nothing is measured.
    static LONGEST_POLLS: RefCell<Option<HashMap<&'static str, Duration>>> = const { RefCell::new(None) };
}

/// The CPU time that this thread has used, which other processes do not distort.
pub(crate) fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

pub(crate) fn timed<T>(task: &'static str, poll: impl FnOnce() -> T) -> T {
    if LONGEST_POLLS.with_borrow(Option::is_none) {
        return poll();
    }

    let begun = cpu_time();
    let result = poll();
    let used = cpu_time() - begun;
    LONGEST_POLLS.with_borrow_mut(|polls| {
        let longest = polls.get_or_insert_default().entry(task).or_default();
        *longest = used.max(*longest);
    });
    result
}

fn report(step: &str, begun: Instant) {
    let mut polls = Vec::from_iter(LONGEST_POLLS.replace(Some(HashMap::new())).unwrap_or_default());
    polls.sort_by_key(|(_, longest)| std::cmp::Reverse(*longest));

    println!("{step}: {:.1?} of simulated time", begun.elapsed());
    let (loops, others): (Vec<_>, Vec<_>) = polls.iter().partition(|(task, _)| task.contains("supervise<"));
    for (task, longest) in loops.into_iter().take(4).chain(others.into_iter().take(2)) {
        let task = task.replace("::{{closure}}", "").replace("replication::", "");
        println!("  {longest:>8.1?}  {task:.150}");
    }
}

fn size(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |size| size.parse().unwrap())
}

fn rack_of(node: NodeId) -> Option<String> {
    Some(format!("zone-{}", node.0 % 3))
}

impl Cluster {
    async fn add_in_racks(&mut self, nodes: RangeInclusive<i32>) {
        self.members.extend(nodes.map(|id| Member { rack: rack_of(NodeId(id)), ..Member::new(id) }));
        self.heal().await;
    }

    async fn set(&self, node: Option<NodeId>, name: &str, value: &str) {
        let configs = Configs::from([(name.to_owned(), value.to_owned())]);
        self.elected().await.alter_broker(node, |_| Ok::<_, MetadataError>(configs)).await.unwrap();
    }

    /// The replicas that are assigned to these nodes, without those that are still joining.
    async fn replicas_on(&self, nodes: &[NodeId]) -> u64 {
        let image = self.elected().await.metadata();
        let mut count = 0;
        for topic in image.topics.values() {
            let counted = topic.indexes().flat_map(|index| topic.counted_nodes(index));
            count += counted.filter(|node| nodes.contains(node)).count() as u64;
        }
        count
    }

    /// Waits until `needed` replicas, or `MOVES_PER_STEP`, have moved to or from these nodes.
    async fn await_moves(&self, nodes: &[NodeId], needed: u64) {
        let before = self.replicas_on(nodes).await;
        for _ in 0..300 {
            sleep_ms(1000).await;
            if self.replicas_on(nodes).await.abs_diff(before) >= needed.min(MOVES_PER_STEP) {
                return;
            }
        }
        panic!("nodes {nodes:?} had {before} replicas, and have {}", self.replicas_on(nodes).await);
    }
}

/// Waits until `node` knows a live leader for every partition.
async fn await_leaders(node: Arc<Node>) {
    for _ in 0..120 {
        sleep_ms(500).await;
        let assessment = node.assess();
        if assessment.offline.is_empty() && assessment.controller.is_some() {
            return;
        }
    }
    panic!("{} partitions are offline", node.assess().offline.len());
}

#[test]
#[ignore = ".ci/run long"]
fn a_large_cluster_grows_drains_a_node_and_loses_a_rack() {
    let nodes = size("ALLUVIUM_NODES", 10) as i32;
    let partitions = size("ALLUVIUM_PARTITIONS", 300);
    on_virtual_time(async {
        let mut cluster = Cluster::unstarted(1, 3, Mutation::None);
        cluster.network.corrupt_no_frames();
        cluster.members.clear();
        cluster.add_in_racks(1..=3).await;
        cluster.add_in_racks(4..=nodes).await;
        LONGEST_POLLS.set(Some(HashMap::new()));

        let begun = Instant::now();
        let brokers =
            Vec::from_iter((1..=nodes).map(NodeId).map(|node| Candidate { node, rack: rack_of(node) }));
        for number in 0..partitions / TOPIC_PARTITIONS {
            let topic = NewTopic {
                name: format!("topic-{number}"),
                partitions: place_partitions(&brokers, number, &[], TOPIC_PARTITIONS, 3).unwrap(),
                configs: Configs::new(),
                is_pinned: false,
                is_automatic: false,
            };
            cluster.elected().await.create_topics(vec![topic], false).await.remove(0).unwrap();
            sleep_ms(100).await;
        }
        await_leaders(cluster.node(0)).await;
        report("placing", begun);

        let begun = Instant::now();
        let all = nodes + nodes / 5;
        let new_nodes = node_ids(nodes + 1..=all);
        cluster.add_in_racks(nodes + 1..=all).await;
        cluster.await_moves(&new_nodes, partitions as u64 / 4).await;
        report("a fifth more nodes join", begun);

        let begun = Instant::now();
        let drained = NodeId(7);
        cluster.elected().await.check_room_to_leave(drained).await.unwrap();
        let held = cluster.replicas_on(&[drained]).await;
        cluster.set(Some(drained), "node.state", "leaves").await;
        cluster.await_moves(&[drained], held * 9 / 10).await;
        report("one node is drained", begun);

        let rack = Vec::from_iter((1..=all).map(NodeId).filter(|node| rack_of(*node) == rack_of(NodeId(2))));
        cluster.set(None, "replica.absence.max.ms", "20000").await;
        for (node, other) in rack.iter().flat_map(|node| (1..=all).map(move |other| (*node, NodeId(other)))) {
            cluster.network.cut(node, other, true);
            cluster.network.cut(other, node, true);
        }
        let begun = Instant::now();
        sleep_ms(3000).await;
        await_leaders(cluster.node(0)).await;
        report("a rack is cut off, and all partitions have leaders again", begun);

        for node in &rack {
            cluster.crash_node(node.0 as usize - 1, CrashKind::Killed).await;
        }
        cluster.await_moves(&rack, partitions as u64 * 9 / 10).await;
        report("the rack's replicas are rebuilt", begun);

        LONGEST_POLLS.set(None);
        cluster.stop().await;
    });
}
