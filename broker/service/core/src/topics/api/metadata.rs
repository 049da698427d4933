//! Describes topics and their partition leaders, and auto-creates topics.

use std::{collections::HashSet, sync::Arc, time::Duration};

use alluvium_config::topic_names;
use alluvium_protocol::{ErrorCode, Str};
use log_store::LeaderEpoch;
use replication::{
    NodeId,
    metadata::{MetadataError, MetadataImage, TopicInfo, access::acl::ResourceType},
};
use tokio::{
    task::JoinHandle,
    time::{Instant, timeout},
};
use uuid::Uuid;

use super::{
    TopicRef,
    claim::{CreationClaim, exists, exists_on_controller},
    cluster, mutation,
};
use crate::{
    access::AccessCheck,
    broker::{Broker, BrokerAddress, BrokerInternals},
    caller::{Caller, only},
    context::Context,
    error::{HasErrorCode, ServiceError},
    items::with_api,
    rpc::routing::{REQUEST_TIMEOUT, RetryBackoff},
    tasks, topics,
};

/// Total time a request waits for auto-created topics. Any remaining topics are created when the client retries.
const CREATION_TIMEOUT: Duration = Duration::from_millis(500);
/// Bit set of all topic operations: READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, DESCRIBE_CONFIGS, ALTER_CONFIGS.
const TOPIC_OPERATIONS: i32 = 1 << 3 | 1 << 4 | 1 << 5 | 1 << 6 | 1 << 7 | 1 << 8 | 1 << 10 | 1 << 11;
/// Number of partitions to describe before yielding to other tasks.
const PARTITIONS_PER_YIELD: usize = 200;

#[derive(Default)]
pub struct MetadataQuery {
    /// `None` selects all topics that the caller may describe.
    pub topics: Option<Vec<TopicRef>>,
    /// If set, a topic that is requested by ID or without a name fails with INVALID_REQUEST.
    pub names_only: bool,
    pub auto_create: bool,
    pub include_topic_operations: bool,
    pub include_cluster_operations: bool,
    /// Also lists brokers that have recently stopped or fallen silent, if the cluster uses transactions.
    pub include_recently_stopped: bool,
}

pub struct Metadata {
    pub cluster_id: Str,
    pub controller: Option<NodeId>,
    pub brokers: Vec<BrokerAddress>,
    pub topics: Vec<TopicMetadata>,
    /// Bit set of the operations that the caller may perform on the cluster (KIP-430).
    pub authorized_operations: Option<i32>,
    pub throttle_time_ms: i32,
}

#[derive(Default)]
pub struct TopicMetadata {
    pub error: Option<ErrorCode>,
    /// `None` if a lookup by ID failed.
    pub name: Option<Str>,
    pub id: Uuid,
    pub is_internal: bool,
    pub partitions: Vec<PartitionMetadata>,
    /// Bit set of the operations that the caller may perform on the topic (KIP-430).
    pub authorized_operations: Option<i32>,
}

pub struct PartitionMetadata {
    pub index: i32,
    pub leader: Option<NodeId>,
    /// Without a leader, the last leader's epoch, or -1 if this node does not know it.
    pub leader_epoch: LeaderEpoch,
    pub replicas: Vec<NodeId>,
    pub in_sync: Vec<NodeId>,
    pub offline_replicas: Vec<NodeId>,
}

/// An opaque cache key for the result of [`all_metadata`].
#[derive(Debug)]
pub struct MetadataVersion {
    image: Arc<MetadataImage>,
    leaders: u64,
    live_brokers: usize,
}

impl MetadataVersion {
    pub fn current(broker: &Broker) -> Self {
        let image = broker.node.metadata();
        let leaders = broker.node.leaders_version();
        let live_brokers = cluster::live_brokers(broker, &image).count();
        Self { image, leaders, live_brokers }
    }
}

impl PartialEq for MetadataVersion {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.image, &other.image)
            && (self.leaders, self.live_brokers) == (other.leaders, other.live_brokers)
    }
}

/// Whether the caller is exempt from ACL checks. Only such a caller may be served a cached result of [`all_metadata`].
pub fn may_describe_all_topics(broker: &Broker, context: &Context) -> bool {
    !AccessCheck::new(broker, context).is_checked()
}

/// Describes all topics that the caller may describe. It never yields, so call it on a blocking thread.
///
/// The returned `MetadataVersion` is the cache key, or `None` if the result must not be cached. The result is not
/// cacheable if ACLs apply to the caller. Nor is it cacheable if a partition is leaderless, because that partition may
/// get a leader at any time.
pub fn all_metadata(broker: &Broker, context: &Context) -> (Metadata, Option<MetadataVersion>) {
    let access = AccessCheck::new(broker, context);
    // Read `leaders_version` before looking up the partition leaders. If a leader changes during the lookups, the
    // cached result then has an outdated version and is not reused.
    let image = broker.node.metadata();
    let leaders = broker.node.leaders_version();
    let visible = image.topics.values().filter(|info| access.may_describe_topic(&info.name));
    let topics: Vec<_> = visible.map(|info| TopicMetadata::of(&access, info, false)).collect();
    let is_cacheable = !access.is_checked()
        && topics.iter().flat_map(|topic| &topic.partitions).all(|partition| partition.leader.is_some());
    let live_brokers = cluster::live_brokers(broker, &image).count();
    let metadata = Metadata::new(broker, context, &image, topics);
    (metadata, is_cacheable.then_some(MetadataVersion { image, leaders, live_brokers }))
}

