//! The simulation of write caching. One topic has the setting, which is switched under load, and the other has not.
//! Any nodes may lose power, also all at once. A record may then be lost only as the manual says.

mod scenarios;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use log_store::{
    LeaderEpoch, Marker,
    batch::{BatchBuilder, TRANSACTIONAL_BIT},
    threshold,
};
use tokio::{
    sync::oneshot,
    time::{Instant, timeout},
};
use uuid::Uuid;

use super::{
    Cluster, CrashKind, SeededRng, bounded, contents, network::Network, on_virtual_time, seeds, simulate_all,
    sleep_ms,
};
use crate::{
    Acks, Completion, NodeId, Partition, ProducerKey, UNCLEAN_EPOCH_STEP, lock,
    metadata::{Configs, MetadataError},
    partition::Health,
    storage::flusher::Mutation,
    tasks,
    tests::{
        batch,
        planted::{self, Bug},
    },
};

/// The positions of the topics in `Cluster::topics`.
const CACHED: usize = 0;
const SYNCED: usize = 1;
const EVENTS: usize = 12;
/// The pauses of the clients between two records.
const LONGEST_PAUSE_MS: [u64; 3] = [200, 50, 200];
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// What a sync may take beyond `flush.ms`: a few of the simulation's slowest group commits.
const SYNC_TIME: Duration = Duration::from_millis(400);

struct Acknowledged {
    topic: usize,
    offset: i64,
    value: String,
    epoch: LeaderEpoch,
    is_transactional: bool,
    sent_at: Instant,
    at: Instant,
}

struct PowerCut {
    node: usize,
    at: Instant,
}

struct Clients {
    network: Arc<Network>,
    topics: Vec<Uuid>,
    acknowledged: Mutex<Vec<Acknowledged>>,
    is_stopped: AtomicBool,
}

impl Clients {
    /// Writes records with unique values. Those of `client` 0 are now and then in a transaction.
    async fn produce(self: Arc<Self>, topic: usize, client: u64, mut chance: SeededRng) {
        for number in 0.. {
            if self.is_stopped.load(Ordering::Relaxed) {
                return;
            }
            sleep_ms(1 + chance.below(LONGEST_PAUSE_MS[client as usize])).await;
            let Some(leader) = self.network.leader(self.topics[topic]) else { continue };
            let Ok(offsets) = leader.offsets() else { continue };

            let value = format!("{client}:{number}");
            let is_transactional = client == 0 && chance.one_in(25);
            let sent_at = Instant::now();
            let written = if is_transactional {
                timeout(REQUEST_TIMEOUT, transact(&leader, number, &value)).await
            } else {
                timeout(REQUEST_TIMEOUT, write(&leader, &value)).await
            };

            if let Ok(Some(offset)) = written {
                let epoch = offsets.epoch;
                let at = Instant::now();
                lock(&self.acknowledged).push(Acknowledged {
                    topic,
                    offset,
                    value,
                    epoch,
                    is_transactional,
                    sent_at,
                    at,
                });
            }
        }
    }
}

async fn write(leader: &Arc<Partition>, value: &str) -> Option<i64> {
    Some(leader.append_committed(batch(&[value])).await.ok()?.base_offset)
}

/// Commits a transaction of one record, and returns its offset.
async fn transact(leader: &Arc<Partition>, producer: i64, value: &str) -> Option<i64> {
    let mut batch = BatchBuilder::default().producer(producer, 0, 0).attributes(TRANSACTIONAL_BIT);
    batch.append(0, None, Some(value.as_bytes()), &[]);
    let (sender, appended) = oneshot::channel();
    let guard = leader.start_verification(producer, 0);
    leader.append_in_transaction(batch.build(), Acks::All, Completion::Once(sender), guard);
    let offset = appended.await.ok()?.ok()?.base_offset;

    let (sender, committed) = oneshot::channel();
    let marker = Marker { commits: true, coordinator_epoch: 0 };
    leader
        .end_transaction(
            ProducerKey { id: producer, epoch: 0 },
            marker,
            false,
            None,
            None,
            Completion::Once(sender),
        )
        .ok()?;
    committed.await.ok()?.ok()?;
    Some(offset)
}

impl Cluster {
    /// Turns a topic's write caching on with `flush_ms`, or off. Returns whether a controller did so.
    pub(super) async fn set_caching(&self, topic: usize, flush_ms: Option<u64>) -> bool {
        let Some(controller) = self.controller() else { return false };
        let id = self.topics[topic].id;
        let Some(mut configs) =
            controller.metadata().topics_by_id.get(&id).map(|topic| topic.configs.clone())
        else {
            return false;
        };

        configs.extend(Configs::from([
            ("write.caching".to_owned(), flush_ms.is_some().to_string()),
            ("flush.ms".to_owned(), flush_ms.unwrap_or(100).to_string()),
        ]));
        let altered = controller.alter_topic(id, |_| Ok::<_, MetadataError>(configs));
        matches!(timeout(REQUEST_TIMEOUT, altered).await, Ok(Ok(_)))
    }

