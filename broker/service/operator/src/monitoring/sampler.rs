//! Measures this node's traffic, produce latency, consumer lag and events at a fixed interval.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    mem,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use alluvium_clock::entropy;
use alluvium_config::topic_names::is_listed_as_internal;
use alluvium_service_core::{
    access::trail,
    broker::{Broker, BrokerInternals},
    groups::Groups,
    health::MAX_LISTED,
    lock,
};
use consumer_groups::request::RebalanceCause;
use replication::{NodeId, cluster::placement::NodeState};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{
    Monitor, calls,
    events::{Event, EventKind},
    history::{GroupLoad, MAX_SERIES, Point, STEP_MS, Sample, SampleId, Traffic},
    lag::{self, TopicLags},
    report::{Bounds, TopicLag},
};

/// A peer that is unreachable for longer than this many intervals misses samples.
pub(super) const OUTBOX_SAMPLES: usize = 30;
/// How long to give the peers for their own samples before asking for them.
const PULL_DELAY: Duration = Duration::from_millis(250);
/// Lag is measured less often if there are more committed offsets than this per interval, which bounds its cost.
const OFFSETS_PER_STEP: usize = 2_000;
/// A group with a longer ID has no history, and the texts of events are cut to this length.
const MAX_TEXT_BYTES: usize = 255;
/// A sample lists the topics of a group only if it has at most this many.
const MAX_GROUP_TOPICS: usize = 8;
const MAX_SAMPLE_EVENTS: usize = 50;
/// A broker that this node has never heard from counts as down after this many intervals.
const STARTUP_STEPS: u64 = 5;
/// After a longer interval, the process may have been paused, so that missing heartbeats say nothing about the others.
const MAX_INTERVAL: Duration = Duration::from_millis(STEP_MS as u64 + 300);
/// How long to wait for a heartbeat before a broker is reported as down. After a short pause of this process, the
/// sampler can run before the heartbeat thread.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(200);

/// Takes a sample in each interval, and pulls those of the peers, until the broker stops.
pub(crate) async fn run(broker: Weak<Broker>) {
    let Some(mut sampler) = broker.upgrade().map(|broker| Sampler::new(&broker)) else { return };

    while let Some(broker) = broker.upgrade().filter(|broker| !broker.stopping.is_set()) {
        let is_starting = (sampler.id.sequence as usize) < OUTBOX_SAMPLES;
        tokio::join!(calls::pull(&broker, is_starting), trail::pull(&broker, broker.live_peers()));

        // Intervals are aligned to the wall clock, so that those of all nodes coincide.
        let now_ms = broker.clock.now_ms();
        let wait_ms = STEP_MS - now_ms.rem_euclid(STEP_MS);
        sleep(Duration::from_millis(wait_ms.unsigned_abs())).await;

        let sample = sampler.sample(&broker, now_ms + wait_ms - STEP_MS).await;
        sampler.publish(&broker, sample);
        sleep(PULL_DELAY).await;
    }
}

/// The previous measurements. A sample is the difference between these and the current ones.
struct Sampler {
    id: SampleId,
    started_ms: i64,
    at: Instant,
    /// Each topic's records in, records out, bytes in and bytes out.
    counters: HashMap<Uuid, [u64; 4]>,
    latency: Vec<u64>,
    /// The busiest groups. Samples repeat them until lag is measured again.
    groups: Vec<(String, GroupLoad)>,
    committed: HashMap<Arc<str>, Committed>,
    /// The groups that were paused or resumed since lag was last measured.
    interrupted: HashSet<Arc<str>>,
    lag_measured: Instant,
    /// The sequence number of the next sample that measures lag.
    lag_due: u64,
    events_until_ms: i64,
    rebalances_until_ms: i64,
    brokers: BTreeMap<NodeId, SeenBroker>,
    is_controller: bool,
    /// Whether this node reached no majority of the brokers when it last checked which are up.
    is_cut_off: bool,
    /// Whether this process may have been paused during the last interval.
    was_paused: bool,
}

/// A summary of a group's committed offsets.
#[derive(Clone, Copy, Default)]
struct Committed {
    sum: i64,
    partitions: usize,
    last_seek_ms: Option<i64>,
    lost: i64,
}

