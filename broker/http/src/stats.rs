//! Endpoints for the current sizes, rates and lag of topics and groups.

use std::{cmp::Ordering, collections::HashSet};

use alluvium_config::topic_names::is_listed_as_internal;
use alluvium_service::operations::{
    amqp::names::name_of,
    groups::pauses::{self, Pauses},
    monitoring::{self, PartitionStatus, TopicStatus, Traffic},
    queues::redrive::redrive_group,
};
use axum::Json;
use serde::{Deserialize, Serialize};

use super::{Reply, User, history::rounded};
use crate::{
    openapi::routes,
    parameters::{Path, Query},
    pauses::PauseEntry,
};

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
    fn from(it: Traffic) -> Self {
        let [records_in, records_out, bytes_in, bytes_out] =
            [it.records_in, it.records_out, it.bytes_in, it.bytes_out].map(rounded);
        Self { records_in, records_out, bytes_in, bytes_out }
    }
}

/// Returns a test for whether a name contains `filter`, ignoring case.
fn name_filter(filter: Option<&str>) -> impl Fn(&str) -> bool {
    let filter = filter.unwrap_or_default().to_lowercase();
    move |name| filter.is_empty() || name.to_lowercase().contains(&filter)
}

/// Sorts `rows`, keeps the first `limit`, and returns how many there were.
fn page<T>(
    rows: &mut Vec<T>,
    descending: Option<bool>,
    limit: Option<usize>,
    order: impl Fn(&T, &T) -> Ordering,
) -> usize {
    rows.sort_by(|a, b| if descending == Some(true) { order(b, a) } else { order(a, b) });
    let total = rows.len();
    rows.truncate(limit.unwrap_or(total));
    total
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
        Self {
            name: topic.name().to_string(),
            internal: is_listed_as_internal(topic.name()),
            partitions: partitions.len(),
            replicas: partitions
                .first()
                .map_or(0, |it| it.replicas.iter().filter(|it| !it.is_adding).count()),
            bytes: partitions.iter().map(PartitionStatus::bytes).sum(),
            remote_bytes: partitions.iter().map(|partition| partition.remote_bytes).sum(),
            records: partitions.iter().map(|it| it.offsets.as_ref().map(|it| it.end - it.start)).sum(),
            rates: (*traffic).into(),
            retention_ms: retention.as_ref().map(|it| it.ms.unwrap_or(-1)),
            keeps_unfinished: retention.as_ref().map(|it| it.keeps_unfinished),
            write_caching: retention.as_ref().map(|retention| retention.caches_writes),
            mirror_state: topic.mirror_state(),
            compacted: retention.map(|it| it.is_compacted),
            offline: partitions.iter().filter(|it| it.is_offline).count(),
            under_replicated: partitions.iter().filter(|it| it.is_under_replicated).count(),
        }
    }
}

/// List topics with their sizes and rates
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/stats/topics", params(TopicParams),
    responses((status = 200, body = TopicList), (status = "default", body = crate::Failure))))]
