//! Metadata (3), versions 0 to 13: brokers, topics and partition leaders.
//!
//! - An unknown topic requested by name is auto-created if both the broker and the request (v4 and later) allow it. If
//!   it is not available within half a second, it gets UNKNOWN_TOPIC_OR_PARTITION and the client retries.
//! - A leaderless partition is still listed, with LEADER_NOT_AVAILABLE and leader -1, so that producers keep mapping
//!   keys to the same partitions.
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

use super::Reply;
use crate::KafkaBroker;

pub(crate) async fn handle(
    broker: &Arc<KafkaBroker>,
    context: &Context,
    request: MetadataRequest,
) -> Reply<MetadataResponse> {
    // Metadata v0 cannot encode a null topic list, so in that version an empty list selects all topics.
    let requested = request.topics.filter(|topics| context.version > 0 || !topics.is_empty());
    let plain =
        !request.include_cluster_authorized_operations && !request.include_topic_authorized_operations;
    if requested.is_none()
        && plain
        && topics::may_describe_all_topics(broker, context)
        && context.delay.is_zero()
    {
        return Reply::Encoded(all_topics(broker, context).await);
    }
    // Tools that ask for all topics see only live brokers. A producer asks for its own topics, or for none.
    let include_recently_stopped = requested.is_some() && needs_stopped_brokers(context);
    let query = MetadataQuery {
        topics: requested
            .map(|topics| topics.into_iter().map(|it| TopicRef { name: it.name, id: it.topic_id }).collect()),
        names_only: context.version < 12,
        auto_create: request.allow_auto_topic_creation,
        include_topic_operations: request.include_topic_authorized_operations,
        include_cluster_operations: request.include_cluster_authorized_operations,
        include_recently_stopped,
    };
    Reply::Typed(to_response(topics::metadata(broker, context, &query).await))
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
    let (version, listener) = (context.version, context.listener);
    let mut cache = broker.metadata_response_cache.0.lock().await;
    if let Some(frame) = cache.find(version, listener, &MetadataVersion::current(broker)) {
        return frame;
    }
    let build = tokio::task::spawn_blocking({
        let (broker, context) = (Arc::clone(broker), context.clone());
        move || {
            let (metadata, built_from) = topics::all_metadata(&broker, &context);
            (encode_response_once::<MetadataRequest>(&to_response(metadata), version), built_from)
        }
    });
    let Ok((frame, built_from)) = build.await else {
        // The thread panicked, or the runtime is shutting down.
        return encode_response_once::<MetadataRequest>(&MetadataResponse::default(), version);
    };
    if let Some(built_from) = built_from {
        cache.insert(CachedResponse { version, listener, built_from, frame: frame.clone() });
    }
    frame
}

fn to_response(metadata: Metadata) -> MetadataResponse {
    let brokers = metadata.brokers.into_iter().map(|it| MetadataBroker {
        node_id: it.node_id,
        host: it.host,
        port: it.port,
        rack: it.rack,
    });
    MetadataResponse {
        throttle_time_ms: metadata.throttle_time_ms,
        brokers: brokers.collect(),
        cluster_id: Some(metadata.cluster_id),
        controller_id: metadata.controller.unwrap_or(-1),
        topics: metadata.topics.into_iter().map(to_wire).collect(),
        cluster_authorized_operations: metadata.authorized_operations.unwrap_or(OPERATIONS_NOT_ASKED),
        error_code: ErrorCode::None.number(),
    }
}

fn to_wire(topic: TopicMetadata) -> MetadataTopic {
    let partitions = topic.partitions.into_iter().map(|it| MetadataPartition {
        error_code: it.leader.map_or(ErrorCode::LeaderNotAvailable, |_| ErrorCode::None).number(),
        partition_index: it.index,
        leader_id: it.leader.unwrap_or(-1),
        leader_epoch: it.leader_epoch,
        replica_nodes: it.replicas,
        isr_nodes: it.in_sync,
        offline_replicas: it.offline_replicas,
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
