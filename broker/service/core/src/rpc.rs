//! Requests between nodes, which are accepted only on the peer port.
//!
//! ```text
//! Call::send ──> `routing`: finds the node ──> this node: `Call::handle` on a worker; nothing is serialized
//!                                         └──> another: `wire` ──> `inbound` ──> `Call::handle`
//! ```
//! A new operation implements `Call`, and its module calls `register`. The sending node checks the ACLs; the receiving
//! node does not. Operations of the Kafka protocol travel as Kafka requests instead (`kafka`).

mod erased;
mod inbound;
pub mod kafka;
pub mod leader_log;
mod outbound;
pub mod record;
pub mod routing;
mod wire;

use std::{sync::Arc, time::Duration};

use alluvium_security::Principal;
use consumer_groups::assigned::PartitionId;
use serde::{Serialize, de::DeserializeOwned};

pub use self::inbound::serve_peers;
pub use self::wire::CallId;
use self::{
    erased::{Descriptor, Pending},
    routing::RouteTarget,
};
use crate::{broker::Broker, error::ServiceError};

/// A request to a node, which may be this one. Its fields and those of its response are encoded in order and without
/// names, so neither may change: add a call with a new ID. A node that does not know the ID fails with UNSUPPORTED_VERSION.
pub trait Call: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    type Response: Serialize + DeserializeOwned + Send + 'static;

    const ID: CallId;

    /// Limits each attempt, on any node. In any case, another node has only `REQUEST_TIMEOUT`.
    const TIMEOUT: Option<Duration> = None;

    /// Whether encoding the response would block a worker for too long.
    const HAS_LARGE_RESPONSE: bool = false;

    /// Runs on the target node. The per-user limits of `user` apply.
    fn handle(
        self,
        broker: &Arc<Broker>,
        user: &Principal,
    ) -> impl Future<Output = Result<Self::Response, ServiceError>> + Send;

    /// Whether the call only reads, and may wait for long. Another node then ends it when the sender gives up.
    fn is_cancellable(&self) -> bool {
        false
    }

    /// The partition whose tasks do nearly all the work. Running a local call on their thread saves two wake-ups.
    fn affinity(&self, _: &Broker) -> Option<PartitionId> {
        None
    }

    /// Makes one attempt.
    fn send<'a>(self, broker: &'a Arc<Broker>, target: RouteTarget<'a>) -> Pending<'a, Self::Response> {
        self.send_as(broker, target, &Principal::anonymous())
    }

    /// Makes one attempt on behalf of `user`.
    fn send_as<'a>(
        self,
        broker: &'a Arc<Broker>,
        target: RouteTarget<'a>,
        user: &Principal,
    ) -> Pending<'a, Self::Response> {
        Pending::new(outbound::send(broker, target, Box::new(self), user.clone()))
    }

    /// Retries after retriable errors, for long enough to outlast a failover.
    fn send_with_retries<'a>(
        self,
        broker: &'a Arc<Broker>,
        target: RouteTarget<'a>,
    ) -> Pending<'a, Self::Response> {
        Pending::new(outbound::send_with_retries(broker, target, Box::new(self)))
    }
}

/// Makes this node accept a call from the others.
///
/// # Panics
/// If the ID is taken.
pub fn register<C: Call>(broker: &mut Broker) {
    inbound::accept(broker, Descriptor::of::<C>());
}
