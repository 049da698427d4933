//! Endpoints for operators: which failures the cluster survives, how full it is, who uses it, and restarting a broker.

use alluvium_api::{
    UnknownFields,
    operations::{
        ClusterCapacity, ClusterTop, FrequentKey, RackTraffic, ResourceUse, RestartProgress, RestartRequest,
        RestartState, TopEntry,
    },
};
use alluvium_service::operations::{
    cluster,
    monitoring::{
        capacity::{self, Usage},
        restart,
        top::{self, TopQuery, TopRow, ZoneRow},
    },
};
use axum::Json;
use replication::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    Reply, User,
    body::Sent,
    openapi::routes,
    parameters::{Path, Query},
};

const DEFAULT_TOP_SECONDS: u64 = 3;
const DEFAULT_TOP_ROWS: usize = 5;

routes! {
    get "/v1/cluster/survival" => cluster_survival,
    get "/v1/cluster/capacity" => cluster_capacity,
    get "/v1/cluster/top" => cluster_top,
    post "/v1/brokers/{id}/restart" => restart_broker,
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

/// Show how close each broker is to its limits, now and with a broker or a rack lost
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/cluster/capacity",
    responses((status = 200, body = ClusterCapacity), (status = "default", body = crate::Failure))))]
async fn cluster_capacity(user: User) -> Reply<ClusterCapacity> {
    let capacity::Capacity { rows, outlook, silent_nodes } = capacity::capacity(&user).await?;
    Ok(Json(ClusterCapacity {
        resources: rows.into_iter().map(resource_use).collect(),
        outlook,
        silent_nodes: silent_nodes.into_iter().map(|node| node.0).collect(),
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

/// Measure the busiest users, clients, topics and partitions, and the traffic between racks
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/cluster/top", params(TopParams),
    responses((status = 200, body = ClusterTop), (status = "default", body = crate::Failure))))]
async fn cluster_top(user: User, Query(query): Query<TopParams>) -> Reply<ClusterTop> {
    let query = TopQuery {
        by: query.by,
        seconds: query.seconds.unwrap_or(DEFAULT_TOP_SECONDS),
        limit: query.limit.unwrap_or(DEFAULT_TOP_ROWS),
    };
    let top = top::top(&user, query).await?;

    Ok(Json(ClusterTop {
        rows: top.rows.into_iter().map(top_entry).collect(),
        racks: top.zones.into_iter().map(rack_traffic).collect(),
        silent_nodes: top.silent_nodes.into_iter().map(|node| node.0).collect(),
        truncated: top.is_truncated,
    }))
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
        restart::restart(&user, NodeId(id), request.run.as_deref(), request.force).await?;

    let state = match state {
        restart::RestartState::Ready => RestartState::Ready,
        restart::RestartState::Waiting => RestartState::Waiting,
        restart::RestartState::Restarting => RestartState::Restarting,
        restart::RestartState::Restarted => RestartState::Restarted,
    };
    Ok(Json(RestartProgress { state, reason, run, version, installed, outdated }))
}

fn resource_use(usage: Usage) -> ResourceUse {
    ResourceUse {
        broker: usage.node.0,
        resource: usage.resource.to_owned(),
        part: usage.part,
        used: rounded(usage.used),
        limit: usage.limit as u64,
        percent: percent(usage.share),
        percent_broker_lost: usage.share_without_node.map(percent),
        percent_rack_lost: usage.share_without_rack.map(percent),
        growth_bytes_per_day: usage.growth_per_day.map(|bytes| bytes as i64),
        days_left: usage.days_left.map(rounded),
        unknown: UnknownFields::new(),
    }
}

fn top_entry(row: TopRow) -> TopEntry {
    TopEntry {
        kind: row.kind.to_owned(),
        name: row.name,
        user: row.user,
        write_bytes: row.write_bytes.ceil() as u64,
        read_bytes: row.read_bytes.ceil() as u64,
        write_records: row.write_records.map(rounded),
        read_records: row.read_records.map(rounded),
        throttled_percent: row.throttled.map(percent),
        topics: row.topics,
        keys: row.keys.into_iter().map(|(key, share)| FrequentKey { key, percent: percent(share) }).collect(),
        unknown: UnknownFields::new(),
    }
}

fn rack_traffic(row: ZoneRow) -> RackTraffic {
    // Bytes per second within a rack, between racks, and with an end whose rack is unknown.
    let [within, between, unknown] = row.bytes.map(|rate| rate.ceil() as u64);
    RackTraffic {
        traffic: row.purpose.to_owned(),
        within,
        between,
        unknown,
        unknown_fields: UnknownFields::new(),
    }
}

/// Rounds a small number to two decimals, and a large one to a whole number.
fn rounded(value: f64) -> serde_json::Number {
    let two_decimals = (100.0 * value).round() / 100.0;
    let is_whole = two_decimals.abs() >= 100.0 || two_decimals.fract() == 0.0;
    if !is_whole && let Some(number) = serde_json::Number::from_f64(two_decimals) {
        return number;
    }
    (value.round() as i64).into()
}

fn percent(share: f64) -> u32 {
    (100.0 * share).round() as u32
}
