//! Asks the controller to give a superseded cluster a new ID.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use replication::metadata::MetadataError;
use serde::{Deserialize, Serialize};

use crate::{
    broker::Broker,
    error::ServiceError,
    rpc::{Call, CallId},
};

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Detach;

impl Call for Detach {
    type Response = ();
    const ID: CallId = CallId::Plain(92);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let _guard = broker.node.controller_guard().await.ok_or(ErrorCode::NotController)?;
        match broker.node.tier().detach().await? {
            // The news reaches all nodes within a few seconds, so the sender retries.
            Err(MetadataError::Feature(reason)) => {
                Err(ServiceError::new(ErrorCode::ReplicaNotAvailable, reason))
            }
            result => Ok(result?),
        }
    }
}
