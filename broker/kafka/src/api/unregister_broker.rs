//! UnregisterBroker (64), version 0: decommissions a broker (KIP-631).
//!
//! The broker's replicas are first moved to other brokers. The response is sent as soon as decommissioning starts. The
//! broker stays in the metadata until decommissioning finishes.

use std::sync::Arc;

use alluvium_protocol::messages::unregister_broker::{UnregisterBrokerRequest, UnregisterBrokerResponse};
use alluvium_service::{
    broker::{Broker, Context},
    operations::cluster,
};
use replication::NodeId;

use super::error_response::{ErrorResponse, error_fields};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: UnregisterBrokerRequest,
) -> UnregisterBrokerResponse {
    let result = match cluster::unregister_broker(broker, context, NodeId(request.broker_id)).await {
        Ok(result) => result,
        Err(code) => return request.error_response(code.number()),
    };
    let (error_code, error_message) = error_fields(&result);
    UnregisterBrokerResponse { error_code, error_message, ..UnregisterBrokerResponse::default() }
}