/// Lists the live brokers and the topics that the caller may describe.
pub async fn list(caller: &Caller) -> Result<Metadata, ServiceError> {
    run(caller, MetadataQuery::default()).await
}

/// Describes one topic. A denied or unknown topic is reported in [`TopicMetadata::error`].
pub async fn describe(caller: &Caller, name: &str) -> Result<TopicMetadata, ServiceError> {
    let topics = Some(vec![TopicRef::named(name.into())]);
    only(run(caller, MetadataQuery { topics, ..Default::default() }).await?.topics)
}

/// Creates a missing topic, and retries during a failover. `auto.create.topics.enable` must be set.
pub(super) async fn auto_create(caller: &Caller, name: &str) -> Result<(), ServiceError> {
    if topic_names::creation_error(name).is_some() {
        return Err(ErrorCode::InvalidTopicException.into());
    }
    let context = with_api(caller, "Metadata", 12).context;
    let retries = RetryBackoff::new();
    let access = AccessCheck::new(&caller.broker, &context);
    access.creates(name)?;
    let claim = CreationClaim::take(caller, name, &retries).await?.map(Arc::new);
    if !exists(&caller.broker, name)
        && let Err(exceeded) = charge_creation(&access, true)
    {
        drop(claim);
        return exists_on_controller(caller, name).await?.then_some(()).ok_or(exceeded.into());
    }
    loop {
        let created = timeout(REQUEST_TIMEOUT / 2, start_creation(&caller.broker, name, claim.clone())).await;
        let error = match created.ok().and_then(Result::ok) {
            Some(Ok(_)) => return Ok(()),
            Some(Err(error)) => error.into(),
            None => ServiceError::new(ErrorCode::RequestTimedOut, "the controller has not created it yet"),
        };
        retries.back_off(error).await?;
    }
}

/// Spawns a task so that the topic is not left half-created if the client disconnects or the wait times out.
fn start_creation(
    broker: &Arc<Broker>,
    name: &str,
    claim: Option<Arc<CreationClaim>>,
) -> JoinHandle<Result<Arc<TopicInfo>, MetadataError>> {
    let own = Arc::clone(broker);
    let name = name.to_owned();
    tasks::spawn_on(broker.worker(), async move {
        let _claim = claim;
        topics::create_with_defaults(&own, &name).await
    })
}

fn charge_creation(access: &AccessCheck<'_>, strict: bool) -> Result<(), ErrorCode> {
    mutation::charge(access, Some(access.broker.config().num_partitions.into()), strict)
}

async fn run(caller: &Caller, query: MetadataQuery) -> Result<Metadata, ServiceError> {
    with_api(caller, "Metadata", 12)
        .run(|caller| async move { Ok(metadata(&caller.broker, &caller.context, &query).await) })
        .await
}

/// Requires DESCRIBE on each topic, and CREATE to auto-create it. Results keep the order of the query.
pub async fn metadata(broker: &Arc<Broker>, context: &Context, query: &MetadataQuery) -> Metadata {
    let access = AccessCheck::new(broker, context);
    let mut described = 0;
    let mut throttle_time_ms = 0;
    let deadline = Instant::now() + CREATION_TIMEOUT;
    let mut results = Vec::new();
    if let Some(requested) = &query.topics {
        let mut seen = HashSet::new();
        for topic in requested {
            yield_if_due(&mut described).await;
            // A topic listed twice gets only one result.
            if !seen.insert(topic) {
                continue;
            }
            let name = topic.name.clone().unwrap_or_default();
            let id = topic.id;
            let result = if query.names_only && (!id.is_nil() || topic.name.is_none()) {
                TopicMetadata {
                    error: Some(ErrorCode::InvalidRequest),
                    name: Some(name),
                    id,
                    ..Default::default()
                }
            } else if id.is_nil() {
                by_name(broker, &access, name, query, deadline, &mut throttle_time_ms).await
            } else {
                by_id(&access, id, query.include_topic_operations)
            };
            described += 1 + result.partitions.len();
            results.push(result);
        }
    } else {
        let image = broker.node.metadata();
        for info in image.topics.values().filter(|info| access.may_describe_topic(&info.name)) {
            results.push(TopicMetadata::of(&access, info, query.include_topic_operations));
            described += 1 + info.partitions.len();
            yield_if_due(&mut described).await;
        }
    }

    let mut metadata = Metadata::new(broker, context, &broker.node.metadata(), results);
    if query.include_recently_stopped {
        let names_topics = query.topics.as_ref().is_some_and(|topics| !topics.is_empty());
        cluster::add_recently_stopped(broker, context, names_topics, &mut metadata.brokers);
    }
    let authorized_operations =
        query.include_cluster_operations.then(|| cluster::authorized_operations(&access));
    Metadata { authorized_operations, throttle_time_ms, ..metadata }
}

