//! Metadata (3), versions 0 to 13: brokers, topics and partition leaders.
//!
//! - An unknown topic requested by name is auto-created if both the broker and the request (v4 and later) allow it. If
//!   it is not available within half a second, it gets UNKNOWN_TOPIC_OR_PARTITION and the client retries (conformance
//!   checklist item M17).
//! - A leaderless partition is still listed, with LEADER_NOT_AVAILABLE and leader -1, so that producers keep mapping
//!   keys to the same partitions.
//! - Requests have a topic ID field from v10, but as in Kafka it works only from v12 (KIP-516).
//! - Only live brokers are listed. A dead leader is reported until it is replaced, for at most three seconds.
//! - The all-topics response is encoded once, on a blocking thread, and cached until the metadata or a partition's
//!   state changes. Building it takes milliseconds for ten thousand partitions, and clients tend to refresh at the same
//!   time.
//! - With ACLs, the cache is not used. The handler reports all operations as authorized, and `Guarded::screen` clears
//!   the denied ones.

pub(crate) mod ready;

use std::{collections::HashSet, sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode, Str, encode_response_once,
    messages::metadata::{
        MetadataBroker, MetadataPartition, MetadataRequest, MetadataResponse, MetadataTopic,
        OPERATIONS_NOT_ASKED,
    },
};
use alluvium_service::{
    access::AccessCheck,
    broker::{Broker, Context},
    error::HasErrorCode,
    topics,
};
use bytes::Bytes;
use ready::CachedResponse;
use replication::metadata::{BrokerInfo, MetadataImage, TopicInfo};
use tokio::time::Instant;

use super::Reply;

/// Total time a request waits for auto-created topics. Any remaining topics are created when the client retries.
const CREATION_WAIT: Duration = Duration::from_millis(500);
/// Bit set of all topic operations: READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, DESCRIBE_CONFIGS, ALTER_CONFIGS.
pub(crate) const TOPIC_OPERATIONS: i32 =
    1 << 3 | 1 << 4 | 1 << 5 | 1 << 6 | 1 << 7 | 1 << 8 | 1 << 10 | 1 << 11;
/// Bit set of all cluster operations: CREATE, ALTER, DESCRIBE, CLUSTER_ACTION, DESCRIBE_CONFIGS, ALTER_CONFIGS,
/// IDEMPOTENT_WRITE.
pub(crate) const CLUSTER_OPERATIONS: i32 = 1 << 5 | 1 << 7 | 1 << 8 | 1 << 9 | 1 << 10 | 1 << 11 | 1 << 12;

/// Number of partitions to describe before yielding to other tasks.
const PARTITIONS_PER_YIELD: usize = 200;

pub(crate) async fn handle(
    broker: &Arc<crate::KafkaBroker>,
    context: &Context,
    request: MetadataRequest,
) -> Reply<MetadataResponse> {
    let all = match &request.topics {
        Some(named) => context.version == 0 && named.is_empty(),
        None => true,
    };
    let plain =
        !request.include_cluster_authorized_operations && !request.include_topic_authorized_operations;
    let access = AccessCheck::new(broker, context);
    if all && plain && !access.is_checked() && context.delay.is_zero() {
        return Reply::Encoded(all_topics(broker, context).await);
    }
    let names_topics = request.topics.as_ref().is_some_and(|named| !named.is_empty());
    let mut response = respond(broker, context, &access, request).await;
    if names_topics && ["rdkafka", "confluent-kafka"].iter().any(|name| context.software.contains(name)) {
        add_recently_stopped(broker, context, &mut response.brokers);
    }
    Reply::Typed(response)
}

/// Adds recently stopped brokers to the list, if the cluster uses transactions. This works around a librdkafka bug: its
/// TxnOffsetCommit looks for a new group coordinator only after a failed connection, but it never connects to an
/// unlisted broker.
///
/// Source: <https://github.com/confluentinc/librdkafka/issues/5511>.
fn add_recently_stopped(broker: &Broker, context: &Context, listed: &mut Vec<MetadataBroker>) {
    /// Three times librdkafka's maximum reconnect backoff.
    const LISTED_FOR: Duration = Duration::from_secs(30);
    let image = broker.node.metadata();
    if !image.topics.contains_key(alluvium_service::topics::TRANSACTION_STATE) {
        return;
    }
    let ended =
        image.brokers.values().filter(|it| broker.node.ended_ago(it.id).is_some_and(|ago| ago < LISTED_FOR));
    listed.extend(ended.filter_map(|other| entry(broker, context, other)));
    listed.sort_by_key(|it| it.node_id);
    listed.dedup_by_key(|it| it.node_id);
}

fn entry(broker: &Broker, context: &Context, other: &BrokerInfo) -> Option<MetadataBroker> {
    let (host, port) = broker.reached(other, context.listener)?;
    Some(MetadataBroker { node_id: other.id, host, port, rack: other.rack.as_deref().map(Str::from) })
}

