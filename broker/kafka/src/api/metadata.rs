//! Metadata (3), versions 0 to 13: brokers, topics and partition leaders.
//!
//! - An unknown topic requested by name is auto-created if both the broker and the request (v4 and later) allow it. If
//!   it is not available within half a second, it gets UNKNOWN_TOPIC_OR_PARTITION and the client retries.
//! - A leaderless partition is still listed, with LEADER_NOT_AVAILABLE and leader -1, so that producers keep mapping
//!   keys to the same partitions. If an election is under way, the response waits up to a second for its result.
//! - Requests have a topic ID field from v10, but as in Kafka it works only from v12 (KIP-516).
//! - Only live brokers are listed. A dead leader is reported until it is replaced, for at most three seconds.
//! - The all-topics response is encoded once, on a blocking thread, and cached until the metadata or a partition's
//!   state changes. Building it takes milliseconds for ten thousand partitions, and clients tend to refresh at the same
//!   time.
//! - With ACLs, the cache is not used.

pub(crate) mod cache;

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, encode_response_once,
    messages::metadata::{
        MetadataBroker, MetadataPartition, MetadataRequest, MetadataResponse, MetadataTopic,
        OPERATIONS_NOT_ASKED,
    },
};
use alluvium_service::{
    broker::Context,
    operations::topics::{self, Metadata, MetadataQuery, MetadataVersion, TopicMetadata, TopicRef},
};
use bytes::Bytes;
use cache::CachedResponse;
use tokio::task::JoinHandle;

use super::Reply;
use crate::KafkaBroker;

pub(crate) async fn handle(
    broker: &Arc<KafkaBroker>,
    context: &Context,
    request: MetadataRequest,
) -> Reply<MetadataResponse> {
    // Metadata v0 cannot encode a null topic list, so in that version an empty list selects all topics.
    let requested = request.topics.filter(|topics| context.version > 0 || !topics.is_empty());
    let wants_operations =
        request.include_cluster_authorized_operations || request.include_topic_authorized_operations;
    let is_cacheable = requested.is_none()
        && !wants_operations
        && topics::may_describe_all_topics(broker, context)
        && context.delay.is_zero();
    if is_cacheable {
        return Reply::Encoded(all_topics(broker, context).await);
    }

    // Tools that ask for all topics see only live brokers. A producer asks for its own topics, or for none.
    let include_recently_stopped = requested.is_some() && needs_stopped_brokers(context);
    let topics = requested.map(|topics| {
        topics.into_iter().map(|topic| TopicRef { name: topic.name, id: topic.topic_id }).collect()
    });
    let query = MetadataQuery {
        topics,
        names_only: context.version < 12,
        auto_create: request.allow_auto_topic_creation,
        include_topic_operations: request.include_topic_authorized_operations,
        include_cluster_operations: request.include_cluster_authorized_operations,
        include_recently_stopped,
    };
    let mut metadata = topics::metadata(broker, context, &query).await;
    topics::await_new_leaders(broker, &mut metadata).await;
    Reply::Typed(to_response(metadata))
}

/// Whether Metadata must also list stopped brokers, to work around a librdkafka bug. For TxnOffsetCommit, librdkafka
/// looks for a new group coordinator only after it fails to connect to the old one, and it never tries to connect to a
/// broker that Metadata does not list.
///
/// Source: <https://github.com/confluentinc/librdkafka/issues/5511>.
fn needs_stopped_brokers(context: &Context) -> bool {
    ["rdkafka", "confluent-kafka"].iter().any(|name| context.software.contains(name))
}

/// Returns the encoded all-topics response, from the cache if possible. On a miss, one request builds it while
/// concurrent requests wait.
async fn all_topics(broker: &Arc<KafkaBroker>, context: &Context) -> Bytes {
    let version = context.version;
    let listener = context.listener;
    let mut cache = broker.metadata_response_cache.0.lock().await;
    if let Some(frame) = cache.find(version, listener, &MetadataVersion::current(broker)) {
        return frame;
    }

    let build = tokio::task::spawn_blocking({
        let broker = Arc::clone(broker);
        let context = context.clone();
        move || topics::all_metadata(&broker, &context)
    });
    // A blocking task fails if it panics, or if the runtime is shutting down.
    let empty = || encode_response_once::<MetadataRequest>(&MetadataResponse::default(), version);
    let Ok((mut metadata, built_from)) = build.await else { return empty() };

    let Some(built_from) = built_from else {
        // A partition has no leader. Other requests must not queue behind the wait for one.
        drop(cache);
        topics::await_new_leaders(broker, &mut metadata).await;
        return encode(metadata, version).await.unwrap_or_else(|_| empty());
    };

    let Ok(frame) = encode(metadata, version).await else { return empty() };
    cache.insert(CachedResponse { version, listener, built_from, frame: frame.clone() });
    frame
}

fn encode(metadata: Metadata, version: i16) -> JoinHandle<Bytes> {
    tokio::task::spawn_blocking(move || {
        encode_response_once::<MetadataRequest>(&to_response(metadata), version)
    })
}

fn to_response(metadata: Metadata) -> MetadataResponse {
    let brokers = metadata.brokers.into_iter().map(|broker| MetadataBroker {
        node_id: broker.node_id.0,
        host: broker.host,
        port: broker.port,
        rack: broker.rack,
    });
    MetadataResponse {
        throttle_time_ms: metadata.throttle_time_ms,
        brokers: brokers.collect(),
        cluster_id: Some(metadata.cluster_id),
        controller_id: metadata.controller.map_or(-1, |node| node.0),
        topics: metadata.topics.into_iter().map(to_wire).collect(),
        cluster_authorized_operations: metadata.authorized_operations.unwrap_or(OPERATIONS_NOT_ASKED),
        error_code: ErrorCode::None.number(),
    }
}

fn to_wire(topic: TopicMetadata) -> MetadataTopic {
    let partitions = topic.partitions.into_iter().map(|partition| MetadataPartition {
        error_code: match partition.leader {
            Some(_) => ErrorCode::None.number(),
            None => ErrorCode::LeaderNotAvailable.number(),
        },
        partition_index: partition.index,
        leader_id: partition.leader.map_or(-1, |node| node.0),
        leader_epoch: partition.leader_epoch.get(),
        replica_nodes: partition.replicas.into_iter().map(|node| node.0).collect(),
        isr_nodes: partition.in_sync.into_iter().map(|node| node.0).collect(),
        offline_replicas: partition.offline_replicas.into_iter().map(|node| node.0).collect(),
    });
    MetadataTopic {
        error_code: topic.error.unwrap_or(ErrorCode::None).number(),
        name: topic.name,
        topic_id: topic.id,
        is_internal: topic.is_internal,
        partitions: partitions.collect(),
        topic_authorized_operations: topic.authorized_operations.unwrap_or(OPERATIONS_NOT_ASKED),
    }
}
