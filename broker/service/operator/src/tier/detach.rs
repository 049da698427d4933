//! Asks the controller to give this cluster a new ID, after a restored cluster has taken its archive over.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{Call, CallId},
};
use replication::metadata::MetadataError;
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Detach;

impl Call for Detach {
    type Response = ();
    const ID: CallId = CallId::Plain(92);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let _guard = broker.node().controller_guard().await.ok_or(ErrorCode::NotController)?;
        match broker.node().tier().detach().await? {
            // Some node has not learned of the take-over yet. It will within seconds, so the error is retriable.
            Err(MetadataError::Feature(reason)) => {
                Err(ServiceError::new(ErrorCode::ReplicaNotAvailable, reason))
            }
            result => Ok(result?),
        }
    }
}
