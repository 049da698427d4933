//! The current sizes, rates and lag of topics, groups and brokers.

use std::{collections::BTreeMap, sync::Arc};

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
use replication::metadata::access::acl::{
    Operation::{Describe, DescribeConfigs},
    ResourceType,
};

use super::{Disk, TopicStatus, Traffic, peer_urls};
use crate::monitoring::{
    Monitor,
    snapshot::{self, Snapshot},
};

/// The memory that a response needs for each topic or group, at most.
const ROW_BYTES: usize = 512;

/// Returns the current snapshot once the memory budget has room for a response. Requests that have waited for the same
/// snapshot would otherwise all build their responses at once.
async fn snapshot(caller: &Caller) -> Result<Arc<Snapshot>, ServiceError> {
    let snapshot = snapshot::current(&caller.broker).await?;
    let rows = snapshot.topics.len() + snapshot.reports.values().map(|it| it.groups.len()).sum::<usize>();
    let budget = caller.budget();
    budget.reserve((rows * ROW_BYTES).min(budget.total() / 16)).await?;
    Ok(snapshot)
}

fn visible_topics(caller: &Caller, snapshot: &Snapshot) -> Vec<Arc<TopicStatus>> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    snapshot.topics.iter().filter(|it| access.may_describe_topic(it.topic.name())).cloned().collect()
}

/// The topics that the caller may describe, sorted by name.
pub async fn topics(caller: &Caller) -> Result<Vec<Arc<TopicStatus>>, ServiceError> {
    Ok(visible_topics(caller, &*snapshot(caller).await?))
}

/// Requires DESCRIBE on the topic.
pub async fn topic(caller: &Caller, name: &str) -> Result<Arc<TopicStatus>, ServiceError> {
    let id = find(caller, name, false).await?.id();
    let status = snapshot(caller).await?.topics.iter().find(|it| it.topic.id() == id).cloned();
    Ok(status.ok_or(ErrorCode::LeaderNotAvailable)?)
}

pub struct Retention {
    /// `None` if records do not expire by age.
    pub ms: Option<i64>,
    pub is_compacted: bool,
    pub keeps_unfinished: bool,
    pub caches_writes: bool,
}

/// Returns `None` without DESCRIBE_CONFIGS on the topic.
pub fn retention(caller: &Caller, topic: &Topic) -> Option<Retention> {
    let (access, policy) = (AccessCheck::new(&caller.broker, &caller.context), topic.config.cleanup_policy);
    access.is_allowed(DescribeConfigs, (ResourceType::Topic, topic.name())).then(|| Retention {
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
    /// For each topic that the caller may describe.
    pub lags: Vec<TopicLag>,
}

pub struct TopicLag {
    pub topic: Arc<str>,
    pub lag: i64,
    /// A lower bound on the age of the oldest unconsumed record.
    pub behind_ms: i64,
    /// Whether `lag` omits a partition that is offline.
    pub is_partial: bool,
}

/// The groups and queues that the caller may describe.
pub async fn groups(caller: &Caller) -> Result<Groups, ServiceError> {
    let (snapshot, access) = (snapshot(caller).await?, AccessCheck::new(&caller.broker, &caller.context));
    let groups = snapshot.reports.values().flat_map(|it| &it.groups);
    let groups =
        groups.filter(|it| access.is_allowed(Describe, (ResourceType::Group, &it.id))).map(|group| {
            let lags = group.lags.iter().filter_map(|it| {
                let name = &snapshot.image.topics_by_id.get(&it.topic)?.name;
                access.may_describe_topic(name).then(|| TopicLag {
                    topic: Arc::clone(name),
                    lag: it.lag,
                    behind_ms: it.behind_ms,
                    is_partial: it.is_partial,
                })
            });
            let (kind, state) = (group.kind.clone(), group.state.clone());
            (group.id.clone(), GroupStatus { kind, state, members: group.members, lags: lags.collect() })
        });
    let is_served = |it: &Arc<TopicStatus>| {
        let is_reported = |node| snapshot.reports.get(&node).is_some_and(|it| !it.omits_groups);
        &**it.topic.name() != alluvium_config::topic_names::CONSUMER_OFFSETS
            || it.partitions.iter().all(|it| it.leader.is_some_and(is_reported))
    };
    Ok(Groups { groups: groups.collect(), is_complete: snapshot.topics.iter().all(is_served) })
}

pub struct Brokers {
    pub brokers: Vec<BrokerStatus>,
    pub is_healthy: bool,
    pub checks: Vec<Check>,
    pub controller: Option<i32>,
    /// Whether the node that responds is cut off from the cluster, so that all of this may be out of date.
    pub is_stale: bool,
    pub moves_are_paused: bool,
    /// The topics that the caller may describe, sorted by name.
    pub topics: Vec<Arc<TopicStatus>>,
}

pub struct BrokerStatus {
    pub id: i32,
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

pub async fn brokers(caller: &Caller) -> Result<Brokers, ServiceError> {
    let Caller { broker, context } = caller;
    let (snapshot, access) = (snapshot(caller).await?, AccessCheck::new(broker, context));
    let Snapshot { image, assessment, reports, .. } = &*snapshot;
    let sees_cluster = access.is_allowed(Describe, CLUSTER);
    let voters = if sees_cluster { reports.values().find_map(|report| report.voters.as_ref()) } else { None };
    let mut urls: BTreeMap<_, _> = peer_urls(broker).into_iter().collect();
    urls.extend(broker.state::<Monitor>().http_url.get().map(|url| (broker.node_id, url.clone())));
    let down_since = lock(&broker.state::<Monitor>().history).events.down_since.clone();
    let is_user_topic = |id| {
        image
            .topics_by_id
            .get(id)
            .is_some_and(|it| !alluvium_config::topic_names::is_listed_as_internal(&it.name))
    };
    let brokers = image.brokers.values().map(|info| {
        let (report, is_alive) = (reports.get(&info.id), !assessment.down_nodes.contains(&info.id));
        let details = if sees_cluster { report } else { None };
        BrokerStatus {
            id: info.id,
            address: broker.address_of(info, context.listener),
            rack: info.rack.clone(),
            http_url: urls.remove(&info.id),
            version: snapshot.versions.get(&info.id).cloned(),
            is_alive,
            has_reported: report.is_some(),
            state: crate::monitoring::sampler::state_name(image.node_state(info.id)),
            down_since_ms: if is_alive { None } else { down_since.get(&info.id).copied() },
            is_voter: voters.map(|it| it.contains(&info.id)),
            disk: details.and_then(|it| it.disk),
            traffic: details
                .map(|it| it.traffic.iter().filter(|it| is_user_topic(&it.0)).map(|it| it.1).sum()),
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
