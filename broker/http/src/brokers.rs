//! Endpoints for the status of the brokers, and for maintenance and decommissioning.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_config::topic_names::is_listed_as_internal;
use alluvium_service::operations::{
    cluster,
    configs::{self, BROKER},
    monitoring::{self, BrokerStatus, PartitionStatus, TopicStatus},
    tier,
    topics::Check,
};
use axum::{Json, http::StatusCode};
use replication::NodeId;
use serde::{Deserialize, Serialize};

use crate::{
    Reply, User,
    body::Sent,
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
    stats::{PartitionStats, Rates, is_queue},
};

/// The most moves, and the most affected topics, that a response lists.
const MAX_LISTED: usize = 100;
/// The most partitions in `placement`.
const MAX_PLACEMENT: usize = 1000;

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

impl Conditions {
    fn of<'a>(partitions: impl IntoIterator<Item = &'a PartitionStatus>) -> Self {
        let mut sum = Self::default();
        for partition in partitions {
            sum.total += 1;
            sum.offline += usize::from(partition.is_offline);
            sum.under_replicated += usize::from(partition.is_under_replicated);
            sum.under_min_isr += usize::from(!partition.is_offline && partition.spare_replicas < 0);
            sum.at_min_isr += usize::from(partition.is_under_replicated && partition.spare_replicas == 0);
            sum.moving += usize::from(is_moving(partition));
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

impl BrokerStats {
    fn of(status: BrokerStatus, counts: ReplicaCounts) -> Self {
        Self {
            id: status.id.0,
            address: status.address.map(|address| format!("{}:{}", address.host, address.port)),
            url: status.http_url,
            rack: status.rack,
            version: status.version,
            alive: status.is_alive,
            reporting: status.has_reported,
            state: status.state,
            down_since: status.down_since_ms,
            leaders: counts.leaders,
            replicas: counts.replicas,
            voter: status.is_voter,
            disk_total_bytes: status.disk.map(|disk| disk.total_bytes),
            disk_free_bytes: status.disk.map(|disk| disk.free_bytes),
            rates: status.traffic.map(Rates::from),
        }
    }
}

/// How many replicas a broker holds, and how many of them are leaders.
#[derive(Clone, Copy, Default)]
struct ReplicaCounts {
    leaders: usize,
    replicas: usize,
}

/// Show the brokers with their disks, traffic and replicas, the reassignments, and what is wrong
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/stats/cluster", params(ClusterParams),
    responses((status = 200, body = ClusterStats), (status = "default", body = crate::Failure))))]
async fn cluster_stats(user: User, Query(query): Query<ClusterParams>) -> Reply<ClusterStats> {
    let stop_risks = match query.stop {
        Some(id) => Some(cluster::check_stop(&user.broker, &user.context, NodeId(id)).await?.risks),
        None => None,
    };

    let status = monitoring::brokers(&user).await?;
    let groups = monitoring::groups(&user).await?.groups;
    let queues = groups.values().filter(|group| is_queue(group)).count();

    let counts = count_replicas(&status.topics);
    let brokers = status.brokers.into_iter().map(|broker| {
        let counts = counts.get(&broker.id).copied().unwrap_or_default();
        BrokerStats::of(broker, counts)
    });

    let mut affected = affected_topics(&status.topics);
    let affected_topics = affected.len();
    affected.truncate(MAX_LISTED);

    let (internal_topics, user_topics): (Vec<&TopicStatus>, Vec<_>) =
        status.topics.iter().map(Arc::as_ref).partition(|status| is_listed_as_internal(status.topic.name()));
    let placement_limit = query.partitions.unwrap_or(0).min(MAX_PLACEMENT);
    let placement = list_partitions(user_topics.iter().copied(), |_| true, placement_limit);
    let moves = list_partitions(user_topics.iter().copied().chain(internal_topics), is_moving, MAX_LISTED);

    let problem = |check: &Check| Some(Problem { check: check.label, message: check.failure()? });
    Ok(Json(ClusterStats {
        time: user.broker.clock.now_ms(),
        healthy: status.is_healthy,
        problems: status.checks.iter().filter_map(problem).collect(),
        stale: status.is_stale,
        controller: status.controller.map(|node| node.0),
        brokers: brokers.collect(),
        topics: user_topics.len(),
        groups: groups.len() - queues,
        queues,
        partitions: Conditions::of(status.topics.iter().flat_map(|topic| &topic.partitions)),
        affected,
        affected_topics,
        placement,
        user_partitions: user_topics.iter().map(|topic| topic.partitions.len()).sum(),
        moves,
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
    // The value of the setting `node.state`. `None` removes it.
    let state = match change.state {
        BrokerState::Up => None,
        BrokerState::Maintenance => Some("maintenance".into()),
        BrokerState::Decommissioning => Some("leaves".into()),
    };
    configs::alter(&user, BROKER, &id.to_string(), vec![("node.state".into(), state)]).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Counts the replicas of these topics by node ID.
fn count_replicas(topics: &[Arc<TopicStatus>]) -> BTreeMap<NodeId, ReplicaCounts> {
    let mut by_node: BTreeMap<NodeId, ReplicaCounts> = BTreeMap::new();
    for partition in topics.iter().flat_map(|topic| &topic.partitions) {
        for replica in &partition.replicas {
            let counts = by_node.entry(replica.node).or_default();
            counts.leaders += usize::from(partition.leader == Some(replica.node));
            counts.replicas += 1;
        }
    }
    by_node
}

/// The topics with offline or under-replicated partitions. Those with offline ones come first, and within each of the
/// two kinds, internal topics come last.
fn affected_topics(topics: &[Arc<TopicStatus>]) -> Vec<AffectedTopic> {
    let mut affected = Vec::new();
    for status in topics {
        let partitions = Conditions::of(&status.partitions);
        if partitions.offline + partitions.under_replicated > 0 {
            affected.push(AffectedTopic { name: status.topic.name().to_string(), partitions });
        }
    }

    // `false` sorts first, and the names of internal topics begin with `__`.
    affected.sort_by_key(|topic| (topic.partitions.offline == 0, topic.name.starts_with("__")));
    affected
}

/// The first `limit` partitions of these topics that `is_listed` accepts.
fn list_partitions<'a>(
    topics: impl Iterator<Item = &'a TopicStatus>,
    is_listed: fn(&PartitionStatus) -> bool,
    limit: usize,
) -> Vec<PartitionStats> {
    let mut listed = Vec::new();
    for topic in topics {
        for (index, partition) in topic.partitions.iter().enumerate() {
            if listed.len() == limit {
                return listed;
            }
            if is_listed(partition) {
                listed.push(PartitionStats::of(topic, index));
            }
        }
    }
    listed
}

fn is_moving(partition: &PartitionStatus) -> bool {
    partition.replicas.iter().any(|replica| replica.is_adding || replica.is_removing)
}