    /// Whether a running node has a replica that waits for its lost tail.
    pub(super) fn has_lost_tails(&self) -> bool {
        self.members.iter().any(|member| member.node.is_some() && member.may_lack_tail())
    }

    async fn wait_for_leaders(&self) {
        while self.topics.iter().any(|topic| self.network.leader(topic.id).is_none()) {
            sleep_ms(50).await;
        }
    }

    /// The partitions of which the running nodes have reported a possible loss.
    fn reported_losses(&self) -> u64 {
        let nodes = self.members.iter().filter_map(|member| member.node.as_ref());
        nodes.map(|node| node.context.possible_losses().partitions).sum()
    }

    /// Ends the nodes at the same instant, so that none has time to react.
    async fn crash_together(&mut self, nodes: &[usize], crash_kind: CrashKind) {
        for at in nodes {
            if let Some(node) = &self.members[*at].node {
                self.network.leave(self.members[*at].id);
                node.context.flusher.halt();
            }
        }
        for at in nodes {
            self.crash_node(*at, crash_kind).await;
        }
    }
}

struct History {
    cluster: Cluster,
    flush_ms: u64,
    power_cuts: Vec<PowerCut>,
    has_reported_loss: bool,
}

impl History {
    async fn next_event(&mut self) {
        self.has_reported_loss |= self.cluster.reported_losses() > 0;
        let count = self.cluster.members.len();
        let chance = &mut self.cluster.chance;
        let crash_kind = if chance.one_in(3) { CrashKind::Killed } else { CrashKind::PowerCut };
        let first = chance.below(count as u64) as usize;
        let event = chance.below(20);
        let some = |number: usize| (first..first + number).map(|at| at % count).collect::<Vec<_>>();
        tracing::info!(event, first, ?crash_kind, "next event");

        match event {
            0..3 => self.crash(some(1), crash_kind).await,
            3..6 => {
                let most = if event == 3 { count / 2 + 1 } else { count };
                self.crash(some(most), crash_kind).await;
                self.cluster.heal().await;
                if self.cluster.chance.one_in(2) {
                    self.cluster.wait_for_leaders().await;
                }
            }
            6..9 if count > 1 => self.commit_on_a_bare_majority(crash_kind).await,
            9 => _ = self.cluster.set_caching(CACHED, None).await,
            10..13 => _ = self.cluster.set_caching(CACHED, Some(self.flush_ms)).await,
            13 => _ = self.cluster.trim(),
            14 if count > 1 => self.cluster.network.lose(1 + self.cluster.chance.below(20)),
            _ => self.cluster.heal().await,
        }
    }

    async fn crash(&mut self, mut nodes: Vec<usize>, crash_kind: CrashKind) {
        self.has_reported_loss |= self.cluster.reported_losses() > 0;
        nodes.retain(|at| self.cluster.members[*at].node.is_some());
        if crash_kind == CrashKind::PowerCut {
            self.power_cuts.extend(nodes.iter().map(|node| PowerCut { node: *node, at: Instant::now() }));
        }
        self.cluster.crash_together(&nodes, crash_kind).await;
    }

    /// Only the leader and just enough followers have the last records. One of those followers crashes and returns,
    /// while the leader is away.
    async fn commit_on_a_bare_majority(&mut self, crash_kind: CrashKind) {
        self.cluster.heal().await;
        let Some(leader) = self.cluster.network.leader(self.cluster.topics[CACHED].id) else { return };
        let count = self.cluster.members.len();
        let at = self.cluster.node_of(&leader);
        drop(leader);
        let id = |step: usize| NodeId(((at + step) % count + 1) as i32);

        for step in count / 2 + 1..count {
            self.cluster.network.sever(id(0), id(step));
        }
        sleep_ms(20 + self.cluster.chance.below(150)).await;
        for step in 1..count {
            self.cluster.network.sever(id(0), id(step));
        }

        let follower = (at + 1) % count;
        self.crash(vec![follower], crash_kind).await;
        self.crash(vec![at], CrashKind::Killed).await;
        self.cluster.start_nodes(vec![follower]).await;
        sleep_ms(self.cluster.chance.below(3000)).await;
        self.cluster.heal().await;
    }

    /// Returns how many acknowledged records are lost.
    fn check(&self, acknowledged: &[Acknowledged]) -> usize {
        let mut lost = 0;
        for (topic, info) in self.cluster.topics.iter().enumerate() {
            let replicas = self.cluster.network.replicas(info.id);
            let start = replicas.iter().map(|replica| replica.log().log_start()).max().unwrap();
            let stored = |replica: &Partition| {
                contents(replica).into_iter().collect::<BTreeMap<_, _>>().split_off(&start)
            };
            let all = stored(&replicas[0]);
            for replica in &replicas {
                assert_eq!(replica.health(), Health::Healthy, "seed {}", self.cluster.seed);
                assert!(
                    stored(replica) == all,
                    "seed {}: two replicas of {replica:?} differ",
                    self.cluster.seed
                );
            }

            for record in acknowledged.iter().filter(|record| record.topic == topic && record.offset >= start)
            {
                if all.get(&record.offset) != Some(&record.value) {
                    self.check_may_be_lost(record, &replicas[0]);
                    lost += 1;
                }
            }
        }
        lost
    }