async fn list_topic_stats(user: User, Query(query): Query<TopicParams>) -> Reply<TopicList> {
    let (mut all, is_selected) = (monitoring::topics(&user).await?, name_filter(query.filter.as_deref()));
    all.retain(|it| {
        is_selected(it.topic.name())
            && (query.internal == Some(true) || !is_listed_as_internal(it.topic.name()))
    });
    let mut topics: Vec<_> = all.iter().map(|topic| TopicStats::of(&user, topic)).collect();
    let total =
        page(&mut topics, query.descending, query.limit, |a, b| match query.sort.unwrap_or_default() {
            TopicOrder::Name => a.name.cmp(&b.name),
            TopicOrder::RecordsIn => {
                a.rates.records_in.total_cmp(&b.rates.records_in).then(a.bytes.cmp(&b.bytes))
            }
            TopicOrder::RecordsOut => a.rates.records_out.total_cmp(&b.rates.records_out),
            TopicOrder::Bytes => a.bytes.cmp(&b.bytes),
            TopicOrder::RemoteBytes => a.remote_bytes.cmp(&b.remote_bytes),
            TopicOrder::Records => a.records.cmp(&b.records),
            TopicOrder::Partitions => a.partitions.cmp(&b.partitions),
            TopicOrder::Replicas => a.replicas.cmp(&b.replicas),
            TopicOrder::Retention => {
                a.retention_ms.map(i64::cast_unsigned).cmp(&b.retention_ms.map(i64::cast_unsigned))
            }
        });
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
        let it = &topic.partitions[partition];
        let replicas = it.replicas.iter().map(|it| ReplicaStats {
            broker: it.node,
            in_sync: it.is_in_sync,
            adding: it.is_adding,
            removing: it.is_removing,
            bytes: it.bytes,
        });
        Self {
            topic: topic.topic.name().to_string(),
            partition,
            leader: it.leader,
            replicas: replicas.collect(),
            start: it.offsets.as_ref().map(|it| it.start),
            end: it.offsets.as_ref().map(|it| it.end),
            bytes: it.bytes(),
            remote_bytes: it.remote_bytes,
            offline: it.is_offline,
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
    /// Whether `lag` and `behind_ms` omit a partition that is offline. Such a group is sorted as if it lagged most.
    partial: bool,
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

/// A group's pauses; with `topic`, those that affect it.
fn pauses_of(user: &User, group: &str, topic: Option<&str>) -> Vec<PauseEntry> {
    let mut entries = pauses::active(user, group).entries().to_vec();
    if let Some(topic) = topic {
        entries.retain(|pause| pause.scope.topic().is_none_or(|paused| paused == topic));
    }
    PauseEntry::list(&Pauses::new(entries))
}

/// List groups and queues with their lag
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/stats/groups", params(GroupParams),
    responses((status = 200, body = GroupList), (status = "default", body = crate::Failure))))]
async fn list_group_stats(user: User, Query(query): Query<GroupParams>) -> Reply<GroupList> {
    let (all, is_selected) = (monitoring::groups(&user).await?, name_filter(query.filter.as_deref()));
    // Nothing is expected to consume dead letters, so the progress of their redrives is not lag.
    let queues = all.groups.iter().filter(|(_, it)| it.kind == "share");
    let redrives: HashSet<_> = queues.map(|(name, _)| redrive_group(name)).collect();
    let groups = all.groups.into_iter().filter_map(|(name, mut it)| {
        it.lags.retain(|it| query.topic.as_ref().is_none_or(|only| *it.topic == **only));
        let amqp = name_of(&user, &name).map(|amqp| AmqpName { name: amqp.name, vhost: amqp.vhost });
        let is_listed = (is_selected(&name) || amqp.as_ref().is_some_and(|amqp| is_selected(&amqp.name)))
            && query.queues.is_none_or(|queues| queues == (it.kind == "share"))
            && (query.topic.is_none() || !it.lags.is_empty());
        let lags = if it.kind != "share" && it.members == 0 && redrives.contains(&name) {
            &[]
        } else {
            &it.lags[..]
        };
        is_listed.then(|| GroupStats {
            pauses: pauses_of(&user, &name, query.topic.as_deref()),
            amqp,
            name,
            kind: it.kind,
            state: it.state,
            members: it.members,
            topics: it.lags.iter().map(|it| it.topic.to_string()).collect(),
            lag: lags.iter().map(|it| it.lag).reduce(i64::saturating_add),
            behind_ms: lags.iter().map(|it| it.behind_ms).max(),
            partial: lags.iter().any(|it| it.is_partial),
        })
    });
    let mut groups: Vec<_> = groups.collect();
    if let Some(paused) = query.paused {
        groups.retain(|group| group.pauses.is_empty() != paused);
    }

    let total =
        page(&mut groups, query.descending, query.limit, |a, b| match query.sort.unwrap_or_default() {
            GroupOrder::Name => a.shown_name().cmp(b.shown_name()),
            GroupOrder::State => a.state.cmp(&b.state),
            GroupOrder::Members => a.members.cmp(&b.members),
            GroupOrder::Lag => (a.partial, a.lag).cmp(&(b.partial, b.lag)),
            GroupOrder::Behind => (a.partial, a.behind_ms).cmp(&(b.partial, b.behind_ms)),
        });
    Ok(Json(GroupList { total, complete: all.is_complete, groups }))
}
