//! Time series of traffic, produce latency and lag.

use std::{collections::HashMap, hash::Hash, sync::Arc};

use alluvium_api::lag::{Step, TREND_PERIOD_MS, Trend};
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    lock,
    topics::api::find,
};
use replication::metadata::access::acl::{Operation::Describe, ResourceType::Group};
use uuid::Uuid;

use crate::monitoring::{
    Monitor,
    history::{COARSE_STEP_MS, FINE_MS, GroupLoad, Point, RETAINED_MS, STEP_MS, Traffic},
};

/// The most points in a series.
const MAX_POINTS: i64 = 180;

pub struct Selection {
    pub window_ms: i64,
    /// Selects one topic in place of the busiest.
    pub topic: Option<String>,
    /// Selects one group, and its topics, in place of the busiest.
    pub group: Option<String>,
    /// The most topics, and the most groups, to list.
    pub limit: usize,
}

/// A value for each interval, or `None` where there is no measurement.
type Series<T> = Vec<Option<T>>;

pub struct Timeline {
    pub start_ms: i64,
    pub step_ms: i64,
    /// The traffic of all topics. Without DESCRIBE on the cluster, that of the topics that the caller may describe.
    pub total: Series<Traffic>,
    /// The median and the 99th percentile in milliseconds. Empty without DESCRIBE on the cluster.
    pub produce_latency: Series<(f32, f32)>,
    pub topics: Vec<(Arc<str>, Series<Traffic>)>,
    /// Each group has its latest trend, whatever the window.
    pub groups: Vec<(String, Series<GroupSeries>, Trend)>,
}

#[derive(Clone, Copy)]
pub struct GroupSeries {
    pub lag: f64,
    /// A lower bound on the age of the oldest unconsumed record.
    pub behind_ms: f64,
    /// Records per second.
    pub consumed: f32,
}

/// The time series of the selected window, for the topics and groups that the caller may describe.
pub async fn history(caller: &Caller, selection: Selection) -> Result<Timeline, ServiceError> {
    let broker = &caller.broker;
    let access = AccessCheck::new(broker, &caller.context);
    if !(STEP_MS..=RETAINED_MS).contains(&selection.window_ms) {
        return Err(ServiceError::invalid("the window must be from 2s to 1h"));
    }

    let only_topic = match &selection.topic {
        Some(name) => Some(find(caller, name, false).await?.id()),
        None => None,
    };
    if let Some(group) = &selection.group {
        access.require(Describe, (Group, group))?;
    }

    let step_ms = step_ms_for(selection.window_ms);
    let (start_ms, until_ms, by_time, recent) = {
        let history = lock(&broker.state::<Monitor>().history);
        let nodes = history.sources.keys().filter(|node| broker.node().is_alive(**node)).count();
        let until_ms = history.complete_until(broker.clock.now_ms(), nodes);
        let start_ms = (until_ms - selection.window_ms).div_euclid(step_ms) * step_ms;
        let recent = history.points(until_ms - TREND_PERIOD_MS, until_ms, STEP_MS);
        (start_ms, until_ms, history.points(start_ms, until_ms, step_ms), recent)
    };
    let points: Vec<_> = (start_ms..until_ms).step_by(step_ms as usize).map(|at| by_time.get(&at)).collect();
    let recent_times = (until_ms - TREND_PERIOD_MS..until_ms).step_by(STEP_MS as usize);
    let recent_points: Vec<_> = recent_times.map(|at| recent.get(&at)).collect();

    let image = broker.node().metadata();
    let sees_cluster = access.is_allowed(Describe, CLUSTER);
    let may_describe =
        |id: &Uuid| image.topics_by_id.get(id).is_some_and(|topic| access.may_describe_topic(&topic.name));

    let all_traffic = by_time.values().flat_map(|point| &point.topics);
    let mut topic_ids = busiest(all_traffic.map(|(id, traffic)| (*id, f64::from(traffic.bytes()))));
    topic_ids.retain(may_describe);
    let total = series(&points, |point| {
        let traffic = if sees_cluster {
            point.nodes.iter().map(|(_, traffic)| *traffic).sum()
        } else {
            let visible = point.topics.iter().filter(|(id, _)| topic_ids.contains(id));
            visible.map(|(_, traffic)| *traffic).sum()
        };
        Some(average(point, traffic))
    });

    let all_loads = || by_time.values().flat_map(|point| &point.groups);
    let mut group_ids = busiest(all_loads().map(|(id, load)| (id, load.rank())));
    group_ids.retain(|id| {
        selection.group.as_ref().is_none_or(|only| only == *id) && access.is_allowed(Describe, (Group, id))
    });

    if let Some(group) = &selection.group {
        let loads = all_loads().filter(|(id, _)| id == group);
        let latest_topics = loads.filter_map(|(_, load)| load.topics.clone()).next_back();
        topic_ids = latest_topics.unwrap_or_default().into_iter().filter(may_describe).collect();
    }
    if let Some(id) = only_topic {
        topic_ids = vec![id];
    }

    let mut topics = Vec::new();
    for id in topic_ids.into_iter().take(selection.limit) {
        if let Some(topic) = image.topics_by_id.get(&id) {
            topics.push((Arc::clone(&topic.name), series(&points, |point| topic_traffic(point, id))));
        }
    }

    // A group's lag is a sum over its topics, so the caller must be allowed to describe them all.
    let is_visible = |load: &GroupLoad| {
        !access.is_checked() || load.topics.as_ref().map_or(sees_cluster, |ids| ids.iter().all(may_describe))
    };
    let mut groups = Vec::new();
    for id in group_ids {
        if groups.len() == selection.limit {
            break;
        }
        let load_in = |point: &Point| {
            let (_, load) = point.groups.iter().find(|(group, load)| group == id && is_visible(load))?;
            Some(average_load(load))
        };
        let loads = series(&points, load_in);
        if loads.iter().any(Option::is_some) {
            let steps = series(&recent_points, |point| {
                load_in(point).map(|load| Step { lag: load.lag, consumed: load.consumed.into() })
            });
            groups.push((id.clone(), loads, Trend::of(&steps, STEP_MS)));
        }
    }

    let latency = |point: &Point| point.latency_ms(0.5).zip(point.latency_ms(0.99));
    let produce_latency = if sees_cluster { series(&points, latency) } else { Vec::new() };
    Ok(Timeline { start_ms, step_ms, total, produce_latency, topics, groups })
}