    fn check_may_be_lost(&self, record: &Acknowledged, replica: &Partition) {
        let name = format!(
            "seed {}: {} at offset {} of {replica:?} is lost",
            self.cluster.seed, record.value, record.offset
        );
        assert!(record.topic == CACHED && !record.is_transactional, "{name}, but must be synced");

        let unsynced = record.sent_at..=record.at + Duration::from_millis(self.flush_ms) + SYNC_TIME;
        let cuts = self.power_cuts.iter().filter(|cut| unsynced.contains(&cut.at));
        let nodes: BTreeSet<usize> = cuts.map(|cut| cut.node).collect();
        assert!(
            2 * nodes.len() > self.cluster.members.len(),
            "{name}, but only {nodes:?} lost power before its sync"
        );

        assert!(self.has_reported_loss, "{name} without a report");
        let terms = replica.log().terms();
        let successor = terms.iter().rfind(|term| term.start_offset <= record.offset).unwrap();
        let is_new_epoch = successor.term >= record.epoch.term() + UNCLEAN_EPOCH_STEP / 2;
        assert!(
            is_new_epoch,
            "{name} from epoch {}, and its offset is used again in {successor:?}",
            record.epoch
        );
    }
}

fn node_count(seed: u64) -> i32 {
    [3, 3, 1, 3, 5][seed as usize % 5]
}

async fn history(seed: u64) -> String {
    // With every other seed, small tails are synced in their segments, and transactions switch the mode each time.
    threshold::draw_for_thread(seed.is_multiple_of(2).then_some(seed));
    let mut cluster = Cluster::found(seed, node_count(seed), Mutation::None).await;
    cluster.network.corrupt_no_frames();
    let flush_ms = [20, 100, 100, 1000, 5000][cluster.chance.below(5) as usize];
    while !cluster.set_caching(CACHED, Some(flush_ms)).await {}

    let clients = Arc::new(Clients {
        network: Arc::clone(&cluster.network),
        topics: cluster.topics.iter().map(|topic| topic.id).collect(),
        acknowledged: Mutex::default(),
        is_stopped: AtomicBool::new(false),
    });
    let mut producers = Vec::new();
    for (client, topic) in (0..).zip([CACHED, CACHED, SYNCED]) {
        producers.push(tasks::spawn(Arc::clone(&clients).produce(
            topic,
            client,
            SeededRng::new(seed * 16 + client),
        )));
    }

    let mut history = History { cluster, flush_ms, power_cuts: Vec::new(), has_reported_loss: false };
    for _ in 0..EVENTS {
        sleep_ms(20 + history.cluster.chance.below(700)).await;
        history.next_event().await;
    }

    history.cluster.heal().await;
    sleep_ms(1000).await;
    clients.is_stopped.store(true, Ordering::Relaxed);
    for producer in producers {
        producer.await.unwrap();
    }
    history.cluster.agree().await;
    while history.cluster.has_lost_tails() {
        sleep_ms(100).await;
    }

    history.has_reported_loss |= history.cluster.reported_losses() > 0;
    let acknowledged = std::mem::take(&mut *lock(&clients.acknowledged));
    let lost = history.check(&acknowledged);
    history.cluster.stop().await;
    format!("seed {seed}: {} records, of which {lost} were lost as allowed", acknowledged.len())
}

#[test]
fn write_caching_loses_only_what_it_may() {
    simulate_all(seeds(0..5), "write_caching_loses_only", history);
}

#[test]
#[ignore = ".ci/run long"]
fn more_seeds_with_write_caching() {
    simulate_all(5..60, "write_caching_loses_only", history);
}

#[test]
#[ignore = ".ci/run long"]
fn bugs_of_write_caching_are_found() {
    let bugs = [
        Bug::CachedWithoutMarker,
        Bug::TailNeverDue,
        Bug::TailNotEnded,
        Bug::BootIgnored,
        Bug::VoteWithLostTail,
        Bug::LossInSameEpoch,
    ];

    let mut missed = Vec::new();
    for bug in bugs {
        planted::plant(Some(bug));
        let fails = |seed: &u64| {
            std::panic::catch_unwind(|| on_virtual_time(bounded(*seed, history(*seed)))).is_err()
        };
        match seeds(0..100).filter(|seed| node_count(*seed) > 1).find(fails) {
            Some(seed) => println!("{bug:?}: found by seed {seed}"),
            None => missed.push(bug),
        }
    }
    planted::plant(None);
    assert!(missed.is_empty(), "not found: {missed:?}");
}
