//! Lets the requests that create one topic at the same time pay the mutation quota once.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use replication::metadata::access::Quota;

use crate::{
    access::quotas::TokenBucket,
    broker::{Broker, BrokerInternals},
    caller::Caller,
    error::ServiceError,
    lock,
    rpc::routing::RetryBackoff,
    topics::Creations,
};

/// The right to create the topic of this name: an entry in `Creations::claimed`, which is removed on drop.
pub(super) struct CreationClaim(Arc<Broker>, String);

impl CreationClaim {
    /// Returns `None` if the topic exists, or if another request has the claim and the caller has no quota. A caller
    /// with a quota waits for that request.
    pub(super) async fn take(
        Caller { broker, context }: &Caller,
        name: &str,
        retries: &RetryBackoff,
    ) -> Result<Option<Self>, ServiceError> {
        while !exists(broker, name) {
            if lock(&broker.state::<Creations>().claimed).insert(name.to_owned()) {
                return Ok(Some(Self(Arc::clone(broker), name.to_owned())));
            }
            if TokenBucket::of(broker, context, Quota::Mutation).is_none() {
                break;
            }
            let pending = "another request is still creating the topic";
            retries.back_off(ServiceError::new(ErrorCode::RequestTimedOut, pending)).await?;
        }
        Ok(None)
    }
}

impl Drop for CreationClaim {
    fn drop(&mut self) {
        lock(&self.0.state::<Creations>().claimed).remove(&self.1);
    }
}

pub(super) fn exists(broker: &Broker, name: &str) -> bool {
    broker.node.metadata().topics.contains_key(name)
}

/// Asks the controller, so that a node with stale metadata does not reject a request for an existing topic by quota.
pub(super) async fn exists_on_controller(caller: &Caller, name: &str) -> Result<bool, ServiceError> {
    caller.confirm_metadata().await?;
    Ok(exists(&caller.broker, name))
}
