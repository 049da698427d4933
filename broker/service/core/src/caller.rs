//! A client's identity together with the broker, for operations that may run on another node.

use std::{net::SocketAddr, sync::Arc};

use alluvium_protocol::{ErrorCode, Request};
use replication::NodeId;

use crate::{
    broker::{Broker, BrokerInternals},
    context::Context,
    error::{HasErrorCode, ServiceError},
    memory::Budget,
    rpc::{kafka, routing::RetryBackoff},
    tasks,
};

/// The special ListOffsets timestamps for the latest and the earliest offset.
pub const END: i64 = -1;
pub const START: i64 = -2;

/// The client on whose behalf an operation runs. The operation may run on this node, or be routed to a leader or
/// coordinator on another node.
#[derive(Clone)]
pub struct Caller {
    pub broker: Arc<Broker>,
    pub context: Context,
}

impl Caller {
    /// The memory budget, scoped to this caller's user.
    pub fn budget(&self) -> Budget {
        self.broker.budget.of(&self.context)
    }

    /// Runs an operation on one of this node's workers. Dropping the future cancels it.
    pub async fn run<T, F>(&self, operation: impl FnOnce(Self) -> F) -> Result<T, ServiceError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, ServiceError>> + Send + 'static,
    {
        if self.broker.has_deleted(&self.context) {
            return Err(ErrorCode::ClusterAuthorizationFailed.into());
        }

        tasks::run_on(self.broker.worker(), operation(self.clone()))
            .await
            .ok_or(replication::ReplicationError::NotLeader)?
    }

    /// Waits until this node knows every metadata change that has been answered on any node.
    pub async fn confirm_metadata(&self) -> Result<(), ServiceError> {
        let retries = RetryBackoff::new();
        while let Err(error) = self.broker.node.confirmed_metadata().await {
            retries.back_off(ServiceError::new(error.code(), "the controller cannot be reached")).await?;
        }
        Ok(())
    }

    pub fn is_local(&self, node: NodeId) -> bool {
        node == self.broker.node_id
    }
}

/// The ways to act with more rights than a client has. `alluvium_service` does not export this trait, so a front
/// end cannot call these methods.
pub trait CallerInternals {
    /// A caller that acts as the broker itself and bypasses ACLs.
    fn of(broker: &Arc<Broker>) -> Self;

    /// Returns a copy of this caller marked as forwarded, so that its request is neither charged to quotas again nor
    /// forwarded again.
    fn forwarded(&self) -> Self;

    /// Returns a copy of this caller that bypasses ACLs, but keeps its identity and quotas.
    fn without_acls(&self) -> Self;

    /// Sends a request to another node, once. That node authorizes it with this caller's identity, but charges no quota.
    fn send<R: Request>(
        &self,
        node: NodeId,
        request: &R,
        version: i16,
    ) -> impl Future<Output = Result<R::Response, ServiceError>>;
}

impl CallerInternals for Caller {
    fn of(broker: &Arc<Broker>) -> Self {
        let context = Context::new(SocketAddr::from(([127, 0, 0, 1], 0)), 0);
        Self { broker: Arc::clone(broker), context: Context { is_broker_request: true, ..context } }
    }

    fn forwarded(&self) -> Self {
        let mut caller = self.clone();
        caller.context.is_forwarded = true;
        caller
    }

    fn without_acls(&self) -> Self {
        let mut caller = self.clone();
        caller.context.is_broker_request = true;
        caller
    }

    async fn send<R: Request>(
        &self,
        node: NodeId,
        request: &R,
        version: i16,
    ) -> Result<R::Response, ServiceError> {
        Ok(kafka::forward_as(&self.broker, &self.context, node, request, version).await?)
    }
}

/// Extracts the result from the response to a single-item request.
pub fn only<T>(responses: Vec<T>) -> Result<T, ServiceError> {
    responses
        .into_iter()
        .next()
        .ok_or_else(|| ServiceError::new(ErrorCode::UnknownServerError, "a node returned an empty response"))
}
