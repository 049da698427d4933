//! One hour of the cluster's traffic, latency and lag, in bounded memory.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    ops::AddAssign,
};

use alluvium_service_core::metrics::SECONDS;
use replication::NodeId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::events::{Event, EventLog};

/// The sampling interval.
pub(crate) const STEP_MS: i64 = 2_000;
/// Points older than this are merged into points of `COARSE_STEP_MS`.
pub(crate) const FINE_MS: i64 = 300_000;
pub(crate) const COARSE_STEP_MS: i64 = 10_000;
pub(crate) const RETAINED_MS: i64 = 3_600_000;
/// The number of topics, and of groups, that a point lists.
pub(crate) const MAX_SERIES: usize = 32;

/// Rates per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Traffic {
    pub records_in: f32,
    pub records_out: f32,
    pub bytes_in: f32,
    pub bytes_out: f32,
}

impl AddAssign for Traffic {
    fn add_assign(&mut self, other: Self) {
        self.records_in += other.records_in;
        self.records_out += other.records_out;
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
    }
}

impl std::iter::Sum for Traffic {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        let mut total = Self::default();
        for traffic in all {
            total += traffic;
        }
        total
    }
}

impl Traffic {
    pub(crate) fn bytes(&self) -> f32 {
        self.bytes_in + self.bytes_out
    }
}

/// The sums of `count` measurements of a consumer group or a queue.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupLoad {
    pub(crate) count: u32,
    pub(crate) lag: f64,
    pub(crate) behind_ms: f64,
    /// Records consumed per second.
    pub(crate) consumed: f32,
    /// The group's topics, for authorization. `None` if there are too many to list.
    pub(crate) topics: Option<Vec<Uuid>>,
}

impl GroupLoad {
    /// Orders groups by how busy they are. The sum has no unit.
    pub(crate) fn rank(&self) -> f64 {
        self.lag + f64::from(self.consumed)
    }
}

/// The sums of the samples in a time span. Divide a rate by `steps` to get its average.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Point {
    /// The number of sampling intervals that this point has data for.
    pub(crate) steps: u32,
    /// The traffic of all topics but the internal ones, by node ID.
    pub(crate) nodes: Vec<(NodeId, Traffic)>,
    pub(crate) topics: Vec<(Uuid, Traffic)>,
    /// Whether `topics` omits a topic that had traffic.
    pub(crate) omits_topics: bool,
    pub(crate) groups: Vec<(String, GroupLoad)>,
    /// Produce requests by duration. The buckets end at `SECONDS`, and the last one has no end.
    pub(crate) latency: [u32; SECONDS.len() + 1],
}

/// Adds each value of `from` to the one with the same key in `into`, or appends it.
fn merge<K: Clone + PartialEq, V: Clone>(into: &mut Vec<(K, V)>, from: &[(K, V)], add: impl Fn(&mut V, &V)) {
    for (key, value) in from {
        match into.iter_mut().find(|(known, _)| known == key) {
            Some((_, sum)) => add(sum, value),
            None => into.push((key.clone(), value.clone())),
        }
    }
}

impl Point {
    /// Adds everything but `steps`.
    fn add(&mut self, other: &Self) {
        merge(&mut self.nodes, &other.nodes, |sum, traffic| *sum += *traffic);
        merge(&mut self.topics, &other.topics, |sum, traffic| *sum += *traffic);
        merge(&mut self.groups, &other.groups, |sum, load| {
            sum.count += load.count;
            sum.lag += load.lag;
            sum.behind_ms += load.behind_ms;
            sum.consumed += load.consumed;
            if sum.topics != load.topics {
                sum.topics = None;
            }
        });

        self.omits_topics |= other.omits_topics;
        for (sum, count) in self.latency.iter_mut().zip(other.latency) {
            *sum = sum.saturating_add(count);
        }
        self.keep_busiest();
    }

