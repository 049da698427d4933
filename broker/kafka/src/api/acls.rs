//! DescribeAcls (29), CreateAcls (30) and DeleteAcls (31), versions 1 to 3 (KIP-140, KIP-290).
//!
//! A malformed ACL or filter fails with INVALID_REQUEST without affecting the others in the request. Creating an
//! existing ACL succeeds.

use alluvium_protocol::messages::{
    create_acls::{AclCreationResult, CreateAclsRequest, CreateAclsResponse},
    delete_acls::{DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse},
    describe_acls::{AclDescription, DescribeAclsRequest, DescribeAclsResource, DescribeAclsResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::security::{self, AclBinding, AclFilter},
};
use replication::metadata::access::acl::Acl;

use super::error_response::{ErrorResponse, error_fields};

pub(super) async fn describe(
    broker: &Broker,
    context: &Context,
    request: DescribeAclsRequest,
) -> DescribeAclsResponse {
    let result = match security::describe_acls(broker, context, &AclFilter::from(&request)) {
        Ok(result) => result,
        Err(code) => return request.error_response(code.number()),
    };

    let same_pattern =
        |a: &Acl, b: &Acl| (a.resource_type, a.pattern, &a.name) == (b.resource_type, b.pattern, &b.name);
    let acls = result.as_deref().unwrap_or_default();
    let resources = acls.chunk_by(same_pattern).map(describe_resource).collect();

    let (error_code, error_message) = error_fields(&result.map(drop));
    DescribeAclsResponse { throttle_time_ms: 0, error_code, error_message, resources }
}

/// Describes the ACLs of one resource pattern. `acls` must not be empty.
fn describe_resource(acls: &[Acl]) -> DescribeAclsResource {
    let AclBinding { resource_type, resource_name, pattern_type, .. } = AclBinding::from(&acls[0]);
    let acls = acls.iter().map(|acl| {
        let AclBinding { principal, host, operation, permission_type, .. } = acl.into();
        AclDescription { principal, host, operation, permission_type }
    });
    DescribeAclsResource { resource_type, resource_name, pattern_type, acls: acls.collect() }
}

pub(super) async fn create(
    broker: &Broker,
    context: &Context,
    request: CreateAclsRequest,
) -> CreateAclsResponse {
    let bindings: Vec<_> = request.creations.iter().map(AclBinding::from).collect();
    let results = match security::create_acls(broker, context, &bindings).await {
        Ok(results) => results,
        Err(code) => return request.error_response(code.number()),
    };

    let results = results.into_iter().map(|result| {
        let (error_code, error_message) = error_fields(&result);
        AclCreationResult { error_code, error_message }
    });
    CreateAclsResponse { throttle_time_ms: 0, results: results.collect() }
}

pub(super) async fn delete(
    broker: &Broker,
    context: &Context,
    request: DeleteAclsRequest,
) -> DeleteAclsResponse {
    let filters: Vec<_> = request.filters.iter().map(AclFilter::from).collect();
    let results = match security::delete_acls(broker, context, &filters).await {
        Ok(results) => results,
        Err(code) => return request.error_response(code.number()),
    };

    let results = results.into_iter().map(|result| {
        let deleted = result.iter().flatten().map(AclBinding::from);
        let matching_acls = deleted.map(|acl| DeleteAclsMatchingAcl::from(&acl)).collect();
        let (error_code, error_message) = error_fields(&result.map(drop));
        DeleteAclsFilterResult { error_code, error_message, matching_acls }
    });
    DeleteAclsResponse { throttle_time_ms: 0, filter_results: results.collect() }
}
