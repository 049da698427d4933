//! Authentication, authorization, quotas and the audit log.

pub mod acl_copier;
pub mod audit;
pub mod author;
pub mod authorization;
pub mod byte_rate;
pub mod caps;
pub mod connections;
mod directory_groups;
pub mod idle;
pub mod keys;
pub mod listener;
pub mod metered;
pub mod mutations;
pub mod port;
pub mod quotas;
pub mod registry;
mod rules;
pub mod trail;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use alluvium_config::topic_names::{CONSUMER_OFFSETS, OFFSET_HISTORY};
use alluvium_protocol::{ErrorCode, Str};
use alluvium_security::{
    authorizer::{self, Authorizer, Decision, Requester},
    groups::DirectoryGroups,
};
use replication::metadata::access::{
    Access,
    acl::{Operation, ResourceType},
};

use crate::{
    broker::{Broker, BrokerInternals, CurrentConfig},
    context::Context,
    error::HasErrorCode,
};

pub fn register(broker: &mut Broker) {
    broker.set_state(quotas::Quotas::new(broker.config().security.quota_burst));
    broker.set_state(connections::ByUser::default());
    broker.set_state(registry::Registry::new());
    directory_groups::register(broker);
    idle::register(broker);
    keys::register(broker);
    trail::register(broker);
}

pub type Resource<'a> = (ResourceType, &'a str);
pub const CLUSTER: Resource<'static> = (ResourceType::Cluster, authorizer::CLUSTER);

/// A configuration that has an authorizer.
struct CurrentAuthorizer(CurrentConfig);

impl std::ops::Deref for CurrentAuthorizer {
    type Target = Authorizer;

    fn deref(&self) -> &Authorizer {
        self.0
            .security
            .authorizer
            .as_ref()
            .unwrap_or_else(|| unreachable!("the authorizer was checked to exist"))
    }
}

/// Authorizes the client of one request against a snapshot of the ACLs.
pub struct AccessCheck<'a> {
    pub broker: &'a Broker,
    pub context: &'a Context,
    /// `None` if everything is allowed, because no authorizer is configured or the request comes from a broker.
    rules: Option<(CurrentAuthorizer, Arc<Access>)>,

    groups: &'a DirectoryGroups,
    /// Number of authorization decisions passed to the audit log so far.
    logged: AtomicU64,
}

impl<'a> AccessCheck<'a> {
    pub fn new(broker: &'a Broker, context: &'a Context) -> Self {
        let mut check =
            Self { broker, context, rules: None, groups: DirectoryGroups::NONE, logged: AtomicU64::new(0) };
        if broker.config().security.authorizer.is_none() || context.is_broker_request {
            return check;
        }

        // A decision is cached with its ACLs, so the settings must not be older than those.
        let access = Arc::clone(&broker.node.metadata().access);
        let config = broker.config();
        if config.security.authorizer.is_some() {
            check.rules = Some((CurrentAuthorizer(config), access));
            check.groups = &context.groups;
        }
        check
    }

    /// Whether any ACL or setting lets the client do something. Visits all ACLs.
    pub fn allows_anything(&self) -> bool {
        self.rules
            .as_ref()
            .is_none_or(|(authorizer, access)| authorizer.allows_anything(&access.acls, self.requester()))
    }

    /// Whether ACLs apply to this client.
    pub fn is_checked(&self) -> bool {
        self.rules.is_some()
    }

    /// Whether the ACLs may have changed since the snapshot was taken.
    pub fn is_outdated(&self) -> bool {
        match &self.rules {
            Some((_, access)) => !Arc::ptr_eq(access, &self.broker.node.metadata().access),
            None => !self.context.is_broker_request && self.broker.config().security.authorizer.is_some(),
        }
    }

    /// Whether an ACL allows WRITE on at least one topic, which is enough for an idempotent producer.
    pub(crate) fn may_write_any_topic(&self) -> bool {
        self.rules.as_ref().is_some_and(|(authorizer, access)| {
            authorizer.may_write_any_topic(&access.acls, self.requester())
        })
    }

