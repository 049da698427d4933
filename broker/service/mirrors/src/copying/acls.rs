//! Reads the source's ACLs.

use std::collections::BTreeSet;

use alluvium_protocol::{
    ErrorCode,
    messages::{describe_acls::DescribeAclsRequest, describe_cluster::DescribeClusterRequest},
};
use alluvium_security::acl_binding::{AclBinding, AclFilter};
use replication::metadata::access::acl::{Acl, Operation};

use crate::copying::source::{Source, explain};

const NOT_AUTHORIZED: &str = "the source's user needs DESCRIBE on the cluster";

#[derive(Default)]
pub(crate) struct SourceAcls {
    pub(crate) valid: BTreeSet<Acl>,
    /// A message for each ACL that is invalid here, such as one of a resource type that this cluster lacks.
    pub(crate) problems: Vec<String>,
}

/// Fails unless the source shows all of its ACLs.
pub(crate) async fn read(source: &Source) -> Result<SourceAcls, String> {
    let connection = source.any_broker().await?;
    let request = DescribeAclsRequest {
        resource_type_filter: AclFilter::ANY,
        pattern_type_filter: AclFilter::ANY,
        operation: AclFilter::ANY,
        permission_type: AclFilter::ANY,
        ..Default::default()
    };
    let response = source.request(&connection, &request).await?;
    match ErrorCode::from_number(response.error_code) {
        _ if response.error_code == 0 => {}
        Some(ErrorCode::SecurityDisabled) => {
            return Err("the source has no authorizer: give it one, or set acls.enable=false".to_owned());
        }
        Some(ErrorCode::ClusterAuthorizationFailed) => return Err(NOT_AUTHORIZED.to_owned()),
        _ => return Err(explain(response.error_code)),
    }

    // Some services answer with an empty list instead of an error.
    if response.resources.is_empty() {
        let request =
            DescribeClusterRequest { include_cluster_authorized_operations: true, ..Default::default() };
        let operations = source.request(&connection, &request).await?.cluster_authorized_operations;
        // This is a bit for each authorized operation, or negative if the source does not report them.
        if operations < 0 || operations & (1 << Operation::Describe as i32) == 0 {
            return Err(NOT_AUTHORIZED.to_owned());
        }
    }

    let mut acls = SourceAcls::default();
    for resource in response.resources {
        for acl in resource.acls {
            let binding = AclBinding {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.clone(),
                pattern_type: resource.pattern_type,
                principal: acl.principal,
                host: acl.host,
                operation: acl.operation,
                permission_type: acl.permission_type,
            };
            match binding.parse() {
                Ok(acl) => _ = acls.valid.insert(acl),
                Err(error) => acls.problems.push(format!(
                    "an ACL of '{:.200}' on '{:.200}' is not copied: {}",
                    &*binding.principal, &*binding.resource_name, error.reason
                )),
            }
        }
    }
    Ok(acls)
}
