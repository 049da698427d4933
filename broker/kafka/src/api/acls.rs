//! DescribeAcls (29), CreateAcls (30) and DeleteAcls (31), versions 1 to 3 (KIP-140, KIP-290).
//!
//! A malformed ACL or filter fails with INVALID_REQUEST without affecting the others in the request. Creating an
//! existing ACL succeeds.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        create_acls::{AclCreation, AclCreationResult, CreateAclsRequest, CreateAclsResponse},
        delete_acls::{DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse},
        describe_acls::{AclDescription, DescribeAclsRequest, DescribeAclsResource, DescribeAclsResponse},
    },
};
use alluvium_security::authorizer::CLUSTER;
use alluvium_service::{
    broker::{Broker, Context},
    error::ServiceError,
};
use replication::access::{
    AccessChange,
    acl::{Acl, Operation, Pattern, Permission, ResourceType},
};

use super::alter_configs::outcome;

/// Filter value that matches any resource type, pattern type, operation or permission.
pub const ANY: i8 = 1;
/// Pattern type filter that matches every pattern that applies to the named resource.
const MATCH: i8 = 2;

pub(super) async fn describe(
    broker: &Broker,
    _: &Context,
    filter: DescribeAclsRequest,
) -> DescribeAclsResponse {
    let image = broker.node.metadata();
    let resources = image.access.acls.patterns().filter_map(|pattern| {
        let mut found =
            pattern.values().flatten().filter(|acl| filter_matches(&filter, acl)).map(to_wire).peekable();
        let AclCreation { resource_type, resource_name, resource_pattern_type: pattern_type, .. } =
            found.peek()?.clone();
        let acls = found.map(|AclCreation { principal, host, operation, permission_type, .. }| {
            AclDescription { principal, host, operation, permission_type }
        });
        Some(DescribeAclsResource { resource_type, resource_name, pattern_type, acls: acls.collect() })
    });
    let (error_code, error_message) = outcome(check(&filter));
    DescribeAclsResponse { throttle_time_ms: 0, error_code, error_message, resources: resources.collect() }
}

pub(super) async fn create(broker: &Broker, _: &Context, request: CreateAclsRequest) -> CreateAclsResponse {
    let acls: Vec<_> = request.creations.iter().map(from_wire).collect();
    let changes = acls.iter().flatten().cloned().map(AccessChange::AclAdded).collect();
    let made = broker.node.change_access(|_| (changes, ())).await.map_err(ServiceError::from);
    let results = acls.into_iter().map(|acl| outcome(acl.and(made.clone())));
    let results = results.map(|(error_code, error_message)| AclCreationResult { error_code, error_message });
    CreateAclsResponse { throttle_time_ms: 0, results: results.collect() }
}

pub(super) async fn delete(broker: &Broker, _: &Context, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let filters = request.filters.clone();
    let removed = broker.node.change_access(move |access| {
        let found = access.acls.iter().filter(|acl| filters.iter().any(|filter| filter_matches(filter, acl)));
        found.map(|acl| (AccessChange::AclRemoved(acl.clone()), acl.clone())).unzip()
    });
    let removed: Result<Vec<Acl>, _> = removed.await.map_err(ServiceError::from);
    let results = request.filters.iter().map(|filter| {
        let (error_code, error_message) =
            outcome(check(filter).and(removed.as_ref().map(|_| ()).map_err(ServiceError::clone)));
        let matching =
            removed.iter().flatten().filter(|acl| filter_matches(filter, acl)).map(to_wire).map(|acl| {
                DeleteAclsMatchingAcl {
                    resource_type: acl.resource_type,
                    resource_name: acl.resource_name,
                    pattern_type: acl.resource_pattern_type,
                    principal: acl.principal,
                    host: acl.host,
                    operation: acl.operation,
                    permission_type: acl.permission_type,
                    ..Default::default()
                }
            });
        DeleteAclsFilterResult { error_code, error_message, matching_acls: matching.collect() }
    });
    DeleteAclsResponse { throttle_time_ms: 0, filter_results: results.collect() }
}

/// Whether a filter matches an ACL. A malformed filter matches nothing.
pub(super) fn filter_matches(filter: &DescribeAclsRequest, acl: &Acl) -> bool {
    let number = |wanted: i8, own: i8| wanted == ANY || wanted == own;
    let text = |wanted: &Option<Str>, own: &str| wanted.as_deref().is_none_or(|wanted| wanted == own);
    let has_name = match filter.pattern_type_filter {
        MATCH => filter.resource_name_filter.as_ref().is_none_or(|name| acl.covers(name)),
        pattern => number(pattern, acl.pattern as i8) && text(&filter.resource_name_filter, &acl.name),
    };
    has_name
        && number(filter.resource_type_filter, acl.resource_type as i8)
        && text(&filter.principal_filter, &acl.principal)
        && text(&filter.host_filter, &acl.host)
        && number(filter.operation, acl.operation as i8)
        && number(filter.permission_type, acl.permission as i8)
}

fn check(filter: &DescribeAclsRequest) -> Result<(), ServiceError> {
    if filter.resource_type_filter != ANY {
        parse_code("resource type", filter.resource_type_filter, ResourceType::from_number)?;
    }
    if ![ANY, MATCH].contains(&filter.pattern_type_filter) {
        parse_code("pattern type", filter.pattern_type_filter, Pattern::from_number)?;
    }
    if filter.operation != ANY {
        parse_code("operation", filter.operation, Operation::from_number)?;
    }
    if filter.permission_type != ANY {
        parse_code("permission type", filter.permission_type, Permission::from_number)?;
    }
    Ok(())
}

fn parse_code<T>(what: &str, number: i8, find: fn(i8) -> Option<T>) -> Result<T, ServiceError> {
    find(number)
        .ok_or_else(|| ServiceError::new(ErrorCode::InvalidRequest, format!("invalid ACL {what} {number}")))
}

/// Parses and validates an ACL from a request.
pub fn from_wire(wire: &AclCreation) -> Result<Acl, ServiceError> {
    let acl = Acl {
        resource_type: parse_code("resource type", wire.resource_type, ResourceType::from_number)?,
        pattern: parse_code("pattern type", wire.resource_pattern_type, Pattern::from_number)?,
        name: Arc::from(&*wire.resource_name),
        principal: Arc::from(&*wire.principal),
        host: Arc::from(&*wire.host),
        operation: parse_code("operation", wire.operation, Operation::from_number)?,
        permission: parse_code("permission type", wire.permission_type, Permission::from_number)?,
    };
    let wrong = if acl.name.is_empty() {
        "the resource name must not be empty"
    } else if acl.resource_type == ResourceType::Cluster && &*acl.name != CLUSTER {
        "the cluster resource must be named kafka-cluster"
    } else if !acl.principal.contains(':') {
        "a principal must start with its type: User:NAME"
    } else {
        return Ok(acl);
    };
    Err(ServiceError::new(ErrorCode::InvalidRequest, wrong))
}

pub fn to_wire(acl: &Acl) -> AclCreation {
    AclCreation {
        resource_type: acl.resource_type as i8,
        resource_name: Str::from(&*acl.name),
        resource_pattern_type: acl.pattern as i8,
        principal: Str::from(&*acl.principal),
        host: Str::from(&*acl.host),
        operation: acl.operation as i8,
        permission_type: acl.permission as i8,
    }
}
