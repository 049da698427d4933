//! UnregisterBroker (64), version 0: takes a broker out of the cluster (KIP-631).
//!
//! Its replicas go to other brokers first. The answer comes once that has begun; the broker is in the metadata until it is done.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    error::Refused,
};

use super::alter_configs::{outcome, set_state};

/// Answers a request.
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
            Err(Refused::new(ErrorCode::BrokerIdNotRegistered, reason))
        }
    };
    let (error_code, error_message) = outcome(left);
    UnregisterBrokerResponse { error_code, error_message, ..UnregisterBrokerResponse::default() }
}
