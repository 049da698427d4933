//! Endpoints for what an operator asks: whether the cluster survives, how full it is and who uses it, and for restarts.

use alluvium_service::operations::{
    cluster,
    monitoring::{
        capacity::{self, Usage},
        restart::{self, RestartState},
        top::{self, TopQuery, TopRow, ZoneRow},
    },
};
use axum::Json;
use serde::{Deserialize, Serialize};

use super::{Reply, User, body::Sent};
use crate::{
    openapi::routes,
    parameters::{Path, Query},
};

routes! {
    get "/v1/cluster/survival" => cluster_survival,
    get "/v1/cluster/capacity" => cluster_capacity,
    get "/v1/cluster/top" => cluster_top,
    post "/v1/brokers/{id}/restart" => restart_broker,
}

/// Two decimals for a small number, and none for a large one.
fn rounded(value: f64) -> serde_json::Number {
    let rounded = (100.0 * value).round() / 100.0;
    let is_whole = rounded.abs() >= 100.0 || rounded.fract() == 0.0;
    serde_json::Number::from_f64(rounded)
        .filter(|_| !is_whole)
        .unwrap_or_else(|| (value.round() as i64).into())
}

fn percent(share: f64) -> u32 {
    (100.0 * share).round() as u32
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ClusterSurvival {
    /// Empty for a single broker.
    survival: Vec<SurvivalCheck>,
    /// The warnings of `cluster health`.
    warnings: Vec<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct SurvivalCheck {
    /// `broker`, `rack` or `restart`.
    kind: &'static str,
    /// The broker's ID or the rack's name.
    name: String,
    survives: bool,
    /// What would fail.
    risks: Vec<String>,
}

/// Show whether writes go on without each broker and rack, and through a restart
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/cluster/survival",
    responses((status = 200, body = ClusterSurvival), (status = "default", body = crate::Failure))))]
async fn cluster_survival(user: User) -> Reply<ClusterSurvival> {
    let rows = cluster::survival(&user.broker, &user.context).await?;
    let warnings = cluster::health_warnings(&user.broker, &user.context, &rows).await;
    let check = |row: cluster::Survival| SurvivalCheck {
        kind: row.trouble.name(),
        name: row.name,
        survives: row.risks.is_empty(),
        risks: row.risks,
    };
    Ok(Json(ClusterSurvival {
        survival: rows.into_iter().map(check).collect(),
        warnings: warnings.into_iter().map(|warning| warning.text).collect(),
    }))
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ClusterCapacity {
    resources: Vec<ResourceUse>,
    /// Sentences: the limit that growth meets first, and when a disk is full.
    outlook: Vec<String>,
    /// The brokers whose load is unknown.
    silent_nodes: Vec<i32>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ResourceUse {
    broker: i32,
    /// `cpu` in cores, `memory` and `disk` in bytes, or `replicas`.
    resource: &'static str,
    /// The fullest part of the resource, such as a memory pool. May be empty.
    part: String,
    #[cfg_attr(feature = "openapi", schema(value_type = f64))]
    used: serde_json::Number,
    limit: u64,
    percent: u32,
    /// With the other broker lost whose loss matters most. Null if that is unknown, or there is none.
    percent_broker_lost: Option<u32>,
    percent_rack_lost: Option<u32>,
    /// For a disk, once it is known.
    growth_bytes_per_day: Option<i64>,
    /// For a disk that grows.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    days_left: Option<serde_json::Number>,
}

impl From<Usage> for ResourceUse {
    fn from(usage: Usage) -> Self {
        Self {
            broker: usage.node,
            resource: usage.resource,
            part: usage.part,
            used: rounded(usage.used),
            limit: usage.limit as u64,
            percent: percent(usage.share),
            percent_broker_lost: usage.share_without_node.map(percent),
            percent_rack_lost: usage.share_without_rack.map(percent),
            growth_bytes_per_day: usage.growth_per_day.map(|bytes| bytes as i64),
            days_left: usage.days_left.map(rounded),
        }
    }
}

/// Show how close each broker is to its limits, now and with a broker or a rack lost
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/cluster/capacity",
    responses((status = 200, body = ClusterCapacity), (status = "default", body = crate::Failure))))]
