//! The current sizes, rates and lag of topics, groups and brokers.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_config::topic_names::{CONSUMER_OFFSETS, is_listed_as_internal};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER},
    broker::{BrokerAddress, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    health::{self, Check},
    lock,
    partitions::Topic,
    topics::api::find,
};
use alluvium_service_queues::queues::awaited::Awaited;
use replication::{
    NodeId,
    metadata::{
        MetadataImage,
        access::acl::{
            Operation::{Describe, DescribeConfigs},
            ResourceType,
        },
    },
};

use super::{Disk, TopicStatus, Traffic, peer_urls};
use crate::monitoring::{
    Monitor,
    lag::is_redrive,
    report::{self, Report},
    sampler::state_name,
    snapshot::{self, Snapshot},
};

/// The memory that a response needs for each topic or group, at most.
const ROW_BYTES: usize = 512;

/// Returns the current snapshot once the memory budget has room for a response. Requests that have waited for the same
/// snapshot would otherwise all build their responses at once.
async fn snapshot(caller: &Caller) -> Result<Arc<Snapshot>, ServiceError> {
    let snapshot = snapshot::current(&caller.broker).await?;

    let groups: usize = snapshot.reports.values().map(|report| report.groups.len()).sum();
    let rows = snapshot.topics.len() + groups;
    let budget = caller.budget();
    budget.reserve((rows * ROW_BYTES).min(budget.total() / 16)).await?;
    Ok(snapshot)
}

fn visible_topics(caller: &Caller, snapshot: &Snapshot) -> Vec<Arc<TopicStatus>> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    snapshot.topics.iter().filter(|status| access.may_describe_topic(status.topic.name())).cloned().collect()
}

/// The topics that the caller may describe, sorted by name.
pub async fn topics(caller: &Caller) -> Result<Vec<Arc<TopicStatus>>, ServiceError> {
    Ok(visible_topics(caller, &*snapshot(caller).await?))
}

/// Requires DESCRIBE on the topic.
pub async fn topic(caller: &Caller, name: &str) -> Result<Arc<TopicStatus>, ServiceError> {
    let id = find(caller, name, false).await?.id();
    let status = snapshot(caller).await?.topics.iter().find(|status| status.topic.id() == id).cloned();
    Ok(status.ok_or(ErrorCode::LeaderNotAvailable)?)
}

pub struct Retention {
    /// `None` if records do not expire by age.
    pub ms: Option<i64>,
    pub is_compacted: bool,
    /// Whether retention waits for a group or queue to finish the records.
    pub keeps_unfinished: bool,
    pub caches_writes: bool,
}

/// Returns `None` without DESCRIBE_CONFIGS on the topic.
pub fn retention(caller: &Caller, topic: &Topic) -> Option<Retention> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    if !access.is_allowed(DescribeConfigs, (ResourceType::Topic, topic.name())) {
        return None;
    }

    let policy = topic.config.cleanup_policy;
    Some(Retention {
        ms: if policy.delete { topic.config.retention_ms } else { None },
        is_compacted: policy.compact,
        keeps_unfinished: !Awaited::by(&caller.broker, topic).is_empty(),
        caches_writes: topic.config.write_caching,
    })
}

pub struct Groups {
    /// By group ID.
    pub groups: BTreeMap<String, GroupStatus>,
    /// False if a broker did not report, or has more groups than a report holds.
    pub is_complete: bool,
}

pub struct GroupStatus {
    /// `classic`, `consumer` or `share`.
    pub kind: String,
    pub state: String,
    pub members: usize,
    /// Whether its offsets only record which dead letters were sent back to their queue, so that `lags` is no backlog.
    pub is_redrive: bool,
    /// For each topic that the caller may describe.
    pub lags: Vec<TopicLag>,
}

pub struct TopicLag {
    pub topic: Arc<str>,
    pub lag: i64,
    /// A lower bound on the age of the oldest unconsumed record.
    pub behind_ms: i64,
    /// Whether `lag` omits a partition that is offline, or has records but no committed offset.
    pub is_partial: bool,
    /// Whether `lag` includes offsets that may hold no record for the group.
    pub is_upper_bound: bool,
}

