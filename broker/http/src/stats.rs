//! Endpoints for the current sizes, rates and lag of topics and groups.

use std::cmp::Ordering;

use alluvium_api::pauses::PauseEntry;
use alluvium_config::topic_names::is_listed_as_internal;
use alluvium_service::operations::{
    amqp::names::name_of,
    groups::pauses::{self, Pauses},
    monitoring::{self, GroupStatus, PartitionStatus, TopicStatus, Traffic},
};
use axum::Json;
use serde::{Deserialize, Serialize};

use crate::{
    Reply, User,
    history::rounded,
    openapi::routes,
    parameters::{Path, Query},
    pauses::pause_entries,
};

/// As `retention_ms`: records do not expire by age.
const NO_RETENTION_LIMIT: i64 = -1;

routes! {
    get "/v1/stats/topics" => list_topic_stats,
    get "/v1/stats/topics/{topic}" => topic_stats,
    get "/v1/stats/groups" => list_group_stats,
}

/// Rates per second, over the last sampling interval.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Rates {
    records_in: f32,
    records_out: f32,
    bytes_in: f32,
    bytes_out: f32,
}

impl From<Traffic> for Rates {
    fn from(traffic: Traffic) -> Self {
        Self {
            records_in: rounded(traffic.records_in),
            records_out: rounded(traffic.records_out),
            bytes_in: rounded(traffic.bytes_in),
            bytes_out: rounded(traffic.bytes_out),
        }
    }
}

#[derive(Clone, Copy, Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum TopicOrder {
    #[default]
    Name,
    RecordsIn,
    RecordsOut,
    Bytes,
    RemoteBytes,
    Records,
    Partitions,
    Replicas,
    Retention,
}

impl TopicOrder {
    fn compare(self, left: &TopicStats, right: &TopicStats) -> Ordering {
        match self {
            Self::Name => left.name.cmp(&right.name),
            Self::RecordsIn => {
                left.rates.records_in.total_cmp(&right.rates.records_in).then(left.bytes.cmp(&right.bytes))
            }
            Self::RecordsOut => left.rates.records_out.total_cmp(&right.rates.records_out),
            Self::Bytes => left.bytes.cmp(&right.bytes),
            Self::RemoteBytes => left.remote_bytes.cmp(&right.remote_bytes),
            Self::Records => left.records.cmp(&right.records),
            Self::Partitions => left.partitions.cmp(&right.partitions),
            Self::Replicas => left.replicas.cmp(&right.replicas),
            Self::Retention => {
                // As an unsigned number, `NO_RETENTION_LIMIT` is the longest retention.
                let retention = |topic: &TopicStats| topic.retention_ms.map(i64::cast_unsigned);
                retention(left).cmp(&retention(right))
            }
        }
    }
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct TopicParams {
    /// Only names that contain this text, in any case.
    filter: Option<String>,
    /// Whether to include internal topics.
    internal: Option<bool>,
    #[cfg_attr(feature = "openapi", param(inline))]
    sort: Option<TopicOrder>,
    descending: Option<bool>,
    limit: Option<usize>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TopicList {
    /// The number of topics before `limit` applies.
    total: usize,
    topics: Vec<TopicStats>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TopicStats {
    name: String,
    internal: bool,
    partitions: usize,
    replicas: usize,
    /// The size of one replica of each partition; null if a partition does not report.
    bytes: Option<u64>,
    /// The size in the bucket; null if the topic does not use one, or a leader does not report.
    remote_bytes: Option<u64>,
    /// The number of retained offsets; null if a leader does not report.
    records: Option<i64>,
    rates: Rates,
    /// -1 if records do not expire by age. This and `compacted` are null without DESCRIBE_CONFIGS.
    retention_ms: Option<i64>,
    compacted: Option<bool>,
    /// Whether retention keeps the records that a queue or group has not finished. Null without DESCRIBE_CONFIGS.
    keeps_unfinished: Option<bool>,
    /// The number of partitions in each condition.
    offline: usize,
    under_replicated: usize,
    /// Whether records are acknowledged before they are synced. Null without DESCRIBE_CONFIGS.
    write_caching: Option<bool>,
    /// Why a mirror makes the topic read-only: `mirroring`, `promoting`, `stopping`, `returning` or `returned`.
    mirror_state: Option<&'static str>,
}

impl TopicStats {
    fn of(user: &User, TopicStatus { topic, traffic, partitions }: &TopicStatus) -> Self {
        let retention = monitoring::retention(user, topic);
        let retention = retention.as_ref();
        let replicas = partitions
            .first()
            .map_or(0, |first| first.replicas.iter().filter(|replica| !replica.is_adding).count());
        let records_of = |partition: &PartitionStatus| {
            partition.offsets.as_ref().map(|offsets| offsets.end - offsets.start)
        };

        Self {
            name: topic.name().to_string(),
            internal: is_listed_as_internal(topic.name()),
            partitions: partitions.len(),
            replicas,
            bytes: partitions.iter().map(PartitionStatus::bytes).sum(),
            remote_bytes: partitions.iter().map(|partition| partition.remote_bytes).sum(),
            records: partitions.iter().map(records_of).sum(),
            rates: (*traffic).into(),
            retention_ms: retention.map(|retention| retention.ms.unwrap_or(NO_RETENTION_LIMIT)),
            compacted: retention.map(|retention| retention.is_compacted),
            keeps_unfinished: retention.map(|retention| retention.keeps_unfinished),
            offline: partitions.iter().filter(|partition| partition.is_offline).count(),
            under_replicated: partitions.iter().filter(|partition| partition.is_under_replicated).count(),
            write_caching: retention.map(|retention| retention.caches_writes),
            mirror_state: topic.mirror_state(),
        }
    }
}

/// List topics with their sizes and rates
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/stats/topics", params(TopicParams),
    responses((status = 200, body = TopicList), (status = "default", body = crate::Failure))))]
