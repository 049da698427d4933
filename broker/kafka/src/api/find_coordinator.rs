//! FindCoordinator (10), versions 0 to 5: locates the coordinator of a group or transactional ID.
//!
//! The coordinator is the leader of the key's partition in `__consumer_offsets` or `__transaction_state`.
//!
//! Version 4 adds batched lookups (KIP-699). The first request creates the internal topic and waits until it is
//! available.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::find_coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    groups::make_topic,
    topics::{CONSUMER_OFFSETS, TRANSACTION_STATE},
};
use consumer_groups::partition_for;
use replication::metadata::MetadataImage;

/// The key type for group IDs.
pub(super) const GROUP: i8 = 0;
/// The key type for transactional IDs.
pub(super) const TRANSACTION: i8 = 1;

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    if context.version >= 4 && request.coordinator_keys.is_empty() {
        // Authorization may have removed every key. Do not create the internal topic in that case.
        return FindCoordinatorResponse::default();
    }
    let (topic, found) = match request.key_type {
        GROUP => (CONSUMER_OFFSETS, make_topic(broker).await),
        TRANSACTION => (TRANSACTION_STATE, broker.transactions.begin(broker).await),
        other => ("", Err((ErrorCode::InvalidRequest, format!("unsupported coordinator key type {other}")))),
    };
    let image = broker.node.metadata();
    let coordinator = |key: Str| {
        let place = found.clone().and_then(|()| leader_of(broker, &image, context, topic, &key));
        match place {
            Ok((node_id, host, port)) => Coordinator { key, node_id, host, port, ..Coordinator::default() },
            Err((code, message)) => Coordinator {
                key,
                node_id: -1,
                port: -1,
                error_code: code.number(),
                error_message: Some(Str::from(message)),
                ..Coordinator::default()
            },
        }
    };
    if context.version >= 4 {
        let coordinators = request.coordinator_keys.into_iter().map(coordinator).collect();
        return FindCoordinatorResponse { coordinators, ..FindCoordinatorResponse::default() };
    }
    let Coordinator { node_id, host, port, error_code, error_message, .. } = coordinator(request.key);
    FindCoordinatorResponse {
        node_id,
        host,
        port,
        error_code,
        error_message,
        ..FindCoordinatorResponse::default()
    }
}

/// Returns the node ID, host and port of the coordinator for a group or transactional ID.
fn leader_of(
    broker: &Broker,
    image: &MetadataImage,
    context: &Context,
    topic: &str,
    id: &str,
) -> Result<(i32, Str, i32), (ErrorCode, String)> {
    let unknown =
        || (ErrorCode::CoordinatorNotAvailable, "the coordinator's partition has no leader yet".to_owned());
    let topic = image.topics.get(topic).ok_or_else(unknown)?;
    let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
    let leader = broker.node.leader(topic, partition_for(id, count)).ok_or_else(unknown)?;
    // A dead broker stays listed as leader until a new one is elected. Do not return it, or clients would wait on it.
    let info = image.brokers.get(&leader.node).filter(|info| broker.node.is_alive(info.id));
    let (host, port) = info.and_then(|info| broker.reached(info, context.listener)).ok_or_else(unknown)?;
    Ok((leader.node, host, port))
}

/// The partition of the offsets topic that stores a group.
///
/// # Errors
/// The offsets topic does not exist and cannot be created.
pub(super) async fn offsets_partition(broker: &Broker, group: &str) -> Result<i32, (ErrorCode, String)> {
    make_topic(broker).await?;
    let image = broker.node.metadata();
    let count = image.topics.get(CONSUMER_OFFSETS).map(|topic| topic.partitions.len());
    let count = count.and_then(|count| i32::try_from(count).ok()).filter(|count| *count > 0);
    let unknown = || (ErrorCode::CoordinatorNotAvailable, "the offsets topic is not known yet".to_owned());
    count.map(|count| partition_for(group, count)).ok_or_else(unknown)
}