    /// Keeps the `MAX_SERIES` busiest topics, and as many groups.
    pub(crate) fn keep_busiest(&mut self) {
        self.omits_topics |= self.topics.len() > MAX_SERIES;
        self.topics.sort_by(|(_, a), (_, b)| b.bytes().total_cmp(&a.bytes()));
        self.topics.truncate(MAX_SERIES);
        self.topics.shrink_to_fit();

        self.groups.sort_by(|(_, a), (_, b)| b.rank().total_cmp(&a.rank()));
        self.groups.truncate(MAX_SERIES);
        self.groups.shrink_to_fit();
    }

    /// Estimates a quantile of the produce latency by interpolating within its bucket.
    ///
    /// Of 10 requests, with 3 below 10 ms and 4 from 10 to 20 ms, the median is the second of those 4, which gives 15 ms.
    pub(crate) fn latency_ms(&self, quantile: f64) -> Option<f32> {
        let mut rank = quantile * self.latency.iter().map(|count| f64::from(*count)).sum::<f64>();
        for (bucket, count) in self.latency.iter().map(|count| f64::from(*count)).enumerate() {
            if count > 0.0 && rank <= count {
                let low_seconds = bucket.checked_sub(1).map_or(0.0, |below| SECONDS[below]);
                let high_seconds = SECONDS.get(bucket).copied().unwrap_or(low_seconds);
                return Some(((low_seconds + (high_seconds - low_seconds) * rank / count) * 1e3) as f32);
            }
            rank -= count;
        }
        None
    }
}

/// Identifies a node's sample. Unlike a time, it is not affected by a clock that moves back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SampleId {
    /// Differs each time that the node starts.
    pub(crate) boot: u64,
    pub(crate) sequence: u64,
}

impl SampleId {
    /// Whether this sample is newer than `known`. One of another boot always counts as newer.
    pub(crate) fn follows(self, known: Self) -> bool {
        self.boot != known.boot || self.sequence > known.sequence
    }
}

/// What one node measured in one interval.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) id: SampleId,
    pub(crate) start_ms: i64,
    pub(crate) point: Point,
    pub(crate) events: Vec<Event>,
}

/// What is known about a node that reports samples.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) last: SampleId,
    pub(crate) http_url: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    /// When this node, or the node whose history it copied, began to collect samples.
    pub(crate) since_ms: Option<i64>,
    /// The points of the last `FINE_MS`, by start time.
    fine: BTreeMap<i64, Point>,
    /// The older, merged points.
    coarse: BTreeMap<i64, Point>,
    pub(crate) sources: BTreeMap<NodeId, Source>,
    pub(crate) events: EventLog,
}

/// Adds `point` and its steps to the point of length `step_ms` that contains `start_ms`.
fn add_steps(points: &mut BTreeMap<i64, Point>, start_ms: i64, step_ms: i64, point: &Point) {
    let sum = points.entry(start_ms - start_ms.rem_euclid(step_ms)).or_default();
    sum.add(point);
    sum.steps += point.steps;
}

impl History {
    /// Adds a node's sample, unless it has been added before.
    pub(crate) fn add(&mut self, node: NodeId, sample: &Sample) {
        let source = self.sources.entry(node).or_default();
        if !sample.id.follows(source.last) {
            return;
        }
        source.last = sample.id;

        match self.fine.entry(sample.start_ms) {
            Entry::Vacant(entry) => _ = entry.insert(sample.point.clone()),
            // After its clock has moved back, a node reports an interval for the second time.
            Entry::Occupied(entry) if entry.get().nodes.iter().any(|(known, _)| *known == node) => {}
            Entry::Occupied(entry) => entry.into_mut().add(&sample.point),
        }

        for event in &sample.events {
            self.events.add(event);
        }
    }

    /// Merges old points, and drops those that have expired or lie in the future.
    pub(crate) fn age(&mut self, now_ms: i64) {
        // `split_off` removes the points from this time on, which a clock that was ahead has left.
        self.fine.split_off(&(now_ms + FINE_MS));
        self.coarse.split_off(&now_ms);

        let fine_since_ms = now_ms - FINE_MS - COARSE_STEP_MS;
        while let Some(oldest) = self.fine.first_entry()
            && *oldest.key() < fine_since_ms
        {
            let (start_ms, point) = oldest.remove_entry();
            add_steps(&mut self.coarse, start_ms, COARSE_STEP_MS, &point);
        }

        self.coarse = self.coarse.split_off(&(now_ms - RETAINED_MS));
    }

