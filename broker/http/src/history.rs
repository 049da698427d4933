//! Endpoints for the last hour of traffic and lag, and for recent events.

use std::cmp::Reverse;

use alluvium_api::{
    history::{
        Change, ChangedSetting, Event, EventKind, Events, GroupSeries, History, TopicSeries, TrafficSeries,
    },
    lag::Status,
};
use alluvium_formats::time::parse_duration;
use alluvium_service::{
    error::ServiceError,
    operations::monitoring::{self, Selection, SettingChange, Traffic},
};
use axum::Json;
use serde::Deserialize;

use crate::{Reply, User, openapi::routes, parameters::Query};

const DEFAULT_WINDOW: &str = "5m";
/// How many topics, and how many groups, a history lists.
const DEFAULT_SERIES: usize = 8;
const MAX_SERIES: usize = 32;
const DEFAULT_EVENTS: usize = 1000;

routes! {
    get "/v1/history" => history,
    get "/v1/events" => events,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct HistoryParams {
    /// How far back to go: `5m` (the default), and at most `1h`.
    window: Option<String>,
    /// List this topic in place of the busiest.
    topic: Option<String>,
    /// List this group or queue, and its topics, in place of the busiest.
    group: Option<String>,
    /// The most topics, and the most groups, to list (default 8, at most 32).
    limit: Option<usize>,
}

/// Show the cluster's traffic, produce latency and lag over the last hour
///
/// Each interval has figures for the 32 busiest topics and groups.
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/history", params(HistoryParams),
    responses((status = 200, body = History), (status = "default", body = crate::Failure))))]
async fn history(user: User, Query(query): Query<HistoryParams>) -> Reply<History> {
    let window = query.window.as_deref().unwrap_or(DEFAULT_WINDOW);
    let window_ms = parse_duration(window).ok_or_else(|| {
        ServiceError::invalid(format!("window={window:.100} is not a duration such as 15m"))
    })?;
    let limit = query.limit.unwrap_or(DEFAULT_SERIES).min(MAX_SERIES);
    let selection = Selection { window_ms, topic: query.topic, group: query.group, limit };
    let timeline = monitoring::history(&user, selection).await?;

    let topics = timeline
        .topics
        .iter()
        .map(|(name, series)| TopicSeries { name: name.to_string(), traffic: traffic_series(series) });
    let groups = timeline.groups.into_iter().map(|(name, series, trend)| GroupSeries {
        name,
        trend: Status::of_direction(trend.direction),
        lag: figure_series(&series, |sample| sample.lag.round() as i64),
        behind_ms: figure_series(&series, |sample| sample.behind_ms as i64),
        consumed: figure_series(&series, |sample| rounded(sample.consumed)),
    });

    Ok(Json(History {
        start_ms: timeline.start_ms,
        step_ms: timeline.step_ms,
        total: traffic_series(&timeline.total),
        produce_p50_ms: figure_series(&timeline.produce_latency, |(p50, _)| rounded(*p50)),
        produce_p99_ms: figure_series(&timeline.produce_latency, |(_, p99)| rounded(*p99)),
        topics: topics.collect(),
        groups: groups.collect(),
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct EventParams {
    /// Only the rebalances of this group.
    group: Option<String>,
    /// Only the events whose kind begins with this, such as `change` or `broker`.
    kind: Option<String>,
    /// The most events to return (default 1000).
    limit: Option<usize>,
}

/// List the recent events of all brokers
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/events", params(EventParams),
    responses((status = 200, body = Events), (status = "default", body = crate::Failure))))]
async fn events(user: User, Query(query): Query<EventParams>) -> Reply<Events> {
    let mut events: Vec<Event> = monitoring::events(&user).into_iter().map(cluster_event).collect();
    events.extend(monitoring::changes(&user).into_iter().rev().map(change_event));

    if query.group.is_some() {
        events.retain(|event| event.group == query.group);
    }
    if let Some(kind) = &query.kind {
        events.retain(|event| event.kind.as_str().starts_with(kind));
    }

    events.sort_by_key(|event| Reverse(event.time));
    events.truncate(query.limit.unwrap_or(DEFAULT_EVENTS));
    Ok(Json(Events { events }))
}

pub(crate) fn audited_change(change: &monitoring::Change) -> Change {
    let settings = change.settings.iter().cloned();
    Change {
        action: change.action.clone(),
        user: change.user.clone(),
        resource_type: change.resource_type().to_owned(),
        resource: change.resource.clone(),
        records: change.records,
        settings: settings
            .map(|SettingChange { name, old, new }| ChangedSetting { name, old, new })
            .collect(),
    }
}

/// Rounds to two decimals, which keeps a response short.
pub(super) fn rounded(value: f32) -> f32 {
    (value * 100.0).round() / 100.0
}

/// One figure of each sample. It is `None` where nothing was measured.
fn figure_series<T, V>(series: &[Option<T>], figure: impl Fn(&T) -> V) -> Vec<Option<V>> {
    series.iter().map(|sample| sample.as_ref().map(&figure)).collect()
}

fn traffic_series(series: &[Option<Traffic>]) -> TrafficSeries {
    TrafficSeries {
        records_in: figure_series(series, |traffic| rounded(traffic.records_in)),
        records_out: figure_series(series, |traffic| rounded(traffic.records_out)),
        bytes_in: figure_series(series, |traffic| traffic.bytes_in.round()),
        bytes_out: figure_series(series, |traffic| traffic.bytes_out.round()),
    }
}

fn change_event(change: monitoring::Change) -> Event {
    Event {
        time: change.at_ms,
        kind: EventKind::Change,
        message: change.message(),
        reported_by: change.node.0,
        group: None,
        count: 0,
        partitions: Vec::new(),
        change: Some(audited_change(&change)),
    }
}

fn cluster_event(monitoring::Event { at_ms, node, kind }: monitoring::Event) -> Event {
    use monitoring::EventKind as Reported;

    let event = |kind, message| Event {
        time: at_ms,
        kind,
        message,
        reported_by: node.0,
        group: None,
        count: 0,
        partitions: Vec::new(),
        change: None,
    };
    match kind {
        Reported::BrokerDown(id) => event(EventKind::BrokerDown, format!("broker {id} stopped responding")),
        Reported::BrokerUp(id) => event(EventKind::BrokerUp, format!("broker {id} is up again")),
        Reported::BrokerState(id, state) => {
            let change = match state.as_str() {
                "maintenance" => "entered maintenance",
                "decommissioning" => "is being decommissioned",
                "removed" => "left the cluster",
                _ => "returned to service",
            };
            event(EventKind::BrokerState, format!("broker {id} {change}"))
        }
        Reported::Started => event(EventKind::BrokerStarted, format!("broker {node} started")),
        Reported::Controller => event(EventKind::Controller, format!("broker {node} became the controller")),
        Reported::Replicas { what, count, partitions } => {
            Event { count, partitions, ..event(EventKind::Replicas, what) }
        }
        Reported::Rebalance { group, cause } => {
            Event { group: Some(group), ..event(EventKind::Rebalance, cause) }
        }
    }
}