/// Returns the encoded all-topics response, from the cache if possible. On a miss, one request builds it while
/// concurrent requests wait.
async fn all_topics(broker: &Arc<crate::KafkaBroker>, context: &Context) -> Bytes {
    let mut ready = broker.metadata_response_cache.0.lock().await;
    let image = broker.node.metadata();
    let now = (broker.node.leaders_version(), live_brokers(broker, &image).count());
    if let Some(frame) = ready.find(context.version, context.listener, &image, now) {
        return frame;
    }
    let making = tokio::task::spawn_blocking({
        let (broker, context) = (Arc::clone(broker), context.clone());
        move || build_all_topics(&broker, &context, image)
    });
    let Ok((answer, is_cacheable)) = making.await else {
        // The thread panicked, or the runtime is shutting down.
        return encode_response_once::<MetadataRequest>(&MetadataResponse::default(), context.version);
    };
    let frame = answer.frame.clone();
    if is_cacheable {
        ready.keep(answer);
    }
    frame
}

/// Builds and encodes the all-topics response, and returns whether it can be cached. It cannot if a partition has no
/// leader, since that may change at any time.
fn build_all_topics(broker: &Broker, context: &Context, image: Arc<MetadataImage>) -> (CachedResponse, bool) {
    // Read the version first, so that a concurrent leader change invalidates the cached response.
    let leaders = broker.node.leaders_version();
    let topics: Vec<_> = image.topics.values().map(|info| describe(broker, info, false)).collect();
    let is_cacheable =
        topics.iter().flat_map(|topic| &topic.partitions).all(|partition| partition.error_code == 0);
    let brokers = live_brokers(broker, &image).count();
    let response = response(broker, context, &image, topics);
    let frame = encode_response_once::<MetadataRequest>(&response, context.version);
    let (version, listener) = (context.version, context.listener);
    (CachedResponse { version, listener, image, leaders, brokers, frame }, is_cacheable)
}

/// Builds a response for `topics`, without the cluster's authorized operations.
fn response(
    broker: &Broker,
    context: &Context,
    image: &MetadataImage,
    topics: Vec<MetadataTopic>,
) -> MetadataResponse {
    MetadataResponse {
        throttle_time_ms: 0,
        brokers: brokers(broker, image, context),
        cluster_id: Some(Str::from(image.cluster_id.as_str())),
        controller_id: broker.node.active_controller().unwrap_or(-1),
        topics,
        cluster_authorized_operations: OPERATIONS_NOT_ASKED,
        error_code: ErrorCode::None.number(),
    }
}

async fn respond(
    broker: &Arc<Broker>,
    context: &Context,
    access: &AccessCheck<'_>,
    request: MetadataRequest,
) -> MetadataResponse {
    let version = context.version;
    let (mut described, mut throttle_time_ms) = (0, 0);
    let deadline = Instant::now() + CREATION_WAIT;
    let mut answered = Vec::new();
    match &request.topics {
        Some(named) if !(version == 0 && named.is_empty()) => {
            let mut seen = HashSet::new();
            for topic in named {
                if described >= PARTITIONS_PER_YIELD {
                    described = 0;
                    tokio::task::yield_now().await;
                }
                // A topic listed twice gets only one result.
                if !seen.insert((topic.name.as_ref(), topic.topic_id)) {
                    continue;
                }
                let by_id = !topic.topic_id.is_nil();
                if version < 12 && (by_id || topic.name.is_none()) {
                    answered.push(MetadataTopic {
                        error_code: ErrorCode::InvalidRequest.number(),
                        name: Some(topic.name.clone().unwrap_or_default()),
                        topic_id: topic.topic_id,
                        ..MetadataTopic::default()
                    });
                } else if by_id {
                    let image = broker.node.metadata();
                    let info = image.topics_by_id.get(&topic.topic_id).ok_or(ErrorCode::UnknownTopicId);
                    answered.push(match info.and_then(|info| access.describes(&info.name).map(|()| info)) {
                        Ok(info) => describe(broker, info, request.include_topic_authorized_operations),
                        Err(code) => MetadataTopic {
                            error_code: code.number(),
                            topic_id: topic.topic_id,
                            ..MetadataTopic::default()
                        },
                    });
                } else {
                    let name = topic.name.clone().unwrap_or_default();
                    answered.push(
                        named_topic(broker, access, name, &request, deadline, &mut throttle_time_ms).await,
                    );
                }
                described += answered.last().map_or(0, |topic| 1 + topic.partitions.len());
            }
        }
        _ => {
            let image = broker.node.metadata();
            let include = request.include_topic_authorized_operations;
            for info in image.topics.values().filter(|info| access.sees(&info.name)) {
                answered.push(describe(broker, info, include));
                described += 1 + info.partitions.len();
                if described >= PARTITIONS_PER_YIELD {
                    described = 0;
                    tokio::task::yield_now().await;
                }
            }
        }
    }
    let cluster_authorized_operations =
        if request.include_cluster_authorized_operations { CLUSTER_OPERATIONS } else { OPERATIONS_NOT_ASKED };
    let response = response(broker, context, &broker.node.metadata(), answered);
    MetadataResponse { throttle_time_ms, cluster_authorized_operations, ..response }
}