    /// The end of the last interval that `nodes` nodes have reported. A later one would look like a drop in traffic.
    /// Waits for no more than two intervals.
    ///
    /// At 21 s, the result is 20 s if the interval from 18 s is complete, 18 s if only the one from 16 s is, and else 16 s.
    pub(crate) fn complete_until(&self, now_ms: i64, nodes: usize) -> i64 {
        let last = now_ms - now_ms.rem_euclid(STEP_MS) - STEP_MS;
        let is_complete = |start: &i64| self.fine.get(start).is_some_and(|point| point.nodes.len() >= nodes);
        [last, last - STEP_MS].into_iter().find(is_complete).unwrap_or(last - 2 * STEP_MS) + STEP_MS
    }

    /// The points in `from_ms..until_ms`, merged into points of `step_ms`.
    pub(crate) fn points(&self, from_ms: i64, until_ms: i64, step_ms: i64) -> BTreeMap<i64, Point> {
        let mut points = BTreeMap::new();
        for (start_ms, point) in
            self.coarse.range(from_ms..until_ms).chain(self.fine.range(from_ms..until_ms))
        {
            add_steps(&mut points, *start_ms, step_ms, point);
        }
        points
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(node: NodeId, step: i64, topics: u128) -> Sample {
        let traffic = |bytes_in| Traffic { bytes_in, ..Traffic::default() };
        let mut point = Point {
            steps: 1,
            nodes: vec![(node, traffic(100.0))],
            topics: (0..topics).map(|at| (Uuid::from_u128(at), traffic(at as f32))).collect(),
            ..Point::default()
        };
        point.keep_busiest();
        let id = SampleId { boot: 1, sequence: step.unsigned_abs() };
        Sample { id, start_ms: step * STEP_MS, point, events: Vec::new() }
    }

    #[test]
    fn two_hours_of_samples_stay_within_the_bound_and_keep_their_averages() {
        let (mut history, steps) = (History::default(), 2 * RETAINED_MS / STEP_MS);
        for step in 0..steps {
            for node in [1, 2, 2].map(NodeId) {
                history.add(node, &sample(node, step, 40));
            }
            history.age(step * STEP_MS);
        }
        assert!(history.fine.len() + history.coarse.len() <= 490);
        let points = history.points(0, steps * STEP_MS, 20_000);
        assert!((180..=181).contains(&points.len()), "{}", points.len());
        for point in points.values() {
            let total: Traffic = point.nodes.iter().map(|(_, traffic)| *traffic).sum();
            assert_eq!(total.bytes_in / point.steps as f32, 200.0, "a repeated sample counts once");
            assert_eq!((point.topics.len(), point.omits_topics), (MAX_SERIES, true));
            assert_eq!(point.topics[0].0, Uuid::from_u128(39));
        }
    }

    #[test]
    fn an_interval_is_shown_once_every_node_has_reported_it() {
        let mut history = History::default();
        for (node, step) in [(1, 8), (2, 8), (1, 9)] {
            history.add(NodeId(node), &sample(NodeId(node), step, 0));
        }
        assert_eq!([1, 2].map(|nodes| history.complete_until(10 * STEP_MS + 1, nodes) / STEP_MS), [10, 9]);
        assert_eq!(history.complete_until(20 * STEP_MS, 2) / STEP_MS, 18, "silence becomes a gap");
    }

    #[test]
    fn latency_quantiles_lie_in_their_buckets() {
        let mut point = Point::default();
        assert_eq!(point.latency_ms(0.5), None);
        let bucket = |seconds| SECONDS.iter().position(|bound| *bound == seconds).expect("a bucket");
        (point.latency[bucket(0.005)], point.latency[bucket(1.0)]) = (98, 2);
        assert!((2.5..5.0).contains(&point.latency_ms(0.5).expect("a median")));
        assert!((500.0..=1000.0).contains(&point.latency_ms(0.99).expect("a quantile")));
    }
}