impl Committed {
    fn of(topics: &[TopicLags]) -> Self {
        let mut committed = Self::default();
        for (position, figures) in topics.iter().flat_map(|topic| &topic.committed) {
            committed.sum = committed.sum.saturating_add(position.committed);
            committed.partitions += 1;
            committed.last_seek_ms = committed.last_seek_ms.max(position.seek_ms);
            committed.lost = committed.lost.saturating_add(figures.map_or(0, |figures| figures.loss.records));
        }
        committed
    }

    /// How far the offsets have advanced. `None` if the lag has changed for another reason than reading and writing.
    fn consumed_since(&self, earlier: &Self) -> Option<i64> {
        // Kafka's tools do not mark their seeks, but no consumer reads backwards.
        let has_sought = self.last_seek_ms > earlier.last_seek_ms || self.sum < earlier.sum;
        let is_comparable = self.partitions == earlier.partitions && self.lost <= earlier.lost && !has_sought;
        is_comparable.then(|| self.sum - earlier.sum)
    }
}

/// A broker at the time of the last sample.
struct SeenBroker {
    /// `None` until it is known.
    is_up: Option<bool>,
    state: NodeState,
}

impl Sampler {
    fn new(broker: &Broker) -> Self {
        let mut sampler = Self {
            id: SampleId { boot: entropy(), sequence: 0 },
            started_ms: broker.clock.now_ms(),
            at: Instant::now(),
            counters: HashMap::new(),
            latency: broker.metrics.produce_latency(),
            groups: Vec::new(),
            committed: HashMap::new(),
            interrupted: HashSet::new(),
            lag_measured: Instant::now(),
            lag_due: 0,
            events_until_ms: 0,
            rebalances_until_ms: 0,
            brokers: BTreeMap::new(),
            is_controller: false,
            is_cut_off: false,
            was_paused: false,
        };

        lock(&broker.state::<Monitor>().history).since_ms.get_or_insert(sampler.started_ms);
        sampler.measure_traffic(broker);
        sampler
    }

    async fn sample(&mut self, broker: &Arc<Broker>, start_ms: i64) -> Sample {
        self.id.sequence += 1;
        // Two long intervals in a row mean that the node is only slow, so the second does not count as a pause.
        self.was_paused = !self.was_paused && self.at.elapsed() > MAX_INTERVAL;

        let mut point = self.measure_traffic(broker);
        let latency = broker.metrics.produce_latency();
        for (count, (now, before)) in point.latency.iter_mut().zip(latency.iter().zip(&self.latency)) {
            *count = now.saturating_sub(*before).try_into().unwrap_or(u32::MAX);
        }
        self.latency = latency;

        let seems_down =
            |id: NodeId, seen: &SeenBroker| seen.is_up == Some(true) && !broker.node().is_alive(id);
        if self.brokers.iter().any(|(id, seen)| seems_down(*id, seen)) {
            sleep(HEARTBEAT_WAIT).await;
        }
        let mut events = self.cluster_events(broker);
        if self.id.sequence >= self.lag_due {
            events.extend(self.rebalances(broker));
            self.measure_lag(broker).await;
        }

        events.truncate(MAX_SAMPLE_EVENTS);
        point.groups.clone_from(&self.groups);
        point.keep_busiest();
        Sample { id: self.id, start_ms, point, events }
    }

    /// Adds a sample to this node's history, and offers it to the peers.
    fn publish(&self, broker: &Broker, mut sample: Sample) {
        let monitor = broker.state::<Monitor>();
        let mut history = lock(&monitor.history);
        let mut outbox = lock(&monitor.outbox);
        history.add(broker.node_id, &sample);
        history.age(broker.clock.now_ms());

        // To a broker that is cut off, all others seem down. They must not take its word for that.
        if self.is_cut_off {
            sample.events.retain(|event| !matches!(event.kind, EventKind::BrokerDown(_)));
        }
        if outbox.len() == OUTBOX_SAMPLES {
            outbox.pop_front();
        }
        outbox.push_back(sample);
    }

