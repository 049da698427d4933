//! ACLs and their filters as Kafka's protocol carries them (KIP-140, KIP-290).

use std::sync::Arc;

use alluvium_protocol::{
    Str, conversions,
    messages::{
        create_acls::AclCreation, delete_acls::DeleteAclsMatchingAcl, describe_acls::DescribeAclsRequest,
    },
};
use metadata::access::acl::{Acl, Operation, Pattern, Permission, ResourceType};

use crate::authorizer;

/// Kafka's code for this is INVALID_REQUEST.
#[derive(Debug)]
pub struct InvalidAcl {
    pub reason: String,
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
    /// Like `parse`, for an ACL that is to be created. Whitespace around a name is invisible in lists, and keeps the ACL
    /// from matching. Stored and mirrored ACLs may have it.
    pub fn parse_new(&self) -> Result<Acl, InvalidAcl> {
        let acl = self.parse()?;
        let (kind, name) = acl.principal.split_once(':').unwrap_or_default();
        let names =
            [("principal", kind), ("principal", name), ("resource name", &*acl.name), ("host", &*acl.host)];
        for (what, text) in names {
            if text.trim() != text {
                let reason = format!("the {what} '{text:.200}' must not begin or end with whitespace");
                return Err(InvalidAcl { reason });
            }
        }
        Ok(acl)
    }

    pub fn parse(&self) -> Result<Acl, InvalidAcl> {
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
        Err(InvalidAcl { reason: reason.to_owned() })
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

    pub fn validate(&self) -> Result<(), InvalidAcl> {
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

fn parse_code<T>(what: &str, number: i8, find: fn(i8) -> Option<T>) -> Result<T, InvalidAcl> {
    find(number).ok_or_else(|| InvalidAcl { reason: format!("invalid ACL {what} {number}") })
}

conversions! {
    AclBinding = AclCreation {
        resource_type, resource_name, principal, host, operation, permission_type;
        pattern_type = resource_pattern_type
    }
    AclBinding = DeleteAclsMatchingAcl {
        resource_type, resource_name, pattern_type, principal, host, operation, permission_type
    }
    AclFilter = DescribeAclsRequest {
        operation, permission_type;
        resource_type = resource_type_filter, resource_name = resource_name_filter,
        pattern_type = pattern_type_filter, principal = principal_filter, host = host_filter
    }
}
