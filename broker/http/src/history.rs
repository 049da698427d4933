//! Endpoints for the last hour of traffic and lag, and for recent events.

use std::cmp::Reverse;

use alluvium_formats::time::parse_duration;
use alluvium_service::{
    error::ServiceError,
    operations::monitoring::{self, EventKind, Selection, SettingChange, Traffic},
};
use axum::Json;
use serde::{Deserialize, Serialize};

use super::{Reply, User};
use crate::{openapi::routes, parameters::Query};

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

/// Series of equal length. Value `n` is the average over the `step_ms` from `start_ms + n * step_ms`, and is null if
/// nothing was measured.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct History {
    start_ms: i64,
    step_ms: i64,
    /// All topics but the internal ones. Without DESCRIBE on the cluster, the topics that the caller may describe.
    total: TrafficSeries,
    /// The duration of Kafka Produce requests, estimated from a histogram. Empty without DESCRIBE on the cluster.
    produce_p50_ms: Vec<Option<f32>>,
    produce_p99_ms: Vec<Option<f32>>,
    topics: Vec<TopicSeries>,
    groups: Vec<GroupSeries>,
}

/// Rates per second.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TrafficSeries {
    records_in: Vec<Option<f32>>,
    records_out: Vec<Option<f32>>,
    bytes_in: Vec<Option<f32>>,
    bytes_out: Vec<Option<f32>>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TopicSeries {
    name: String,
    #[serde(flatten)]
    traffic: TrafficSeries,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct GroupSeries {
    name: String,
    /// In records. For a queue, its backlog.
    lag: Vec<Option<i64>>,
    /// A lower bound on the age of the oldest unconsumed record.
    behind_ms: Vec<Option<i64>>,
    /// Records committed per second.
    consumed: Vec<Option<f32>>,
}

/// Rounds to two decimals, which keeps a response short.
pub(super) fn rounded(value: f32) -> f32 {
    (value * 100.0).round() / 100.0
}

fn column<T, V>(series: &[Option<T>], of: impl Fn(&T) -> V) -> Vec<Option<V>> {
    series.iter().map(|it| it.as_ref().map(&of)).collect()
}

impl TrafficSeries {
    fn of(series: &[Option<Traffic>]) -> Self {
        Self {
            records_in: column(series, |it| rounded(it.records_in)),
            records_out: column(series, |it| rounded(it.records_out)),
            bytes_in: column(series, |it| it.bytes_in.round()),
            bytes_out: column(series, |it| it.bytes_out.round()),
        }
    }
}

/// Show the cluster's traffic, produce latency and lag over the last hour
///
/// Each interval has figures for the 32 busiest topics and groups.
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/history", params(HistoryParams),
    responses((status = 200, body = History), (status = "default", body = crate::Failure))))]