async fn cluster_capacity(user: User) -> Reply<ClusterCapacity> {
    let capacity::Capacity { rows, outlook, silent_nodes } = capacity::capacity(&user).await?;
    Ok(Json(ClusterCapacity {
        resources: rows.into_iter().map(ResourceUse::from).collect(),
        outlook,
        silent_nodes,
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct TopParams {
    /// Only `user`, `client`, `topic` or `partition`.
    by: Option<String>,
    /// How long to measure (default 3, at most 5).
    seconds: Option<u64>,
    /// The number of rows of each kind (default 5, at most 1000).
    limit: Option<usize>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ClusterTop {
    /// By kind, and the busiest first.
    rows: Vec<TopEntry>,
    racks: Vec<RackTraffic>,
    /// The brokers whose traffic is missing.
    silent_nodes: Vec<i32>,
    /// Whether a broker has left out its least busy rows, so that some sums are too low.
    truncated: bool,
}

/// Rates are per second.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TopEntry {
    /// `user`, `client`, `topic` or `partition`.
    kind: &'static str,
    /// For a client, `CLIENT_ID@ADDRESS`.
    name: String,
    /// For a client.
    user: Option<String>,
    write_bytes: u64,
    read_bytes: u64,
    /// For a topic or partition. Transaction markers count.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    write_records: Option<serde_json::Number>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<f64>))]
    read_records: Option<serde_json::Number>,
    /// For a user or client: the time that quotas made it wait, summed over its connections.
    throttled_percent: Option<u32>,
    /// For a user or client: its busiest topics on Kafka's protocol.
    topics: Vec<String>,
    /// For a partition that the caller may read: the most frequent keys of its latest records.
    keys: Vec<FrequentKey>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct FrequentKey {
    /// The first 64 bytes, with escapes if they are not UTF-8.
    key: String,
    percent: u32,
}

impl From<TopRow> for TopEntry {
    fn from(row: TopRow) -> Self {
        Self {
            kind: row.kind,
            name: row.name,
            user: row.user,
            write_bytes: row.write_bytes.ceil() as u64,
            read_bytes: row.read_bytes.ceil() as u64,
            write_records: row.write_records.map(rounded),
            read_records: row.read_records.map(rounded),
            throttled_percent: row.throttled.map(percent),
            topics: row.topics,
            keys: row
                .keys
                .into_iter()
                .map(|(key, share)| FrequentKey { key, percent: percent(share) })
                .collect(),
        }
    }
}

/// Bytes per second.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct RackTraffic {
    /// `replication`, `forwarded`, `produce` or `fetch`.
    traffic: &'static str,
    within: u64,
    between: u64,
    /// With a client or broker that names no rack.
    unknown: u64,
}

impl From<ZoneRow> for RackTraffic {
    fn from(row: ZoneRow) -> Self {
        let [within, between, unknown] = row.bytes.map(|rate| rate.ceil() as u64);
        Self { traffic: row.purpose, within, between, unknown }
    }
}

/// Measure the busiest users, clients, topics and partitions, and the traffic between racks
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/cluster/top", params(TopParams),
    responses((status = 200, body = ClusterTop), (status = "default", body = crate::Failure))))]
async fn cluster_top(user: User, Query(query): Query<TopParams>) -> Reply<ClusterTop> {
    let query =
        TopQuery { by: query.by, seconds: query.seconds.unwrap_or(3), limit: query.limit.unwrap_or(5) };
    let top = top::top(&user, query).await?;
    Ok(Json(ClusterTop {
        rows: top.rows.into_iter().map(TopEntry::from).collect(),
        racks: top.zones.into_iter().map(RackTraffic::from).collect(),
        silent_nodes: top.silent_nodes,
        truncated: top.is_truncated,
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct RestartRequest {
    /// Without it, the broker is only checked. With the `run` of that response, it restarts once; repeat the request
    /// until the state is `restarted`.
    run: Option<String>,
    /// Restart even if that interrupts writes.
    #[serde(default)]
    force: bool,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct RestartProgress {
    /// `ready`, `waiting`, `restarting` or `restarted`.
    state: &'static str,
    /// What it waits for.
    reason: Option<String>,
    /// Differs after each start. This and `version` are null while the broker does not respond.
    run: Option<String>,
    version: Option<String>,
    /// For a request without `run`: the version that a restart would run.
    installed: Option<String>,
    /// The settings whose cluster value it takes only at its next start.
    outdated: Vec<String>,
}

/// Check a broker's configuration with its installed binary, and restart it with that binary
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/brokers/{id}/restart", request_body = RestartRequest,
    responses((status = 200, body = RestartProgress), (status = "default", body = crate::Failure))))]
async fn restart_broker(
    user: User,
    Path(id): Path<i32>,
    Sent(request): Sent<RestartRequest>,
) -> Reply<RestartProgress> {
    let restart::RestartProgress { state, reason, run, version, installed, outdated } =
        restart::restart(&user, id, request.run.as_deref(), request.force).await?;
    let state = match state {
        RestartState::Ready => "ready",
        RestartState::Waiting => "waiting",
        RestartState::Restarting => "restarting",
        RestartState::Restarted => "restarted",
    };
    Ok(Json(RestartProgress { state, reason, run, version, installed, outdated }))
}
