//! Measures this node's traffic, produce latency, consumer lag and events at a fixed interval.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use alluvium_clock::entropy;
use alluvium_config::topic_names::is_listed_as_internal;
use alluvium_service_core::{
    access::trail,
    broker::{Broker, BrokerInternals},
    groups::{Groups, lag},
    lock,
};
use replication::cluster::placement::NodeState;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::{
    Monitor, calls,
    events::{Event, EventKind},
    history::{GroupLoad, MAX_SERIES, Point, STEP_MS, Sample, SampleId, Traffic},
    report::TopicLag,
};

/// A peer that is unreachable for longer than this many intervals misses samples.
pub(super) const OUTBOX_SAMPLES: usize = 30;
/// How long to give the peers for their own samples before asking for them.
const PULL_DELAY: Duration = Duration::from_millis(250);
/// Lag is measured less often if there are more committed offsets than this per interval, which bounds its cost.
const OFFSETS_PER_STEP: usize = 2_000;
/// A group with a longer ID has no history, and the texts of events are cut to this length.
const MAX_TEXT_BYTES: usize = 255;
const MAX_GROUP_TOPICS: usize = 8;
const MAX_SAMPLE_EVENTS: usize = 50;
/// A broker that this node has never heard from counts as down after this many intervals.
const STARTUP_STEPS: u64 = 5;
/// After a longer interval, the process may have been paused, so that missing heartbeats say nothing about the others.
const MAX_INTERVAL: Duration = Duration::from_millis(STEP_MS as u64 + 300);
/// How long to wait for a heartbeat before a broker is reported as down. After a short pause of this process, the
/// sampler can run before the heartbeat thread.
const HEARTBEAT_WAIT: Duration = Duration::from_millis(200);

pub(crate) async fn run(broker: Weak<Broker>) {
    let Some(mut sampler) = broker.upgrade().map(|it| Sampler::new(&it)) else { return };
    while let Some(broker) = broker.upgrade().filter(|it| !it.stopping.is_set()) {
        let is_starting = (sampler.id.sequence as usize) < OUTBOX_SAMPLES;
        tokio::join!(calls::pull(&broker, is_starting), trail::pull(&broker, broker.live_peers()));
        // Intervals are aligned to the wall clock, so that those of all nodes coincide.
        let now_ms = broker.clock.now_ms();
        let wait_ms = STEP_MS - now_ms.rem_euclid(STEP_MS);
        sleep(Duration::from_millis(wait_ms.unsigned_abs())).await;
        let mut sample = sampler.sample(&broker, now_ms + wait_ms - STEP_MS).await;
        {
            let (mut history, mut outbox) =
                (lock(&broker.state::<Monitor>().history), lock(&broker.state::<Monitor>().outbox));
            history.add(broker.node_id, &sample);
            history.age(broker.clock.now_ms());
            // To a broker that is cut off, all others seem down. They must not take its word for that.
            sample.events.retain(|it| !(sampler.is_cut_off && matches!(it.kind, EventKind::BrokerDown(_))));
            if outbox.len() == OUTBOX_SAMPLES {
                outbox.pop_front();
            }
            outbox.push_back(sample);
        }
        sleep(PULL_DELAY).await;
    }
}

/// The previous measurements, from which the next sample differs.
struct Sampler {
    id: SampleId,
    started_ms: i64,
    at: Instant,
    counters: HashMap<Uuid, [u64; 4]>,
    latency: Vec<u64>,
    /// The busiest groups. Samples repeat them until lag is measured again.
    groups: Vec<(String, GroupLoad)>,
    /// The sum of each group's committed offsets, with their number.
    committed: HashMap<Arc<str>, (i64, usize)>,
    lag_measured: Instant,
    lag_due: u64,
    events_until_ms: i64,
    rebalances_until_ms: i64,
    /// Whether each broker was up, if that is known yet, and its state.
    brokers: BTreeMap<i32, (Option<bool>, NodeState)>,
    is_controller: bool,
    /// Whether this node reached no majority of the brokers when it last checked which are up.
    is_cut_off: bool,
    was_paused: bool,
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