async fn yield_if_due(described: &mut usize) {
    if *described >= PARTITIONS_PER_YIELD {
        *described = 0;
        tokio::task::yield_now().await;
    }
}

fn by_id(access: &AccessCheck<'_>, id: Uuid, include_operations: bool) -> TopicMetadata {
    let image = access.broker.node.metadata();
    let info = image.topics_by_id.get(&id).ok_or(ErrorCode::UnknownTopicId);
    match info.and_then(|info| access.describes(&info.name).map(|()| info)) {
        Ok(info) => TopicMetadata::of(access, info, include_operations),
        Err(code) => TopicMetadata { error: Some(code), id, ..Default::default() },
    }
}

/// Describes a topic by name. A missing topic is created if auto-creation is allowed.
async fn by_name(
    broker: &Arc<Broker>,
    access: &AccessCheck<'_>,
    name: Str,
    query: &MetadataQuery,
    deadline: Instant,
    throttle_time_ms: &mut i32,
) -> TopicMetadata {
    let include = query.include_topic_operations;
    let failed = |code, name| TopicMetadata::failed(access, name, code, include);
    let denied = |code, name| TopicMetadata { error: Some(code), name: Some(name), ..Default::default() };
    if let Err(code) = access.describes(&name) {
        return denied(code, name);
    }
    if let Some(info) = broker.node.metadata().topics.get(name.as_str()) {
        return TopicMetadata::of(access, info, include);
    }
    if topic_names::name_error(&name).is_some() {
        return failed(ErrorCode::InvalidTopicException, name);
    }
    if !(query.auto_create && broker.config().auto_create_topics) {
        return failed(ErrorCode::UnknownTopicOrPartition, name);
    }
    if topic_names::creation_error(&name).is_some() {
        return failed(ErrorCode::InvalidTopicException, name);
    }
    if Instant::now() >= deadline {
        return failed(ErrorCode::UnknownTopicOrPartition, name);
    }
    // Exceeding the mutation quota throttles a Kafka client, but does not fail its request.
    if let Err(code) = access.creates(&name).and_then(|()| charge_creation(access, false)) {
        return denied(code, name);
    }
    *throttle_time_ms = access.mutation_throttle_ms();
    match tokio::time::timeout_at(deadline, start_creation(broker, &name, None)).await {
        Ok(Ok(Ok(info))) => TopicMetadata::of(access, &info, include),
        Ok(Ok(Err(error))) => failed(error.code(), name),
        Ok(Err(_)) | Err(_) => failed(ErrorCode::UnknownTopicOrPartition, name),
    }
}

impl Metadata {
    fn new(broker: &Broker, context: &Context, image: &MetadataImage, topics: Vec<TopicMetadata>) -> Self {
        Self {
            brokers: cluster::brokers(broker, image, context),
            cluster_id: Str::from(image.cluster_id.as_str()),
            controller: broker.node.active_controller(),
            topics,
            authorized_operations: None,
            throttle_time_ms: 0,
        }
    }
}

impl PartitionMetadata {
    pub(super) fn of(broker: &Broker, topic: &TopicInfo, index: i32, replicas: &[NodeId]) -> Self {
        let node = &broker.node;
        match node.leader(topic, index) {
            Some(leader) => Self {
                index,
                leader: Some(leader.node),
                leader_epoch: leader.epoch,
                offline_replicas: replicas
                    .iter()
                    .copied()
                    .filter(|id| !leader.in_sync.contains(id) && !node.is_alive(*id))
                    .collect(),
                in_sync: leader.in_sync,
                replicas: replicas.to_vec(),
            },
            // Without a leader, the ISR is unknown.
            None => Self {
                index,
                leader: None,
                leader_epoch: node.last_leader_epoch(topic, index).unwrap_or(LeaderEpoch::NONE),
                offline_replicas: replicas.to_vec(),
                in_sync: Vec::new(),
                replicas: replicas.to_vec(),
            },
        }
    }
}

impl TopicMetadata {
    pub(super) fn of(access: &AccessCheck<'_>, info: &TopicInfo, include_operations: bool) -> Self {
        let partitions = (0..)
            .zip(&info.partitions)
            .map(|(index, replicas)| PartitionMetadata::of(access.broker, info, index, replicas));
        Self {
            id: info.id,
            partitions: partitions.collect(),
            ..Self::named(access, Str::from(&*info.name), include_operations)
        }
    }

    pub(super) fn failed(
        access: &AccessCheck<'_>,
        name: Str,
        error: ErrorCode,
        include_operations: bool,
    ) -> Self {
        Self { error: Some(error), ..Self::named(access, name, include_operations) }
    }

    fn named(access: &AccessCheck<'_>, name: Str, include_operations: bool) -> Self {
        let authorized_operations = include_operations.then(|| {
            let mut operations = TOPIC_OPERATIONS;
            access.narrow(&mut operations, (ResourceType::Topic, &name));
            operations
        });
        Self {
            is_internal: topic_names::is_internal(&name),
            name: Some(name),
            authorized_operations,
            ..Self::default()
        }
    }
}