/// The length of an interval. Beyond `FINE_MS`, it is the smallest multiple of `COARSE_STEP_MS` that divides the window
/// into at most `MAX_POINTS` intervals.
fn step_ms_for(window_ms: i64) -> i64 {
    if window_ms <= FINE_MS {
        return STEP_MS;
    }
    let span_ms = MAX_POINTS * COARSE_STEP_MS;
    (window_ms + span_ms - 1) / span_ms * COARSE_STEP_MS
}

/// A topic that the point does not list was idle, unless the point omits topics.
fn topic_traffic(point: &Point, id: Uuid) -> Option<Traffic> {
    match point.topics.iter().find(|(topic, _)| *topic == id) {
        Some((_, traffic)) => Some(average(point, *traffic)),
        None if point.omits_topics => None,
        None => Some(Traffic::default()),
    }
}

fn average_load(load: &GroupLoad) -> GroupSeries {
    let count = f64::from(load.count.max(1));
    GroupSeries {
        lag: load.lag / count,
        behind_ms: load.behind_ms / count,
        consumed: load.consumed / count as f32,
    }
}

fn series<T>(points: &[Option<&Point>], of: impl Fn(&Point) -> Option<T>) -> Series<T> {
    points.iter().map(|point| of((*point)?)).collect()
}

/// A point holds the sums of `steps` samples.
fn average(point: &Point, sum: Traffic) -> Traffic {
    let [records_in, records_out, bytes_in, bytes_out] =
        [sum.records_in, sum.records_out, sum.bytes_in, sum.bytes_out]
            .map(|rate| rate / point.steps.max(1) as f32);
    Traffic { records_in, records_out, bytes_in, bytes_out }
}

/// The distinct keys, by descending sum of their weights.
fn busiest<K: Hash + Ord>(weights: impl Iterator<Item = (K, f64)>) -> Vec<K> {
    let mut sums: HashMap<K, f64> = HashMap::new();
    for (key, weight) in weights {
        *sums.entry(key).or_default() += weight;
    }

    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by(|a, b| b.1.total_cmp(&a.1).then_with(|| a.0.cmp(&b.0)));
    sums.into_iter().map(|(key, _)| key).collect()
}