/// Returns the live brokers. An isolated broker returns all brokers, so that its clients can still find the rest of the
/// cluster, which may be healthy.
fn live_brokers<'a>(broker: &'a Broker, image: &'a MetadataImage) -> impl Iterator<Item = &'a BrokerInfo> {
    let is_cut_off = broker.node.is_cut_off();
    image.brokers.values().filter(move |other| is_cut_off || broker.node.is_alive(other.id))
}

/// Lists the live brokers with their advertised addresses for the client's listener. Brokers without that listener are
/// omitted.
pub(crate) fn brokers(broker: &Broker, image: &MetadataImage, context: &Context) -> Vec<MetadataBroker> {
    let others = live_brokers(broker, image).filter(|other| other.id != broker.config.node_id);
    let others = others.filter_map(|other| entry(broker, context, other));
    let own = &broker.endpoints[context.listener];
    let own = MetadataBroker {
        node_id: broker.config.node_id,
        host: Str::from(own.host.as_str()),
        port: i32::from(own.port),
        rack: broker.config.rack.as_deref().map(Str::from),
    };
    let mut brokers: Vec<_> = others.chain([own]).collect();
    brokers.sort_by_key(|broker| broker.node_id);
    brokers
}

/// Describes a topic requested by name, auto-creating it if allowed.
async fn named_topic(
    broker: &Arc<Broker>,
    access: &AccessCheck<'_>,
    name: Str,
    request: &MetadataRequest,
    deadline: Instant,
    throttle_time_ms: &mut i32,
) -> MetadataTopic {
    let include = request.include_topic_authorized_operations;
    let refused = |error: ErrorCode, name: Str| MetadataTopic {
        error_code: error.number(),
        is_internal: topics::is_internal(&name),
        name: Some(name),
        topic_authorized_operations: if include { TOPIC_OPERATIONS } else { OPERATIONS_NOT_ASKED },
        ..MetadataTopic::default()
    };
    let denied = |code: ErrorCode, name| MetadataTopic {
        error_code: code.number(),
        name: Some(name),
        ..MetadataTopic::default()
    };
    if let Err(code) = access.describes(&name) {
        return denied(code, name);
    }
    if let Some(info) = broker.node.metadata().topics.get(name.as_str()) {
        return describe(broker, info, include);
    }
    if topics::name_error(&name).is_some() {
        return refused(ErrorCode::InvalidTopicException, name);
    }
    if !(request.allow_auto_topic_creation && broker.config.auto_create_topics) {
        return refused(ErrorCode::UnknownTopicOrPartition, name);
    }
    if topics::creation_error(&name).is_some() {
        return refused(ErrorCode::InvalidTopicException, name);
    }
    if Instant::now() >= deadline {
        return refused(ErrorCode::UnknownTopicOrPartition, name);
    }
    // In every Metadata version, exceeding the mutation quota throttles the client but does not fail the request.
    if let Err(code) = access
        .creates(&name)
        .and_then(|()| access.charge_mutations(Some(broker.config.num_partitions.into()), i16::MAX))
    {
        return denied(code, name);
    }
    *throttle_time_ms = access.mutation_throttle_ms();
    // Spawn a task so that the topic is not left half-created if the client disconnects or the wait times out.
    let creation = tokio::spawn({
        let (broker, name) = (Arc::clone(broker), name.clone());
        async move { topics::create_with_defaults(&broker, &name).await }
    });
    match tokio::time::timeout_at(deadline, creation).await {
        Ok(Ok(Ok(info))) => describe(broker, &info, include),
        Ok(Ok(Err(error))) => refused(error.code(), name),
        Ok(Err(_)) | Err(_) => refused(ErrorCode::UnknownTopicOrPartition, name),
    }
}

/// Describes a topic and all its partitions.
pub(crate) fn describe(broker: &Broker, info: &Arc<TopicInfo>, include_operations: bool) -> MetadataTopic {
    let partitions = (0..).zip(&info.partitions).map(|(index, replicas)| {
        let replica_nodes = replicas.clone();
        match broker.node.leader(info, index) {
            Some(leader) => MetadataPartition {
                error_code: ErrorCode::None.number(),
                partition_index: index,
                leader_id: leader.node,
                leader_epoch: leader.epoch,
                offline_replicas: replicas
                    .iter()
                    .copied()
                    .filter(|node| !leader.in_sync.contains(node) && !broker.node.is_alive(*node))
                    .collect(),
                isr_nodes: leader.in_sync,
                replica_nodes,
            },
            // Without a leader, the ISR is unknown.
            None => MetadataPartition {
                error_code: ErrorCode::LeaderNotAvailable.number(),
                partition_index: index,
                leader_id: -1,
                leader_epoch: -1,
                offline_replicas: replicas.clone(),
                isr_nodes: Vec::new(),
                replica_nodes,
            },
        }
    });
    MetadataTopic {
        error_code: ErrorCode::None.number(),
        name: Some(Str::from(&*info.name)),
        topic_id: info.id,
        is_internal: topics::is_internal(&info.name),
        partitions: partitions.collect(),
        topic_authorized_operations: if include_operations { TOPIC_OPERATIONS } else { OPERATIONS_NOT_ASKED },
    }
}
