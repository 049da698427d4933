//! Lists, creates and deletes ACLs (KIP-140, KIP-290).

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::{ErrorCode, Str};
use alluvium_security::authorizer;
use futures_util::future::BoxFuture;
use replication::metadata::access::{
    AccessChange,
    acl::{Acl, Operation, Pattern, Permission, ResourceType},
};

use super::remote;
use crate::{
    access::{
        AccessCheck, CLUSTER, audit,
        trail::{self, Actor, Change},
    },
    broker::Broker,
    context::Context,
    error::ServiceError,
};

/// Adds ACLs of its own accord, and removes them later.
pub(crate) trait AclCopier: Sync {
    /// On the controller, when a client has created these. From then on, only a client removes them.
    fn disown<'a>(&self, broker: &'a Broker, acls: &'a [Acl]) -> BoxFuture<'a, Result<(), ServiceError>>;
}

/// Returns the matching ACLs, sorted by resource pattern. Requires DESCRIBE on the cluster.
pub fn describe_acls(
    broker: &Broker,
    context: &Context,
    filter: &AclFilter,
) -> Result<Result<Vec<Acl>, ServiceError>, ErrorCode> {
    AccessCheck::new(broker, context).manages_acls(Operation::Describe)?;
    let image = broker.node.metadata();
    let matching = image.access.acls.iter().filter(|acl| filter.matches(acl));
    Ok(filter.validate().map(|()| matching.cloned().collect()))
}

/// Returns one result per binding. Requires ALTER on the cluster.
pub async fn create_acls(
    broker: &Broker,
    context: &Context,
    bindings: &[AclBinding],
) -> Result<Vec<Result<(), ServiceError>>, ErrorCode> {
    AccessCheck::new(broker, context).manages_acls(Operation::Alter)?;
    let acls: Vec<_> = bindings.iter().map(AclBinding::parse).collect();
    for acl in acls.iter().flatten() {
        audit::change_requested(context, "create an ACL", acl);
    }
    let local = async {
        let earlier = Arc::clone(&broker.node.metadata().access);
        let changes = acls.iter().flatten().cloned().map(AccessChange::AclAdded).collect();
        let mut committed = broker.node.change_access(|_| (changes, ())).await.map_err(ServiceError::from);

        if committed.is_ok() {
            let mut denials: BTreeSet<&Acl> =
                acls.iter().flatten().filter(|acl| acl.permission == Permission::Deny).collect();
            for known in earlier.acls.iter() {
                denials.remove(known);
            }
            for acl in denials {
                let change = Change::new("deny_acl_created", CLUSTER, format!("created the ACL '{acl}'"));
                trail::record(broker, Actor::Client(context), change);
            }

            let created: Vec<_> = acls.iter().flatten().cloned().collect();
            for copier in broker.extensions::<dyn AclCopier>() {
                committed = committed.and(copier.disown(broker, &created).await);
            }
        }
        Ok(acls.into_iter().map(|acl| acl.and(committed.clone())).collect())
    };
    remote::create_acls(broker, context, bindings, local).await
}

/// Returns the deleted ACLs that each filter matched. Requires ALTER on the cluster.
pub async fn delete_acls(
    broker: &Broker,
    context: &Context,
    filters: &[AclFilter],
) -> Result<Vec<Result<Vec<Acl>, ServiceError>>, ErrorCode> {
    AccessCheck::new(broker, context).manages_acls(Operation::Alter)?;
    for acl in broker.node.metadata().access.acls.iter().filter(|acl| any_matches(filters, acl)) {
        audit::change_requested(context, "delete an ACL", acl);
    }
    let local = async {
        let owned_filters = filters.to_vec();
        let removed = broker.node.change_access(move |access| {
            let found = access.acls.iter().filter(|acl| any_matches(&owned_filters, acl));
            found.map(|acl| (AccessChange::AclRemoved(acl.clone()), acl.clone())).unzip()
        });
        let removed: Result<Vec<Acl>, _> = removed.await.map_err(ServiceError::from);
        for acl in removed.iter().flatten() {
            let change = Change::new("acl_deleted", CLUSTER, format!("deleted the ACL '{acl}'"));
            trail::record(broker, Actor::Client(context), change);
        }

        let results = filters.iter().map(|filter| {
            filter.validate()?;
            let removed = removed.as_ref().map_err(ServiceError::clone)?;
            Ok(removed.iter().filter(|acl| filter.matches(acl)).cloned().collect())
        });
        Ok(results.collect())
    };
    remote::delete_acls(broker, context, filters, local).await
}