async fn list_topic_stats(user: User, Query(query): Query<TopicParams>) -> Reply<TopicList> {
    let is_selected = name_filter(query.filter.as_deref());
    let lists_internal = query.internal == Some(true);

    let mut topics = Vec::new();
    for status in monitoring::topics(&user).await? {
        let name = status.topic.name();
        if is_selected(name) && (lists_internal || !is_listed_as_internal(name)) {
            topics.push(TopicStats::of(&user, &status));
        }
    }

    let order = query.sort.unwrap_or_default();
    let total =
        sort_and_limit(&mut topics, query.descending, query.limit, |left, right| order.compare(left, right));
    Ok(Json(TopicList { total, topics }))
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct TopicDetails {
    topic: TopicStats,
    partitions: Vec<PartitionStats>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct PartitionStats {
    topic: String,
    partition: usize,
    leader: Option<i32>,
    replicas: Vec<ReplicaStats>,
    /// The log start offset and the high watermark; null if the leader does not report.
    start: Option<i64>,
    end: Option<i64>,
    /// The size of the largest replica.
    bytes: Option<u64>,
    /// The size in the bucket; null if the partition does not use one, or the leader does not report.
    remote_bytes: Option<u64>,
    offline: bool,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ReplicaStats {
    broker: i32,
    in_sync: bool,
    /// Whether a reassignment adds or removes this replica.
    adding: bool,
    removing: bool,
    bytes: Option<u64>,
}

impl PartitionStats {
    pub(super) fn of(topic: &TopicStatus, partition: usize) -> Self {
        let status = &topic.partitions[partition];
        let replicas = status.replicas.iter().map(|replica| ReplicaStats {
            broker: replica.node.0,
            in_sync: replica.is_in_sync,
            adding: replica.is_adding,
            removing: replica.is_removing,
            bytes: replica.bytes,
        });

        Self {
            topic: topic.topic.name().to_string(),
            partition,
            leader: status.leader.map(|node| node.0),
            replicas: replicas.collect(),
            start: status.offsets.as_ref().map(|offsets| offsets.start),
            end: status.offsets.as_ref().map(|offsets| offsets.end),
            bytes: status.bytes(),
            remote_bytes: status.remote_bytes,
            offline: status.is_offline,
        }
    }
}

/// Show a topic's size and rates, with the replicas and size of each partition
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/stats/topics/{topic}",
    responses((status = 200, body = TopicDetails), (status = "default", body = crate::Failure))))]
async fn topic_stats(user: User, Path(topic): Path<String>) -> Reply<TopicDetails> {
    let status = monitoring::topic(&user, &topic).await?;
    let partitions = (0..status.partitions.len()).map(|index| PartitionStats::of(&status, index)).collect();
    Ok(Json(TopicDetails { topic: TopicStats::of(&user, &status), partitions }))
}

#[derive(Clone, Copy, Default, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum GroupOrder {
    #[default]
    Name,
    State,
    Members,
    Lag,
    Behind,
}