    fn requester(&self) -> Requester<'_> {
        Requester {
            principal: self.context.principal.as_str(),
            groups: self.groups,
            host: Some(self.context.peer.ip()),
        }
    }

    /// `None` if ACLs do not apply to this client, which may then do anything.
    pub fn decide(&self, operation: Operation, resource: Resource<'_>) -> Option<Decision<'_>> {
        let (authorizer, access) = self.rules.as_ref()?;
        let decide = |resource| authorizer.decide(&access.acls, self.requester(), operation, resource);
        let decision = decide(resource);

        // An ACL that denies reading all groups' offsets may be older than their history.
        let reads_history = operation == Operation::Read && resource == (ResourceType::Topic, OFFSET_HISTORY);
        if reads_history && decision.allows() {
            return Some(decide((ResourceType::Topic, CONSUMER_OFFSETS)));
        }
        Some(decision)
    }

    /// Checks an operation without writing to the audit log. Use it for resources that the client did not explicitly
    /// request, such as when filtering a listing.
    pub fn is_allowed(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.decide(operation, resource).is_none_or(Decision::allows)
    }

    /// Authorizes an operation that the client explicitly requested, and passes the decision to the audit log.
    pub fn require(&self, operation: Operation, resource: Resource<'_>) -> Result<(), ErrorCode> {
        let decide = || self.audit_and_enforce(operation, resource, self.decide(operation, resource));
        let (Some(allowed), Some((_, access))) = (&self.context.allowed_writes, &self.rules) else {
            return decide();
        };
        let (Operation::Write, (ResourceType::Topic, topic)) = (operation, resource) else { return decide() };

        let has_groups = !self.groups.is_empty();
        if !allowed.contains(access, has_groups, topic) {
            decide()?;
            allowed.add(access, has_groups, topic);
        }
        Ok(())
    }

    /// Like `require`, for an operation that needs no ACL, so that only a deny ACL prevents it.
    pub fn require_not_denied(&self, operation: Operation, resource: Resource<'_>) -> Result<(), ErrorCode> {
        let denial = self
            .decide(operation, resource)
            .filter(|decision| !decision.allows() && *decision != Decision::NotAllowed);
        self.audit_and_enforce(operation, resource, denial)
    }

    /// Whether the client may read a topic whose name has this prefix, existing or not. Visits all ACLs.
    pub fn may_read_any_topic(&self, prefix: &str) -> bool {
        let Some((_, access)) = &self.rules else { return true };
        let may_read = |name: &str| self.is_allowed(Operation::Read, (ResourceType::Topic, name));
        let named = access.acls.iter().map(|acl| &*acl.name).filter(|name| name.starts_with(prefix));
        // The second name stands for the longer ones that no ACL mentions.
        [prefix].into_iter().chain(named).any(|name| may_read(name) || may_read(&format!("{name}\0")))
    }

    /// Requires one of two permissions: `operation` on `resource`, or the operation given in `on_cluster` on the
    /// cluster resource. Passes the decision to the audit log.
    pub fn require_or_cluster(
        &self,
        operation: Operation,
        resource: Resource<'_>,
        on_cluster: Operation,
    ) -> Result<(), ErrorCode> {
        let by_cluster = self.decide(on_cluster, CLUSTER).filter(|decision| decision.allows());
        self.audit_and_enforce(operation, resource, by_cluster.or_else(|| self.decide(operation, resource)))
    }

    /// Passes `decision` to the audit log, and fails if it is a denial. Without a decision, succeeds and logs nothing.
    pub(crate) fn audit_and_enforce(
        &self,
        operation: Operation,
        resource: Resource<'_>,
        decision: Option<Decision<'_>>,
    ) -> Result<(), ErrorCode> {
        let Some(decision) = decision else { return Ok(()) };

        let earlier_decisions = self.logged.fetch_add(1, Ordering::Relaxed);
        audit::decided(self.broker, self.context, operation, resource, decision, earlier_decisions);

        let (resource_type, _) = resource;
        if decision.allows() { Ok(()) } else { Err(resource_type.code()) }
    }

    /// Clears the denied operations in an `authorized_operations` bit set (KIP-430).
    pub(crate) fn narrow(&self, bits: &mut i32, resource: Resource<'_>) {
        for operation in Operation::VALUES {
            let bit = 1 << *operation as u8;
            if *bits & bit != 0 && !self.is_allowed(*operation, resource) {
                *bits &= !bit;
            }
        }
    }

    /// Clears the denied operations in the cluster's `authorized_operations` bit set. A client without DESCRIBE on the
    /// cluster gets an empty set.
    pub(crate) fn narrow_cluster(&self, bits: &mut i32) {
        if *bits > 0 && !self.is_allowed(Operation::Describe, CLUSTER) {
            *bits = 0;
        }
        self.narrow(bits, CLUSTER);
    }
}

/// Splits `items` into the allowed and the denied ones, keeping their order.
pub fn authorize_each<T>(
    items: impl IntoIterator<Item = T>,
    check: impl Fn(&T) -> Result<(), ErrorCode>,
) -> (Vec<T>, Vec<(T, ErrorCode)>) {
    let mut allowed = Vec::new();
    let mut denied = Vec::new();
    for item in items {
        match check(&item) {
            Ok(()) => allowed.push(item),
            Err(code) => denied.push((item, code)),
        }
    }
    (allowed, denied)
}

/// For each topic, the index and result of each partition.
pub(crate) type PartitionResults<T> = Vec<(Str, Vec<(i32, Result<T, ErrorCode>)>)>;

/// Returns the topics that pass `check`, and an error result for each partition of the others.
pub(crate) fn authorize_topics<P, T>(
    topics: impl IntoIterator<Item = (Str, Vec<P>)>,
    index: impl Fn(&P) -> i32,
    check: impl Fn(&str) -> Result<(), ErrorCode>,
) -> (Vec<(Str, Vec<P>)>, PartitionResults<T>) {
    let (allowed, denied) = authorize_each(topics, |(name, _)| check(name));
    let denied = denied.into_iter().map(|((name, partitions), code)| {
        (name, partitions.iter().map(|partition| (index(partition), Err(code))).collect())
    });
    (allowed, denied.collect())
}