    /// Computes each topic's rates since the last call.
    fn measure_traffic(&mut self, broker: &Broker) -> Point {
        let seconds = mem::replace(&mut self.at, Instant::now()).elapsed().as_secs_f32().max(0.001);
        let previous = mem::take(&mut self.counters);

        let mut all_topics = Vec::new();
        let mut user_topics = Vec::new();
        for topic in broker.partitions().topics() {
            let counters = &topic.counters;
            let now =
                [&counters.messages_in, &counters.messages_out, &counters.bytes_in, &counters.bytes_out];
            let now = now.map(|counter| counter.load(Ordering::Relaxed));
            if now == [0; 4] {
                continue;
            }
            self.counters.insert(topic.id(), now);

            let before = previous.get(&topic.id()).copied().unwrap_or_default();
            if now == before {
                continue;
            }
            let [records_in, records_out, bytes_in, bytes_out] =
                std::array::from_fn(|index| now[index].saturating_sub(before[index]) as f32 / seconds);
            let traffic = Traffic { records_in, records_out, bytes_in, bytes_out };
            all_topics.push((topic.id(), traffic));
            if !is_listed_as_internal(topic.name()) {
                user_topics.push((topic.id(), traffic));
            }
        }
        lock(&broker.state::<Monitor>().latest).traffic = Arc::new(all_topics);

        let total = user_topics.iter().map(|(_, traffic)| *traffic).sum();
        Point { steps: 1, nodes: vec![(broker.node_id, total)], topics: user_topics, ..Point::default() }
    }

    /// Measures the lag of the groups that this node coordinates, and selects the busiest for the history.
    async fn measure_lag(&mut self, broker: &Arc<Broker>) {
        let lags = lag::of_all(broker).await;

        // One sample is skipped for each `OFFSETS_PER_STEP`: with 5,000 offsets, every third one measures lag.
        let offsets: usize = lags.iter().map(|topic| topic.committed.len()).sum();
        self.lag_due = self.id.sequence + 1 + (offsets / OFFSETS_PER_STEP) as u64;
        let seconds = mem::replace(&mut self.lag_measured, Instant::now()).elapsed().as_secs_f32();
        let previous = mem::take(&mut self.committed);
        let interrupted = mem::take(&mut self.interrupted);

        let mut by_group = HashMap::new();
        let mut bounds = Bounds::new();
        let mut loads = Vec::new();
        for of_group in lags.chunk_by(|a, b| a.group == b.group) {
            let group = &of_group[0].group;
            let topics: Vec<TopicLag> = of_group.iter().map(topic_lag).collect();
            let committed = Committed::of(of_group);
            for lags in of_group.iter().filter(|lags| lags.bounded() > 0) {
                bounds.entry(group.to_string()).or_default().push(lags.topic.id());
            }

            // A group without a load has a gap in the history, after which its trend begins anew.
            let is_known = topics.iter().all(|topic| !topic.is_partial);
            let is_charted = group.len() <= MAX_TEXT_BYTES && is_known && !interrupted.contains(group);
            if is_charted
                && let Some(earlier) = previous.get(group)
                && let Some(consumed) = committed.consumed_since(earlier)
            {
                loads.push((group, group_load(&topics, consumed as f32 / seconds)));
            }

            self.committed.insert(Arc::clone(group), committed);
            by_group.insert(Arc::clone(group), topics);
        }

        loads.sort_by(|(_, a), (_, b)| b.rank().total_cmp(&a.rank()));
        self.groups =
            loads.into_iter().take(MAX_SERIES).map(|(group, load)| (group.to_string(), load)).collect();
        let mut latest = lock(&broker.state::<Monitor>().latest);
        latest.lags = Arc::new(by_group);
        latest.bounds = Arc::new(bounds);
    }