    async fn sample(&mut self, broker: &Broker, start_ms: i64) -> Sample {
        self.id.sequence += 1;
        // If every interval is long, the node is only slow.
        self.was_paused = !self.was_paused && self.at.elapsed() > MAX_INTERVAL;
        let mut point = self.measure_traffic(broker);
        let latency = broker.metrics.produce_latency();
        for (count, (now, before)) in point.latency.iter_mut().zip(latency.iter().zip(&self.latency)) {
            *count = now.saturating_sub(*before).try_into().unwrap_or(u32::MAX);
        }
        self.latency = latency;
        if self.brokers.iter().any(|(id, (was_up, _))| *was_up == Some(true) && !broker.node().is_alive(*id))
        {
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

    fn measure_traffic(&mut self, broker: &Broker) -> Point {
        let seconds = std::mem::replace(&mut self.at, Instant::now()).elapsed().as_secs_f32().max(0.001);
        let (before, mut all, mut topics) = (std::mem::take(&mut self.counters), Vec::new(), Vec::new());
        for topic in broker.partitions().topics() {
            let it = &topic.counters;
            let now = [&it.messages_in, &it.messages_out, &it.bytes_in, &it.bytes_out];
            let now = now.map(|counter| counter.load(Ordering::Relaxed));
            if now == [0; 4] {
                continue;
            }
            self.counters.insert(topic.id(), now);
            let before = before.get(&topic.id()).copied().unwrap_or_default();
            if now != before {
                let [records_in, records_out, bytes_in, bytes_out] =
                    std::array::from_fn(|at| now[at].saturating_sub(before[at]) as f32 / seconds);
                let traffic = Traffic { records_in, records_out, bytes_in, bytes_out };
                all.push((topic.id(), traffic));
                if !is_listed_as_internal(topic.name()) {
                    topics.push((topic.id(), traffic));
                }
            }
        }
        lock(&broker.state::<Monitor>().latest).traffic = Arc::new(all);
        let total = topics.iter().map(|(_, traffic)| *traffic).sum();
        Point { steps: 1, nodes: vec![(broker.node_id, total)], topics, ..Point::default() }
    }

    async fn measure_lag(&mut self, broker: &Broker) {
        let lag::Lags { known: mut lags, unknown } = lag::lags(broker).await;
        let partial: HashSet<_> =
            unknown.iter().map(|it| (Arc::clone(&it.group), Arc::clone(&it.topic))).collect();
        if !unknown.is_empty() {
            lags.extend(unknown);
            lags.sort_by(|a, b| (&a.group, &a.topic).cmp(&(&b.group, &b.topic)));
        }
        self.lag_due = self.id.sequence + 1 + (lags.len() / OFFSETS_PER_STEP) as u64;
        let seconds = std::mem::replace(&mut self.lag_measured, Instant::now()).elapsed().as_secs_f32();
        let (before, mut by_group, mut loads) =
            (std::mem::take(&mut self.committed), HashMap::new(), Vec::new());
        for of_group in lags.chunk_by(|a, b| a.group == b.group) {
            let topics = of_group.chunk_by(|a, b| a.topic == b.topic).filter_map(|of_topic| {
                Some(TopicLag {
                    topic: broker.partitions().topic(&of_topic[0].topic)?.id(),
                    lag: of_topic.iter().map(|it| it.lag).fold(0, i64::saturating_add),
                    behind_ms: of_topic.iter().map(|it| it.behind_ms).max()?,
                    is_partial: partial
                        .contains(&(Arc::clone(&of_topic[0].group), Arc::clone(&of_topic[0].topic))),
                })
            });
            let group = &of_group[0].group;
            let topics: Vec<_> = topics.collect();
            let committed = of_group.iter().map(|it| it.committed).fold(0, i64::saturating_add);
            // The sums are comparable only if they cover the same partitions.
            let earlier = before.get(group).filter(|(_, count)| *count == of_group.len());
            // What is not known is a gap in the history.
            let is_charted = group.len() <= MAX_TEXT_BYTES && !topics.iter().any(|it| it.is_partial);
            let baseline = if is_charted { earlier } else { None };
            let load = baseline.map(|(earlier, _)| GroupLoad {
                count: 1,
                lag: topics.iter().map(|it| it.lag as f64).sum(),
                behind_ms: topics.iter().map(|it| it.behind_ms).max().unwrap_or(0) as f64,
                consumed: committed.saturating_sub(*earlier).max(0) as f32 / seconds,
                topics: (topics.len() <= MAX_GROUP_TOPICS)
                    .then(|| topics.iter().map(|it| it.topic).collect()),
            });
            loads.extend(load.map(|it| (group, it)));
            self.committed.insert(Arc::clone(group), (committed, of_group.len()));
            by_group.insert(Arc::clone(group), topics);
        }
        loads.sort_by(|a, b| b.1.rank().total_cmp(&a.1.rank()));
        self.groups = loads.into_iter().take(MAX_SERIES).map(|(group, it)| (group.to_string(), it)).collect();
        lock(&broker.state::<Monitor>().latest).lags = Arc::new(by_group);
    }

    fn cluster_events(&mut self, broker: &Broker) -> Vec<Event> {
        let (image, node, now_ms) = (broker.node().metadata(), broker.node_id, broker.clock.now_ms());
        let (mut before, mut events) = (std::mem::take(&mut self.brokers), Vec::new());
        let mut add = |at_ms, kind| events.push(Event { at_ms, node, kind });
        if self.id.sequence == 1 {
            add(self.started_ms, EventKind::Started);
        }
        let is_controller = broker.node().is_active_controller();
        if is_controller && !self.is_controller {
            add(now_ms, EventKind::Controller);
        }
        self.is_controller = is_controller;
        for &id in image.brokers.keys() {
            let state = image.node_state(id);
            let (was_up, earlier_state) = before.remove(&id).unwrap_or((None, state));
            let may_be_down = !self.was_paused && (was_up.is_some() || self.id.sequence > STARTUP_STEPS);
            let is_up = Some(broker.node().is_alive(id)).filter(|is_up| *is_up || may_be_down).or(was_up);
            let change = if is_up == was_up { None } else { is_up };
            match change {
                Some(true) => add(now_ms, EventKind::BrokerUp(id)),
                Some(false) => {
                    let ago_ms = broker.node().last_heard_ago(id).map_or(0, |it| it.as_millis() as i64);
                    add(now_ms - ago_ms, EventKind::BrokerDown(id));
                }
                None => {}
            }
            if is_controller && state != earlier_state {
                add(now_ms, EventKind::BrokerState(id, state_name(state).to_owned()));
            }
            self.brokers.insert(id, (is_up, state));
        }
        self.is_cut_off = broker.node().is_cut_off();
        if is_controller {
            for id in before.into_keys() {
                add(now_ms, EventKind::BrokerState(id, "removed".to_owned()));
            }
        }
        let new = std::mem::replace(&mut self.events_until_ms, now_ms)..now_ms;
        for it in broker.node().events().into_iter().filter(|it| new.contains(&it.at_ms)) {
            let partitions =
                it.partitions.into_iter().take(alluvium_service_core::health::MAX_LISTED).collect();
            add(it.at_ms, EventKind::Replicas { what: it.what, count: it.count, partitions });
        }
        events
    }

    fn rebalances(&mut self, broker: &Broker) -> Vec<Event> {
        let now_ms = broker.clock.now_ms();
        let new = std::mem::replace(&mut self.rebalances_until_ms, now_ms)..now_ms;
        let rebalances = broker.state::<Groups>().rebalances(broker, new).into_iter();
        let events = rebalances.filter(|(group, _)| group.len() <= MAX_TEXT_BYTES).map(|(group, it)| {
            let cause = it.cause.to_string();
            let cause = cause[..cause.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
            let kind = EventKind::Rebalance { group: group.to_string(), cause };
            Event { at_ms: it.started_ms, node: broker.node_id, kind }
        });
        events.take(MAX_SAMPLE_EVENTS).collect()
    }
}

pub(crate) fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Serves => "up",
        NodeState::Maintenance => "maintenance",
        NodeState::Leaves => "decommissioning",
    }
}
