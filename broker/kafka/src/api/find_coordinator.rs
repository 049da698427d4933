//! FindCoordinator (10), versions 0 to 5: locates the coordinator of a group or transactional ID.
//!
//! The coordinator is the leader of the key's partition in `__consumer_offsets` or `__transaction_state`.
//!
//! FindCoordinator v4 adds batched lookups (KIP-699). The first request creates the internal topic and waits until it
//! is available.

use std::sync::Arc;

use alluvium_protocol::messages::find_coordinator::{
    Coordinator, FindCoordinatorRequest, FindCoordinatorResponse,
};
use alluvium_service::{
    broker::{Broker, BrokerAddress, Context},
    error::ServiceError,
    operations::cluster::{CoordinatorType, find_coordinators},
};

/// The key type for group IDs.
pub(super) const GROUP: i8 = 0;
/// The key type for transactional IDs.
pub(super) const TRANSACTION: i8 = 1;

pub async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let is_batched = context.version >= 4;
    let keys = if is_batched { request.coordinator_keys } else { vec![request.key] };
    let results = match request.key_type {
        GROUP => find_coordinators(broker, context, CoordinatorType::Group, keys).await,
        TRANSACTION => find_coordinators(broker, context, CoordinatorType::Transaction, keys).await,
        other => {
            let error = ServiceError::invalid(format!("unsupported coordinator key type {other}"));
            keys.into_iter().map(|key| (key, Err(error.clone()))).collect()
        }
    };

    let mut coordinators = results.into_iter().map(|(key, result)| match result {
        Ok(BrokerAddress { node_id, host, port, .. }) => {
            Coordinator { key, node_id: node_id.0, host, port, ..Default::default() }
        }
        Err(error) => {
            let (error_code, error_message) = error.fields();
            Coordinator { key, node_id: -1, port: -1, error_code, error_message, ..Default::default() }
        }
    });

    if is_batched {
        return FindCoordinatorResponse { coordinators: coordinators.collect(), ..Default::default() };
    }

    let Coordinator { node_id, host, port, error_code, error_message, .. } =
        coordinators.next().unwrap_or_default();
    FindCoordinatorResponse {
        node_id,
        host,
        port,
        error_code,
        error_message,
        ..FindCoordinatorResponse::default()
    }
}
