//! Time series of traffic, produce latency and lag.

use std::{collections::HashMap, hash::Hash, sync::Arc};

use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    lock,
    topics::api::find,
};
use replication::metadata::access::acl::{Operation::Describe, ResourceType::Group};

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
    pub groups: Vec<(String, Series<GroupSeries>)>,
}

#[derive(Clone, Copy)]
pub struct GroupSeries {
    pub lag: f64,
    pub behind_ms: f64,
    /// Records per second.
    pub consumed: f32,
}

pub async fn history(caller: &Caller, selection: Selection) -> Result<Timeline, ServiceError> {
    let (broker, access) = (&caller.broker, AccessCheck::new(&caller.broker, &caller.context));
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
    let step_ms = match selection.window_ms {
        ..=FINE_MS => STEP_MS,
        window_ms => {
            (window_ms + MAX_POINTS * COARSE_STEP_MS - 1) / (MAX_POINTS * COARSE_STEP_MS) * COARSE_STEP_MS
        }
    };
    let (start_ms, until_ms, by_time) = {
        let history = lock(&broker.state::<Monitor>().history);
        let nodes = history.sources.keys().filter(|node| broker.node().is_alive(**node)).count();
        let until_ms = history.complete_until(broker.clock.now_ms(), nodes);
        let start_ms = (until_ms - selection.window_ms).div_euclid(step_ms) * step_ms;
        (start_ms, until_ms, history.points(start_ms, until_ms, step_ms))
    };
    let points: Vec<_> = (start_ms..until_ms).step_by(step_ms as usize).map(|at| by_time.get(&at)).collect();
    let (image, sees_cluster) = (broker.node().metadata(), access.is_allowed(Describe, CLUSTER));
    let mut topics =
        busiest(by_time.values().flat_map(|it| &it.topics).map(|(id, it)| (*id, it.bytes().into())));
    let may_describe =
        |id: &_| image.topics_by_id.get(id).is_some_and(|it| access.may_describe_topic(&it.name));
    topics.retain(may_describe);
    let total = series(&points, |point| {
        let traffic = if sees_cluster {
            point.nodes.iter().map(|(_, traffic)| *traffic).sum()
        } else {
            let visible = point.topics.iter().filter(|(id, _)| topics.contains(id));
            visible.map(|(_, traffic)| *traffic).sum()
        };
        Some(average(point, traffic))
    });
    // A group's lag is a sum over its topics, so the caller must be allowed to describe them all.
    let is_visible = |load: &GroupLoad| {
        !access.is_checked() || load.topics.as_ref().map_or(sees_cluster, |ids| ids.iter().all(may_describe))
    };
    let loads = || by_time.values().flat_map(|it| &it.groups);
    let mut groups = busiest(loads().map(|(id, it)| (id, it.rank())));
    groups.retain(|id| {
        selection.group.as_ref().is_none_or(|only| only == *id) && access.is_allowed(Describe, (Group, id))
    });
    if let Some(group) = &selection.group {
        let latest =
            loads().filter(|(id, _)| id == group).filter_map(|(_, it)| it.topics.clone()).next_back();
        topics = latest.unwrap_or_default().into_iter().filter(may_describe).collect();
    }
    let topics =
        only_topic.map_or(topics, |id| vec![id]).into_iter().take(selection.limit).filter_map(|id| {
            let traffic = series(&points, |point| match point.topics.iter().find(|it| it.0 == id) {
                Some((_, traffic)) => Some(average(point, *traffic)),
                None => (!point.omits_topics).then(Traffic::default),
            });
            Some((Arc::clone(&image.topics_by_id.get(&id)?.name), traffic))
        });
    let groups = groups.into_iter().map(|id| {
        let loads = series(&points, |point| {
            let (_, load) = point.groups.iter().find(|it| it.0 == *id && is_visible(&it.1))?;
            let count = f64::from(load.count.max(1));
            let consumed = load.consumed / count as f32;
            Some(GroupSeries { lag: load.lag / count, behind_ms: load.behind_ms / count, consumed })
        });
        (id.clone(), loads)
    });
    let latency = |point: &Point| point.latency_ms(0.5).zip(point.latency_ms(0.99));
    Ok(Timeline {
        start_ms,
        step_ms,
        total,
        produce_latency: if sees_cluster { series(&points, latency) } else { Vec::new() },
        topics: topics.collect(),
        groups: groups.filter(|(_, loads)| loads.iter().any(Option::is_some)).take(selection.limit).collect(),
    })
}

fn series<T>(points: &[Option<&Point>], of: impl Fn(&Point) -> Option<T>) -> Series<T> {
    points.iter().map(|point| of((*point)?)).collect()
}

fn average(point: &Point, sum: Traffic) -> Traffic {
    let [records_in, records_out, bytes_in, bytes_out] =
        [sum.records_in, sum.records_out, sum.bytes_in, sum.bytes_out]
            .map(|it| it / point.steps.max(1) as f32);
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