impl GroupOrder {
    fn compare(self, left: &GroupStats, right: &GroupStats) -> Ordering {
        match self {
            Self::Name => left.shown_name().cmp(right.shown_name()),
            Self::State => left.state.cmp(&right.state),
            Self::Members => left.members.cmp(&right.members),
            Self::Lag => left.partial.cmp(&right.partial).then(left.lag.cmp(&right.lag)),
            Self::Behind => left.partial.cmp(&right.partial).then(left.behind_ms.cmp(&right.behind_ms)),
        }
    }
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct GroupParams {
    /// Only names that contain this text, in any case.
    filter: Option<String>,
    /// Only queues if true, and only consumer groups if false.
    queues: Option<bool>,
    /// Only groups with offsets in this topic. Their lag and pauses then cover only this topic.
    topic: Option<String>,
    /// Only groups that have a pause if true, and only the others if false.
    paused: Option<bool>,
    #[cfg_attr(feature = "openapi", param(inline))]
    sort: Option<GroupOrder>,
    descending: Option<bool>,
    limit: Option<usize>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct GroupList {
    /// The number of groups before `limit` applies.
    total: usize,
    /// False if groups may be missing, because a coordinator is unavailable or has too many.
    complete: bool,
    groups: Vec<GroupStats>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct GroupStats {
    name: String,
    /// `classic`, `consumer`, or `share` for a queue.
    kind: String,
    state: String,
    members: usize,
    topics: Vec<String>,
    /// In records, as last sampled; null if the group has no offsets yet, or records a queue's redrives. For a queue, its backlog.
    lag: Option<i64>,
    /// A lower bound on the age of the oldest unconsumed record.
    behind_ms: Option<i64>,
    /// Whether `lag` and `behind_ms` omit a partition that is offline, or has records but no committed offset. Such a
    /// group is sorted as if it lagged most.
    partial: bool,
    /// Whether `lag` includes offsets that were not examined, or records of an open transaction.
    upper_bound: bool,
    /// The pauses that are in effect.
    pauses: Vec<PauseEntry>,
    /// The `name` and `vhost` of an AMQP queue. Filtering and sorting by name use this name too.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    amqp: Option<AmqpName>,
}

#[derive(Serialize)]
struct AmqpName {
    name: String,
    vhost: String,
}

impl GroupStats {
    fn shown_name(&self) -> &str {
        self.amqp.as_ref().map_or(&self.name, |amqp| &amqp.name)
    }
}

/// List groups and queues with their lag
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/stats/groups", params(GroupParams),
    responses((status = 200, body = GroupList), (status = "default", body = crate::Failure))))]
async fn list_group_stats(user: User, Query(query): Query<GroupParams>) -> Reply<GroupList> {
    let all = monitoring::groups(&user).await?;
    let is_selected = name_filter(query.filter.as_deref());

    let mut groups = Vec::new();
    for (name, mut status) in all.groups {
        if query.queues.is_some_and(|only_queues| only_queues != is_queue(&status)) {
            continue;
        }
        if let Some(topic) = &query.topic {
            status.lags.retain(|lag| *lag.topic == **topic);
            if status.lags.is_empty() {
                continue;
            }
        }

        let amqp = name_of(&user, &name).map(|amqp| AmqpName { name: amqp.name, vhost: amqp.vhost });
        let matches_filter = is_selected(&name) || amqp.as_ref().is_some_and(|amqp| is_selected(&amqp.name));
        if !matches_filter {
            continue;
        }

        let pauses = pauses_of(&user, &name, query.topic.as_deref());
        let is_paused = !pauses.is_empty();
        if query.paused.is_some_and(|only_paused| only_paused != is_paused) {
            continue;
        }

        let lags = if status.is_redrive { &[] } else { &status.lags[..] };
        groups.push(GroupStats {
            name,
            kind: status.kind,
            state: status.state,
            members: status.members,
            topics: status.lags.iter().map(|lag| lag.topic.to_string()).collect(),
            lag: lags.iter().map(|lag| lag.lag).reduce(i64::saturating_add),
            behind_ms: lags.iter().map(|lag| lag.behind_ms).max(),
            partial: lags.iter().any(|lag| lag.is_partial),
            upper_bound: lags.iter().any(|lag| lag.is_upper_bound),
            pauses,
            amqp,
        });
    }

    let order = query.sort.unwrap_or_default();
    let total =
        sort_and_limit(&mut groups, query.descending, query.limit, |left, right| order.compare(left, right));
    Ok(Json(GroupList { total, complete: all.is_complete, groups }))
}

pub(super) fn is_queue(group: &GroupStatus) -> bool {
    group.kind == "share"
}

/// A group's pauses; with `topic`, those that affect it.
fn pauses_of(user: &User, group: &str, topic: Option<&str>) -> Vec<PauseEntry> {
    let mut entries = pauses::active(user, group).entries().to_vec();
    if let Some(topic) = topic {
        entries.retain(|pause| pause.scope.topic().is_none_or(|paused| paused == topic));
    }
    pause_entries(&Pauses::new(entries))
}

/// Returns a test for whether a name contains `filter`, ignoring case.
fn name_filter(filter: Option<&str>) -> impl Fn(&str) -> bool {
    let filter = filter.unwrap_or_default().to_lowercase();
    move |name| filter.is_empty() || name.to_lowercase().contains(&filter)
}

/// Sorts `rows`, keeps the first `limit`, and returns how many there were.
fn sort_and_limit<T>(
    rows: &mut Vec<T>,
    descending: Option<bool>,
    limit: Option<usize>,
    compare: impl Fn(&T, &T) -> Ordering,
) -> usize {
    let is_descending = descending == Some(true);
    rows.sort_by(|left, right| if is_descending { compare(right, left) } else { compare(left, right) });

    let total = rows.len();
    rows.truncate(limit.unwrap_or(total));
    total
}