async fn history(user: User, Query(query): Query<HistoryParams>) -> Reply<History> {
    let window = query.window.as_deref().unwrap_or("5m");
    let window_ms = parse_duration(window).ok_or_else(|| {
        ServiceError::invalid(format!("window={window:.100} is not a duration such as 15m"))
    })?;
    let limit = query.limit.unwrap_or(8).min(32);
    let it =
        monitoring::history(&user, Selection { window_ms, topic: query.topic, group: query.group, limit })
            .await?;
    let topics = it
        .topics
        .iter()
        .map(|(name, it)| TopicSeries { name: name.to_string(), traffic: TrafficSeries::of(it) });
    let groups = it.groups.into_iter().map(|(name, series)| GroupSeries {
        name,
        lag: column(&series, |it| it.lag.round() as i64),
        behind_ms: column(&series, |it| it.behind_ms as i64),
        consumed: column(&series, |it| rounded(it.consumed)),
    });
    Ok(Json(History {
        start_ms: it.start_ms,
        step_ms: it.step_ms,
        total: TrafficSeries::of(&it.total),
        produce_p50_ms: column(&it.produce_latency, |it| rounded(it.0)),
        produce_p99_ms: column(&it.produce_latency, |it| rounded(it.1)),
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

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Events {
    /// Newest first.
    events: Vec<Event>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Event {
    /// Milliseconds since the Unix epoch.
    time: i64,
    /// `broker_down`, `broker_up`, `broker_started`, `broker_state`, `controller`, `replicas`, `rebalance` or `change`.
    kind: &'static str,
    message: String,
    /// The node ID of the broker that reported the event.
    reported_by: i32,
    group: Option<String>,
    /// The number of affected partitions, and the first few of them.
    count: usize,
    partitions: Vec<String>,
    /// Set for the kind `change`.
    change: Option<Change>,
}

/// A change that can delete or skip records, reduce redundancy or lock somebody out.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = AuditedChange))]
pub(crate) struct Change {
    /// Such as `topic_deleted`.
    action: String,
    /// Null if the broker acted on its own.
    user: Option<String>,
    /// As in an ACL.
    resource_type: &'static str,
    resource: String,
    /// The number of records that were deleted or skipped, if it is known.
    records: Option<u64>,
    /// Empty without DESCRIBE_CONFIGS on the resource.
    settings: Vec<ChangedSetting>,
}

/// A value is null where the default applies.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ChangedSetting {
    name: String,
    old: Option<String>,
    new: Option<String>,
}

impl From<&monitoring::Change> for Change {
    fn from(change: &monitoring::Change) -> Self {
        let settings = change.settings.iter().cloned();
        Self {
            action: change.action.clone(),
            user: change.user.clone(),
            resource_type: change.resource_type(),
            resource: change.resource.clone(),
            records: change.records,
            settings: settings
                .map(|SettingChange { name, old, new }| ChangedSetting { name, old, new })
                .collect(),
        }
    }
}

impl From<monitoring::Change> for Event {
    fn from(change: monitoring::Change) -> Self {
        Self {
            time: change.at_ms,
            kind: "change",
            message: change.message(),
            reported_by: change.node,
            group: None,
            count: 0,
            partitions: Vec::new(),
            change: Some(Change::from(&change)),
        }
    }
}

impl From<monitoring::Event> for Event {
    fn from(monitoring::Event { at_ms, node, kind }: monitoring::Event) -> Self {
        let event = |kind, message| Self {
            time: at_ms,
            kind,
            message,
            reported_by: node,
            group: None,
            count: 0,
            partitions: Vec::new(),
            change: None,
        };
        match kind {
            EventKind::BrokerDown(id) => event("broker_down", format!("broker {id} stopped responding")),
            EventKind::BrokerUp(id) => event("broker_up", format!("broker {id} is up again")),
            EventKind::BrokerState(id, state) => {
                let change = match state.as_str() {
                    "maintenance" => "entered maintenance",
                    "decommissioning" => "is being decommissioned",
                    "removed" => "left the cluster",
                    _ => "returned to service",
                };
                event("broker_state", format!("broker {id} {change}"))
            }
            EventKind::Started => event("broker_started", format!("broker {node} started")),
            EventKind::Controller => event("controller", format!("broker {node} became the controller")),
            EventKind::Replicas { what, count, partitions } => {
                Self { count, partitions, ..event("replicas", what) }
            }
            EventKind::Rebalance { group, cause } => Self { group: Some(group), ..event("rebalance", cause) },
        }
    }
}

/// List the recent events of all brokers
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/events", params(EventParams),
    responses((status = 200, body = Events), (status = "default", body = crate::Failure))))]
async fn events(user: User, Query(query): Query<EventParams>) -> Reply<Events> {
    let mut events: Vec<Event> = monitoring::events(&user).into_iter().map(Event::from).collect();
    events.extend(monitoring::changes(&user).into_iter().rev().map(Event::from));

    if query.group.is_some() {
        events.retain(|event| event.group == query.group);
    }
    if let Some(kind) = &query.kind {
        events.retain(|event| event.kind.starts_with(kind));
    }

    events.sort_by_key(|event| Reverse(event.time));
    events.truncate(query.limit.unwrap_or(1000));
    Ok(Json(Events { events }))
}