    /// The changes of the controller, the brokers and the replicas since the last call.
    fn cluster_events(&mut self, broker: &Broker) -> Vec<Event> {
        let image = broker.node().metadata();
        let now_ms = broker.clock.now_ms();
        let mut events = Vec::new();
        let mut add = |at_ms, kind| events.push(Event { at_ms, node: broker.node_id, kind });

        if self.id.sequence == 1 {
            add(self.started_ms, EventKind::Started);
        }

        let is_controller = broker.node().is_active_controller();
        if is_controller && !self.is_controller {
            add(now_ms, EventKind::Controller);
        }
        self.is_controller = is_controller;

        let mut previous = mem::take(&mut self.brokers);
        for &id in image.brokers.keys() {
            let state = image.node_state(id);
            let before = previous.remove(&id).unwrap_or(SeenBroker { is_up: None, state });
            let is_up = self.is_up(broker, id, before.is_up);
            if is_up != before.is_up {
                match is_up {
                    Some(true) => add(now_ms, EventKind::BrokerUp(id)),
                    Some(false) => {
                        let ago_ms = broker.node().last_heard_ago(id).map_or(0, |ago| ago.as_millis() as i64);
                        add(now_ms - ago_ms, EventKind::BrokerDown(id));
                    }
                    None => {}
                }
            }
            if is_controller && state != before.state {
                add(now_ms, EventKind::BrokerState(id, state_name(state).to_owned()));
            }
            self.brokers.insert(id, SeenBroker { is_up, state });
        }

        self.is_cut_off = broker.node().is_cut_off();
        if is_controller {
            for id in previous.into_keys() {
                add(now_ms, EventKind::BrokerState(id, "removed".to_owned()));
            }
        }

        let interval = mem::replace(&mut self.events_until_ms, now_ms)..now_ms;
        for event in broker.node().events() {
            if interval.contains(&event.at_ms) {
                let partitions = event.partitions.into_iter().take(MAX_LISTED).collect();
                add(event.at_ms, EventKind::Replicas { what: event.what, count: event.count, partitions });
            }
        }
        events
    }

    /// Whether a broker is up. Returns `was_up` if its missing heartbeats prove nothing, because this node has just
    /// started or was paused.
    fn is_up(&self, broker: &Broker, id: NodeId, was_up: Option<bool>) -> Option<bool> {
        if broker.node().is_alive(id) {
            return Some(true);
        }
        let may_be_down = !self.was_paused && (was_up.is_some() || self.id.sequence > STARTUP_STEPS);
        if may_be_down { Some(false) } else { was_up }
    }

    /// The rebalances since the last call.
    fn rebalances(&mut self, broker: &Broker) -> Vec<Event> {
        let now_ms = broker.clock.now_ms();
        let interval = mem::replace(&mut self.rebalances_until_ms, now_ms)..now_ms;

        let mut events = Vec::new();
        for (group, rebalance) in broker.state::<Groups>().rebalances(broker, interval) {
            if matches!(rebalance.cause, RebalanceCause::PausesChanged) {
                self.interrupted.insert(Arc::clone(&group));
            }
            if events.len() == MAX_SAMPLE_EVENTS || group.len() > MAX_TEXT_BYTES {
                continue;
            }

            let cause = rebalance.cause.to_string();
            let cause = cause[..cause.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
            let kind = EventKind::Rebalance { group: group.to_string(), cause };
            events.push(Event { at_ms: rebalance.started_ms, node: broker.node_id, kind });
        }
        events
    }
}

fn topic_lag(lags: &TopicLags) -> TopicLag {
    TopicLag {
        topic: lags.topic.id(),
        lag: lags.lag(),
        behind_ms: lags.known().map(|(_, figures)| figures.behind_ms).max().unwrap_or(0),
        is_partial: lags.unavailable() + lags.uncommitted > 0,
    }
}

/// One measurement of a group, which has consumed `consumed` records per second.
fn group_load(topics: &[TopicLag], consumed: f32) -> GroupLoad {
    GroupLoad {
        count: 1,
        lag: topics.iter().map(|topic| topic.lag as f64).sum(),
        behind_ms: topics.iter().map(|topic| topic.behind_ms).max().unwrap_or(0) as f64,
        consumed,
        topics: (topics.len() <= MAX_GROUP_TOPICS).then(|| topics.iter().map(|lag| lag.topic).collect()),
    }
}

pub(crate) fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Serves => "up",
        NodeState::Maintenance => "maintenance",
        NodeState::Leaves => "decommissioning",
    }
}
