//! Authentication, authorization, quotas and the audit log.

pub mod audit;
pub mod connections;
pub mod listener;
pub mod quotas;
mod rules;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use alluvium_protocol::ErrorCode;
use alluvium_security::{
    authorizer,
    authorizer::{Authorizer, Decision, Who},
};
use replication::access::{
    Access,
    acl::{Operation, ResourceType},
};

use crate::{
    broker::{Broker, Context},
    error::HasErrorCode,
};

pub type Resource<'a> = (ResourceType, &'a str);
pub const CLUSTER: Resource<'static> = (ResourceType::Cluster, authorizer::CLUSTER);

/// The client of a request, with the ACLs of this moment.
pub struct Asker<'a> {
    pub broker: &'a Broker,
    pub context: &'a Context,
    /// None where everything is allowed: there is no authorizer, or a broker asks.
    rules: Option<(&'a Authorizer, Arc<Access>)>,
    /// How many decisions the audit log got.
    logged: AtomicU64,
}

impl<'a> Asker<'a> {
    pub fn new(broker: &'a Broker, context: &'a Context) -> Self {
        let authorizer = broker.config.security.authorizer.as_ref().filter(|_| !context.is_of_a_broker);
        Self {
            broker,
            context,
            logged: AtomicU64::new(0),
            rules: authorizer.map(|it| (it, Arc::clone(&broker.node.metadata().access))),
        }
    }

    /// Whether ACLs count for this client.
    pub fn is_checked(&self) -> bool {
        self.rules.is_some()
    }

    /// Whether the ACLs may have changed since this was made.
    pub fn is_outdated(&self) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|(_, access)| !Arc::ptr_eq(access, &self.broker.node.metadata().access))
    }

    /// Whether an ACL allows WRITE on at least one topic, which is enough for an idempotent producer.
    pub fn may_write_somewhere(&self) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|(authorizer, access)| authorizer.may_write_somewhere(&access.acls, self.who()))
    }

    fn who(&self) -> Who<'_> {
        Who { principal: self.context.principal.as_str(), host: Some(self.context.peer.ip()) }
    }

    pub fn decide(&self, operation: Operation, resource: Resource<'_>) -> Option<Decision<'_>> {
        let (authorizer, access) = self.rules.as_ref()?;
        Some(authorizer.decide(&access.acls, self.who(), operation, resource))
    }

    /// Whether something is allowed that the client did not ask for by name. The audit log has no line for it.
    pub fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.decide(operation, resource).is_none_or(Decision::allows)
    }

    /// Checks what the client asked for.
    pub fn needs(&self, operation: Operation, resource: Resource<'_>) -> Result<(), ErrorCode> {
        self.settle(operation, resource, self.decide(operation, resource))
    }

    /// The same where an operation on the cluster is enough, too.
    pub fn needs_or(
        &self,
        operation: Operation,
        resource: Resource<'_>,
        on_cluster: Operation,
    ) -> Result<(), ErrorCode> {
        let by_cluster = self.decide(on_cluster, CLUSTER).filter(|decision| decision.allows());
        self.settle(operation, resource, by_cluster.or_else(|| self.decide(operation, resource)))
    }

    pub fn settle(
        &self,
        operation: Operation,
        resource: Resource<'_>,
        decision: Option<Decision<'_>>,
    ) -> Result<(), ErrorCode> {
        let Some(decision) = decision else { return Ok(()) };
        audit::decided(
            self.broker,
            self.context,
            operation,
            resource,
            decision,
            self.logged.fetch_add(1, Ordering::Relaxed),
        );
        if decision.allows() { Ok(()) } else { Err(resource.0.code()) }
    }

    /// Clears the bits of the operations that are denied, in a field `authorized_operations` (KIP-430).
    pub fn narrow(&self, bits: &mut i32, resource: Resource<'_>) {
        for operation in Operation::VALUES {
            let bit = 1 << *operation as u8;
            if *bits & bit != 0 && !self.may(*operation, resource) {
                *bits &= !bit;
            }
        }
    }

    /// The same for the cluster, whose operations only a client sees that may describe it.
    pub fn narrow_cluster(&self, bits: &mut i32) {
        if *bits > 0 && !self.may(Operation::Describe, CLUSTER) {
            *bits = 0;
        }
        self.narrow(bits, CLUSTER);
    }
}
