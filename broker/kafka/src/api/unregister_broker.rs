//! UnregisterBroker (64), version 0: decommissions a broker (KIP-631).
//!
//! The broker's replicas are first moved to other brokers. The response is sent when decommissioning starts, and the
//! broker stays in the metadata until it finishes.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    error::ServiceError,
};

use super::alter_configs::{outcome, set_state};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: UnregisterBrokerRequest,
) -> UnregisterBrokerResponse {
    let known = broker.node.metadata().brokers.contains_key(&request.broker_id);
    let left = match known {
        true => set_state(broker, request.broker_id, "leaves").await,
        false => {
            let reason = format!("there is no broker {}", request.broker_id);
            Err(ServiceError::new(ErrorCode::BrokerIdNotRegistered, reason))
        }
    };
    let (error_code, error_message) = outcome(left);
    UnregisterBrokerResponse { error_code, error_message, ..UnregisterBrokerResponse::default() }
}
