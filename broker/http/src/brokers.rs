//! Endpoints for the status of the brokers, and for maintenance and decommissioning.

use std::collections::BTreeMap;

use alluvium_config::topic_names::is_listed_as_internal;
use alluvium_service::operations::{
    cluster,
    configs::{self, BROKER},
    monitoring::{self, PartitionStatus, TopicStatus},
    tier,
    topics::Check,
};
use axum::{Json, http::StatusCode};
use serde::{Deserialize, Serialize};

use super::{
    Reply, User,
    body::Sent,
    stats::{PartitionStats, Rates},
};
use crate::{
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
};

/// The most moves, and the most affected topics, that a response lists.
const MAX_LISTED: usize = 100;

routes! {
    get "/v1/stats/cluster" => cluster_stats,
    patch "/v1/brokers/{id}" => change_broker,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct ClusterParams {
    /// How many partitions to list in `placement` (default 0, at most 1000).
    partitions: Option<usize>,
    /// The ID of a broker to return `stop_risks` for. This needs DESCRIBE or ALTER_CONFIGS on the cluster.
    stop: Option<i32>,
}

/// Counts include only the topics and groups that the caller may describe.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ClusterStats {
    /// The responding broker's clock, in milliseconds since the Unix epoch.
    time: i64,
    healthy: bool,
    problems: Vec<Problem>,
    /// Whether the responding broker is cut off from the others, so that its view may be out of date.
    stale: bool,
    controller: Option<i32>,
    brokers: Vec<BrokerStats>,
    topics: usize,
    groups: usize,
    queues: usize,
    /// The partitions of all topics, including internal ones.
    partitions: Conditions,
    /// The first 100 topics with offline or under-replicated partitions, worst first, and their number.
    affected: Vec<AffectedTopic>,
    affected_topics: usize,
    /// The first partitions of the topics that are not internal, and their number.
    placement: Vec<PartitionStats>,
    user_partitions: usize,
    /// The first 100 partitions that are being reassigned.
    moves: Vec<PartitionStats>,
    moves_paused: bool,
    /// Present if the cluster has a bucket, and the caller may read `/v1/tier`.
    #[serde(skip_serializing_if = "Option::is_none")]
    has_bucket: Option<bool>,
    /// With `stop`: what would fail if that broker stopped now. Empty if it can stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    stop_risks: Option<Vec<String>>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Problem {
    /// The label of the check in `alluvium_cluster_check_failures`.
    check: &'static str,
    message: String,
}

#[derive(Default, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Conditions {
    total: usize,
    offline: usize,
    under_replicated: usize,
    /// Online partitions that reject `acks=all` writes.
    under_min_isr: usize,
    /// Under-replicated partitions that would reject writes after one more failure.
    at_min_isr: usize,
    moving: usize,
}

fn is_moving(partition: &PartitionStatus) -> bool {
    partition.replicas.iter().any(|it| it.is_adding || it.is_removing)
}

impl Conditions {
    fn of<'a>(partitions: impl IntoIterator<Item = &'a PartitionStatus>) -> Self {
        let mut sum = Self::default();
        for it in partitions {
            sum.total += 1;
            sum.offline += usize::from(it.is_offline);
            sum.under_replicated += usize::from(it.is_under_replicated);
            sum.under_min_isr += usize::from(!it.is_offline && it.spare_replicas < 0);
            sum.at_min_isr += usize::from(it.is_under_replicated && it.spare_replicas == 0);
            sum.moving += usize::from(is_moving(it));
        }
        sum
    }
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct AffectedTopic {
    name: String,
    partitions: Conditions,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct BrokerStats {
    id: i32,
    address: Option<String>,
    /// The URL of the broker's HTTP API and console.
    url: Option<String>,
    rack: Option<String>,
    /// The version and commit, such as `0.2.0 (1a2b3c4d)`. Missing if the broker does not respond.
    version: Option<String>,
    alive: bool,
    /// False if the broker is down or slow. Its traffic and sizes are then missing everywhere.
    reporting: bool,
    /// `up`, `maintenance` or `decommissioning`, whether or not the broker is alive.
    state: &'static str,
    /// Milliseconds since the Unix epoch.
    down_since: Option<i64>,
    leaders: usize,
    replicas: usize,
    /// Whether the broker votes in the metadata quorum. This and the following fields need DESCRIBE on the cluster.
    voter: Option<bool>,
    disk_total_bytes: Option<u64>,
    disk_free_bytes: Option<u64>,
    rates: Option<Rates>,
}

/// Show the brokers with their disks, traffic and replicas, the reassignments, and what is wrong
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/stats/cluster", params(ClusterParams),
    responses((status = 200, body = ClusterStats), (status = "default", body = crate::Failure))))]
