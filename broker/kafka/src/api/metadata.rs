//! Metadata (3), versions 0 to 13: brokers, and topics with their partitions' leaders.
//!
//! - A topic that does not exist is created if the broker, the request (v4 and later) and the request's form (topics named)
//!   allow it. The answer waits up to half a second for it to serve; after that it has error 3 and the client asks again (M17).
//! - A partition without a serving leader stays in the list with error 5 and leader -1, so that keys keep their partition.
//! - v10 and v11 carry topic ids in the request, but Kafka serves them only from v12 on (KIP-516).
//! - Only brokers that answer are named. A leader that has died is named until another one leads, for at most three seconds.
//! - All topics: the answer is encoded once and sent to every client that asks, until the metadata or the state of a partition changes.
//!   With ten thousand partitions it takes milliseconds to make, on a thread of its own, and clients like to refresh all at once.
//! - With ACLs each client gets an answer of its own. This file names all operations as authorized; `permissions` clears the denied ones.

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
    access::Asker,
    broker::{Broker, Context},
    error::HasErrorCode,
    topics,
};
use bytes::Bytes;
use ready::ReadyAnswer;
use replication::metadata::{BrokerInfo, MetadataImage, TopicInfo};
use tokio::time::Instant;

use super::Reply;

/// How long an answer waits for all topics that it creates. Topics for which no time is left are created when the client asks
/// again, as it does.
const CREATION_WAIT: Duration = Duration::from_millis(500);
/// Bits of the operations on a topic: READ, WRITE, CREATE, DELETE, ALTER, DESCRIBE, DESCRIBE_CONFIGS, ALTER_CONFIGS.
pub(crate) const TOPIC_OPERATIONS: i32 =
    1 << 3 | 1 << 4 | 1 << 5 | 1 << 6 | 1 << 7 | 1 << 8 | 1 << 10 | 1 << 11;
/// Bits of the operations on the cluster: CREATE, ALTER, DESCRIBE, CLUSTER_ACTION, DESCRIBE_CONFIGS, ALTER_CONFIGS, IDEMPOTENT_WRITE.
pub(crate) const CLUSTER_OPERATIONS: i32 = 1 << 5 | 1 << 7 | 1 << 8 | 1 << 9 | 1 << 10 | 1 << 11 | 1 << 12;

/// Partitions that are described before other tasks have their turn.
const AT_A_TIME: usize = 200;

/// Answers a request.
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
    let asker = Asker::new(broker, context);
    if all && plain && !asker.is_checked() && context.delay.is_zero() {
        return Reply::Encoded(all_topics(broker, context).await);
    }
    let names_topics = request.topics.as_ref().is_some_and(|named| !named.is_empty());
    let mut response = respond(broker, context, &asker, request).await;
    if names_topics && ["rdkafka", "confluent-kafka"].iter().any(|name| context.software.contains(name)) {
        add_ended(broker, context, &mut response.brokers);
    }
    Reply::Typed(response)
}

/// Adds the brokers whose processes have just ended, in a cluster with transactions. librdkafka stops connecting to a broker that
/// is not listed, but only failed connections make its TxnOffsetCommit look for the group's new coordinator.
///
/// Source: <https://github.com/confluentinc/librdkafka/issues/5511>.
fn add_ended(broker: &Broker, context: &Context, listed: &mut Vec<MetadataBroker>) {
    /// Three times the longest pause between its attempts to connect.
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

/// The encoded answer about all topics. If several clients ask at the same time, one request makes it and the others wait for that.
async fn all_topics(broker: &Arc<crate::KafkaBroker>, context: &Context) -> Bytes {
    let mut ready = broker.ready_metadata.0.lock().await;
    let image = broker.node.metadata();
    let now = (broker.node.leaders_version(), living(broker, &image).count());
    if let Some(frame) = ready.find(context.version, context.listener, &image, now) {
        return frame;
    }
    let making = tokio::task::spawn_blocking({
        let (broker, context) = (Arc::clone(broker), context.clone());
        move || make(&broker, &context, image)
    });
    let Ok((answer, is_whole)) = making.await else {
        // The thread panicked, or the runtime is shutting down.
        return encode_response_once::<MetadataRequest>(&MetadataResponse::default(), context.version);
    };
    let frame = answer.frame.clone();
    if is_whole {
        ready.keep(answer);
    }
    frame
}

/// Describes and encodes all topics. False: a partition has no leader, so the answer may be outdated at any time.
fn make(broker: &Broker, context: &Context, image: Arc<MetadataImage>) -> (ReadyAnswer, bool) {
    // Read first: a leader that changes meanwhile makes the answer outdated.
    let leaders = broker.node.leaders_version();
    let topics: Vec<_> = image.topics.values().map(|info| describe(broker, info, false)).collect();
    let is_whole = topics.iter().flat_map(|topic| &topic.partitions).all(|told| told.error_code == 0);
    let brokers = living(broker, &image).count();
    let response = response(broker, context, &image, topics);
    let frame = encode_response_once::<MetadataRequest>(&response, context.version);
    let (version, listener) = (context.version, context.listener);
    (ReadyAnswer { version, listener, image, leaders, brokers, frame }, is_whole)
}

/// An answer to what was asked for, without authorized operations.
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
    asker: &Asker<'_>,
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
                if described >= AT_A_TIME {
                    described = 0;
                    tokio::task::yield_now().await;
                }
                // A topic that is named twice is answered once.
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
                    answered.push(match info.and_then(|info| asker.describes(&info.name).map(|()| info)) {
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
                        named_topic(broker, asker, name, &request, deadline, &mut throttle_time_ms).await,
                    );
                }
                described += answered.last().map_or(0, |topic| 1 + topic.partitions.len());
            }
        }
        _ => {
            let image = broker.node.metadata();
            let include = request.include_topic_authorized_operations;
            for info in image.topics.values().filter(|info| asker.sees(&info.name)) {
                answered.push(describe(broker, info, include));
                described += 1 + info.partitions.len();
                if described >= AT_A_TIME {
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

/// The brokers that answer; all where this one is cut off: its clients would ask nobody else any more, and the others may go on.
fn living<'a>(broker: &'a Broker, image: &'a MetadataImage) -> impl Iterator<Item = &'a BrokerInfo> {
    let is_cut_off = broker.node.is_cut_off();
    image.brokers.values().filter(move |other| is_cut_off || broker.node.is_alive(other.id))
}

/// The living brokers, with their addresses for clients of this listener; a broker without an endpoint there is left out.
pub(crate) fn brokers(broker: &Broker, image: &MetadataImage, context: &Context) -> Vec<MetadataBroker> {
    let others = living(broker, image).filter(|other| other.id != broker.config.node_id);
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

/// A topic asked for by name; created if that is allowed.
async fn named_topic(
    broker: &Arc<Broker>,
    asker: &Asker<'_>,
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
    if let Err(code) = asker.describes(&name) {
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
    // A quota only delays this client, in any version.
    if let Err(code) =
        asker.creates(&name).and_then(|()| asker.mutates(Some(broker.config.num_partitions.into()), i16::MAX))
    {
        return denied(code, name);
    }
    *throttle_time_ms = asker.mutation_debt();
    // In a task of its own, so that no topic is left half made when the client leaves or the wait ends.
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

/// A topic with all its partitions.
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
            // Without a leader the replicas in sync are unknown.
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