/// An unvalidated `Acl`.
pub struct AclBinding {
    pub resource_type: i8,
    pub resource_name: Str,
    pub pattern_type: i8,
    pub principal: Str,
    pub host: Str,
    pub operation: i8,
    pub permission_type: i8,
}

impl AclBinding {
    pub fn parse(&self) -> Result<Acl, ServiceError> {
        let acl = Acl {
            resource_type: parse_code("resource type", self.resource_type, ResourceType::from_number)?,
            pattern: parse_code("pattern type", self.pattern_type, Pattern::from_number)?,
            name: Arc::from(&*self.resource_name),
            principal: Arc::from(&*self.principal),
            host: Arc::from(&*self.host),
            operation: parse_code("operation", self.operation, Operation::from_number)?,
            permission: parse_code("permission type", self.permission_type, Permission::from_number)?,
        };
        let reason = if acl.name.is_empty() {
            "the resource name must not be empty"
        } else if acl.resource_type == ResourceType::Cluster && &*acl.name != authorizer::CLUSTER {
            "the cluster resource must be named kafka-cluster"
        } else if !acl.principal.contains(':') {
            "a principal must start with its type: User:NAME"
        } else {
            return Ok(acl);
        };
        Err(ServiceError::new(ErrorCode::InvalidRequest, reason))
    }
}

impl From<&Acl> for AclBinding {
    fn from(acl: &Acl) -> Self {
        Self {
            resource_type: acl.resource_type as i8,
            resource_name: Str::from(&*acl.name),
            pattern_type: acl.pattern as i8,
            principal: Str::from(&*acl.principal),
            host: Str::from(&*acl.host),
            operation: acl.operation as i8,
            permission_type: acl.permission as i8,
        }
    }
}

/// Selects ACLs. A field that is `None` or `ANY` matches every value.
#[derive(Clone)]
pub struct AclFilter {
    pub resource_type: i8,
    pub resource_name: Option<Str>,
    pub pattern_type: i8,
    pub principal: Option<Str>,
    pub host: Option<Str>,
    pub operation: i8,
    pub permission_type: i8,
}

impl AclFilter {
    pub const ANY: i8 = 1;
    /// Kafka's MATCH pattern type: selects every ACL that applies to the named resource, whether literal, wildcard or
    /// prefixed.
    pub const MATCH: i8 = 2;

    /// A malformed filter matches nothing.
    pub fn matches(&self, acl: &Acl) -> bool {
        let number = |wanted: i8, own: i8| wanted == Self::ANY || wanted == own;
        let text = |wanted: &Option<Str>, own: &str| wanted.as_deref().is_none_or(|wanted| wanted == own);
        let has_name = match self.pattern_type {
            Self::MATCH => self.resource_name.as_ref().is_none_or(|name| acl.covers(name)),
            pattern => number(pattern, acl.pattern as i8) && text(&self.resource_name, &acl.name),
        };
        has_name
            && number(self.resource_type, acl.resource_type as i8)
            && text(&self.principal, &acl.principal)
            && text(&self.host, &acl.host)
            && number(self.operation, acl.operation as i8)
            && number(self.permission_type, acl.permission as i8)
    }

    fn validate(&self) -> Result<(), ServiceError> {
        if self.resource_type != Self::ANY {
            parse_code("resource type", self.resource_type, ResourceType::from_number)?;
        }
        if ![Self::ANY, Self::MATCH].contains(&self.pattern_type) {
            parse_code("pattern type", self.pattern_type, Pattern::from_number)?;
        }
        if self.operation != Self::ANY {
            parse_code("operation", self.operation, Operation::from_number)?;
        }
        if self.permission_type != Self::ANY {
            parse_code("permission type", self.permission_type, Permission::from_number)?;
        }
        Ok(())
    }
}

fn any_matches(filters: &[AclFilter], acl: &Acl) -> bool {
    filters.iter().any(|filter| filter.matches(acl))
}

fn parse_code<T>(what: &str, number: i8, find: fn(i8) -> Option<T>) -> Result<T, ServiceError> {
    find(number)
        .ok_or_else(|| ServiceError::new(ErrorCode::InvalidRequest, format!("invalid ACL {what} {number}")))
}