async fn cluster_stats(user: User, Query(query): Query<ClusterParams>) -> Reply<ClusterStats> {
    let stop_risks = match query.stop {
        Some(id) => Some(cluster::check_stop(&user.broker, &user.context, id).await?.risks),
        None => None,
    };

    let (status, groups) = (monitoring::brokers(&user).await?, monitoring::groups(&user).await?.groups);
    let all = || status.topics.iter().flat_map(|it| &it.partitions);
    let mut held: BTreeMap<i32, (usize, usize)> = BTreeMap::new();
    for partition in all() {
        for replica in &partition.replicas {
            let (leaders, replicas) = held.entry(replica.node).or_default();
            (*leaders, *replicas) =
                (*leaders + usize::from(partition.leader == Some(replica.node)), *replicas + 1);
        }
    }
    let brokers = status.brokers.into_iter().map(|it| {
        let (leaders, replicas) = held.get(&it.id).copied().unwrap_or_default();
        BrokerStats {
            id: it.id,
            address: it.address.map(|it| format!("{}:{}", it.host, it.port)),
            url: it.http_url,
            rack: it.rack,
            version: it.version,
            alive: it.is_alive,
            reporting: it.has_reported,
            state: it.state,
            down_since: it.down_since_ms,
            leaders,
            replicas,
            voter: it.is_voter,
            disk_total_bytes: it.disk.map(|it| it.total_bytes),
            disk_free_bytes: it.disk.map(|it| it.free_bytes),
            rates: it.traffic.map(Rates::from),
        }
    });
    let mut affected = Vec::new();
    for topic_status in &status.topics {
        let partitions = Conditions::of(&topic_status.partitions);
        if partitions.offline + partitions.under_replicated > 0 {
            affected.push(AffectedTopic { name: topic_status.topic.name().to_string(), partitions });
        }
    }
    affected.sort_by_key(|it| (it.partitions.offline == 0, it.name.starts_with("__")));
    let affected_topics = affected.len();
    affected.truncate(MAX_LISTED);
    let (mut user_topics, internal): (Vec<&TopicStatus>, Vec<_>) =
        status.topics.iter().map(|it| &**it).partition(|it| !is_listed_as_internal(it.topic.name()));
    let listed = |topics: &[&TopicStatus], is_listed: fn(&PartitionStatus) -> bool, limit| {
        let indexes =
            topics.iter().flat_map(|topic| (0..topic.partitions.len()).map(move |index| (topic, index)));
        let selected = indexes.filter(|(topic, index)| is_listed(&topic.partitions[*index]));
        selected.take(limit).map(|(topic, index)| PartitionStats::of(topic, index)).collect()
    };
    let placement = listed(&user_topics, |_| true, query.partitions.unwrap_or(0).min(1000));
    let (topics, user_partitions) =
        (user_topics.len(), user_topics.iter().map(|it| it.partitions.len()).sum());
    user_topics.extend(internal);
    let queues = groups.values().filter(|it| it.kind == "share").count();
    let problem = |check: &Check| Some(Problem { check: check.label, message: check.failure()? });
    Ok(Json(ClusterStats {
        time: user.broker.clock.now_ms(),
        healthy: status.is_healthy,
        problems: status.checks.iter().filter_map(problem).collect(),
        stale: status.is_stale,
        controller: status.controller,
        brokers: brokers.collect(),
        topics,
        groups: groups.len() - queues,
        queues,
        partitions: Conditions::of(all()),
        affected,
        affected_topics,
        placement,
        user_partitions,
        moves: listed(&user_topics, is_moving, MAX_LISTED),
        moves_paused: status.moves_are_paused,
        has_bucket: tier::has_status(&user).then_some(true),
        stop_risks,
    }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct BrokerChange {
    state: BrokerState,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum BrokerState {
    /// Ends maintenance, or cancels a decommission.
    Up,
    /// Moves the broker's leaders away. Its replicas stay.
    Maintenance,
    /// Moves the broker's replicas away, and then removes it from the cluster.
    Decommissioning,
}

/// Put a broker into maintenance, decommission it, or return it to service
#[cfg_attr(feature = "openapi", utoipa::path(patch, path = "/v1/brokers/{id}", request_body = BrokerChange,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn change_broker(
    user: User,
    Path(id): Path<i32>,
    Sent(change): Sent<BrokerChange>,
) -> Result<StatusCode, HttpError> {
    let state = match change.state {
        BrokerState::Up => None,
        BrokerState::Maintenance => Some("maintenance".into()),
        BrokerState::Decommissioning => Some("leaves".into()),
    };
    configs::alter(&user, BROKER, &id.to_string(), vec![("node.state".into(), state)]).await?;
    Ok(StatusCode::NO_CONTENT)
}