/// The groups and queues that the caller may describe, except for the groups of copies.
pub async fn groups(caller: &Caller) -> Result<Groups, ServiceError> {
    let snapshot = snapshot(caller).await?;
    let access = AccessCheck::new(&caller.broker, &caller.context);

    let mut groups = BTreeMap::new();
    let reported = snapshot
        .reports
        .iter()
        .flat_map(|(node, report)| report.groups.iter().map(move |group| (node, group)));
    for (node, group) in reported {
        if consumer_groups::is_copy_group(&group.id)
            || !access.is_allowed(Describe, (ResourceType::Group, &group.id))
        {
            continue;
        }

        let bounds = snapshot.bounds.get(node).and_then(Option::as_ref);
        let mut lags = Vec::new();
        for &report::TopicLag { topic, lag, behind_ms, is_partial } in &group.lags {
            if let Some(topic) = snapshot.image.topics_by_id.get(&topic)
                && access.may_describe_topic(&topic.name)
            {
                let is_upper_bound = match bounds {
                    Some(bounds) => bounds.get(&group.id).is_some_and(|topics| topics.contains(&topic.id)),
                    None => lag > 0 && group.kind != "share",
                };
                lags.push(TopicLag {
                    topic: Arc::clone(&topic.name),
                    lag,
                    behind_ms,
                    is_partial,
                    is_upper_bound,
                });
            }
        }
        let status = GroupStatus {
            kind: group.kind.clone(),
            state: group.state.clone(),
            members: group.members,
            is_redrive: is_redrive(&snapshot.image, &group.id),
            lags,
        };
        groups.insert(group.id.clone(), status);
    }
    Ok(Groups { groups, is_complete: has_all_groups(&snapshot) })
}

/// Whether every partition of the offsets topic has a leader that has reported all of its groups.
fn has_all_groups(snapshot: &Snapshot) -> bool {
    let has_reported = |node: NodeId| snapshot.reports.get(&node).is_some_and(|report| !report.omits_groups);
    let offsets_topic = snapshot.topics.iter().find(|status| &**status.topic.name() == CONSUMER_OFFSETS);
    offsets_topic.is_none_or(|status| {
        status.partitions.iter().all(|partition| partition.leader.is_some_and(has_reported))
    })
}

pub struct Brokers {
    pub brokers: Vec<BrokerStatus>,
    pub is_healthy: bool,
    pub checks: Vec<Check>,
    pub controller: Option<NodeId>,
    /// Whether the node that responds is cut off from the cluster, so that all of this may be out of date.
    pub is_stale: bool,
    pub moves_are_paused: bool,
    /// The topics that the caller may describe, sorted by name.
    pub topics: Vec<Arc<TopicStatus>>,
}

pub struct BrokerStatus {
    pub id: NodeId,
    pub address: Option<BrokerAddress>,
    pub rack: Option<String>,
    pub http_url: Option<String>,
    pub version: Option<String>,
    pub is_alive: bool,
    /// False if the broker is down or slow. Its traffic, sizes and groups are then missing.
    pub has_reported: bool,
    /// `up`, `maintenance` or `decommissioning`, whether or not the broker is alive.
    pub state: &'static str,
    pub down_since_ms: Option<i64>,
    /// This and the following fields need DESCRIBE on the cluster.
    pub is_voter: Option<bool>,
    pub disk: Option<Disk>,
    pub traffic: Option<Traffic>,
}

/// The status of each broker, and the health of the cluster.
pub async fn brokers(caller: &Caller) -> Result<Brokers, ServiceError> {
    let Caller { broker, context } = caller;
    let snapshot = snapshot(caller).await?;
    let access = AccessCheck::new(broker, context);
    let Snapshot { image, assessment, reports, .. } = &*snapshot;
    let sees_cluster = access.is_allowed(Describe, CLUSTER);

    let voters = if sees_cluster { reports.values().find_map(|report| report.voters.as_ref()) } else { None };
    let mut urls: BTreeMap<_, _> = peer_urls(broker).into_iter().collect();
    urls.extend(broker.state::<Monitor>().http_url.get().map(|url| (broker.node_id, url.clone())));
    let down_since = lock(&broker.state::<Monitor>().history).events.down_since.clone();

    let brokers = image.brokers.values().map(|info| {
        let report = reports.get(&info.id);
        let is_alive = !assessment.down_nodes.contains(&info.id);
        let details = if sees_cluster { report } else { None };
        BrokerStatus {
            id: info.id,
            address: broker.address_of(info, context.listener),
            rack: info.rack.clone(),
            http_url: urls.remove(&info.id),
            version: snapshot.versions.get(&info.id).cloned(),
            is_alive,
            has_reported: report.is_some(),
            state: state_name(image.node_state(info.id)),
            down_since_ms: if is_alive { None } else { down_since.get(&info.id).copied() },
            is_voter: voters.map(|voters| voters.contains(&info.id)),
            disk: details.and_then(|report| report.disk),
            traffic: details.map(|report| user_traffic(image, report)),
        }
    });

    Ok(Brokers {
        brokers: brokers.collect(),
        is_healthy: assessment.is_healthy(),
        checks: health::checks(assessment, |topic| access.may_describe_topic(topic)).into(),
        controller: assessment.controller,
        is_stale: broker.node().has_stale_view(),
        moves_are_paused: image.moves_are_paused(),
        topics: visible_topics(caller, &snapshot),
    })
}

/// A node's traffic in all topics but the internal ones.
fn user_traffic(image: &MetadataImage, report: &Report) -> Traffic {
    let mut total = Traffic::default();
    for (id, traffic) in &report.traffic {
        if image.topics_by_id.get(id).is_some_and(|topic| !is_listed_as_internal(&topic.name)) {
            total += *traffic;
        }
    }
    total
}
