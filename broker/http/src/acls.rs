//! Endpoints to list, create, delete and check ACLs, and to preview lockouts.

use std::net::IpAddr;

use alluvium_api::users::Quotas;
use alluvium_protocol::ErrorCode;
use alluvium_security::{
    authorizer::{CLUSTER, Requester},
    groups::DirectoryGroups,
    lockout::Change,
};
use alluvium_service::{
    error::ServiceError,
    operations::security::{self, AclFilter, routed},
};
use axum::{Json, http::StatusCode};
use replication::metadata::access::acl::{self, EVERY, Operation, Pattern, Permission, ResourceType};
use serde::{Deserialize, Serialize};

use super::{
    Reply, User,
    body::Sent,
    users::{check_text, parse_quotas},
};
use crate::{failure::HttpError, openapi::routes, parameters::Query};

routes! {
    get "/v1/acls" => list_acls,
    post "/v1/acls" => create_acls,
    delete "/v1/acls" => delete_acl,
    get "/v1/acls/check" => check_access,
    post "/v1/lockouts/preview" => preview_lockouts,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Acls {
    acls: Vec<Acl>,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema, utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
struct Acl {
    /// `User:NAME`, or `User:*` for everyone.
    principal: String,
    /// `read`, `write`, `create`, `delete`, `alter`, `describe`, `all` and so on.
    operation: String,
    /// `topic`, `group`, `transactional-id` or `cluster`.
    resource_type: String,
    /// `*` matches every name. The cluster needs none.
    name: Option<String>,
    /// `literal` (the default) or `prefixed`.
    pattern: Option<String>,
    /// `allow` (the default) or `deny`.
    permission: Option<String>,
    /// The client's IP address, or `*` (the default).
    host: Option<String>,
}

impl Acl {
    /// Parses an ACL that is to be created. Its host must be an IP address, because a host name would never match.
    fn parse_new(self) -> Result<acl::Acl, ServiceError> {
        if let Some(host) = self.host.as_deref()
            && host != EVERY
            && host.parse::<IpAddr>().is_err()
        {
            return Err(ServiceError::invalid(format!("the host '{host:.100}' is not an IP address or *")));
        }
        self.parse()
    }

    fn parse(self) -> Result<acl::Acl, ServiceError> {
        let (resource_type, name) = parse_resource(&self.resource_type, self.name)?;
        let host = self.host.as_deref().unwrap_or(EVERY);
        check_text("the host", host)?;
        check_principal(&self.principal)?;

        let pattern = self.pattern.as_deref().unwrap_or("literal");
        let permission = self.permission.as_deref().unwrap_or("allow");
        Ok(acl::Acl {
            resource_type,
            name: name.into(),
            pattern: parse_name("pattern", pattern, Pattern::VALUES, Pattern::name)?,
            principal: self.principal.into(),
            host: host.into(),
            operation: parse_name("operation", &self.operation, Operation::VALUES, Operation::name)?,
            permission: parse_name("permission", permission, Permission::VALUES, Permission::name)?,
        })
    }
}

/// List the ACLs
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/acls", responses((status = 200, body = Acls), (status = "default", body = crate::Failure))))]
async fn list_acls(user: User) -> Reply<Acls> {
    let any = AclFilter::ANY;
    let filter = AclFilter {
        resource_type: any,
        resource_name: None,
        pattern_type: any,
        principal: None,
        host: None,
        operation: any,
        permission_type: any,
    };

    let stored = security::describe_acls(&user.broker, &user.context, &filter)??;
    let acls = stored.into_iter().map(|acl| Acl {
        principal: acl.principal.to_string(),
        operation: acl.operation.name().to_owned(),
        resource_type: acl.resource_type.name().to_owned(),
        name: Some(acl.name.to_string()),
        pattern: Some(acl.pattern.name().to_owned()),
        permission: Some(acl.permission.name().to_owned()),
        host: Some(acl.host.to_string()),
    });
    Ok(Json(Acls { acls: acls.collect() }))
}

/// Create ACLs; if one is invalid, none is created
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/acls", request_body = Acls, responses((status = 204), (status = "default", body = crate::Failure))))]
async fn create_acls(user: User, Sent(Acls { acls }): Sent<Acls>) -> Result<StatusCode, HttpError> {
    let mut parsed = Vec::new();
    for (index, acl) in acls.into_iter().enumerate() {
        parsed.push(acl.parse_new().map_err(|error| error.of(format_args!("acls[{index}]")))?);
    }

    routed::create_acls(&user, &parsed).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete one ACL
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/acls", params(Acl), responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_acl(user: User, Query(acl): Query<Acl>) -> Result<StatusCode, HttpError> {
    let acl = acl.parse()?;
    let existed = routed::delete_acl(&user, &acl).await?;
    if !existed {
        return Err(ServiceError::new(ErrorCode::ResourceNotFound, format!("there is no ACL '{acl}'")).into());
    }
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct Access {
    /// `User:NAME`, or `Group:NAME` for the ACLs of that group alone.
    principal: String,
    /// The user's directory groups, separated by commas.
    member_of: Option<String>,
    operation: String,
    resource_type: String,
    name: Option<String>,
    /// The client's IP address. Without it, only ACLs for all hosts apply.
    #[cfg_attr(feature = "openapi", param(value_type = Option<String>))]
    host: Option<IpAddr>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Decision {
    allowed: bool,
    /// The ACL or the setting that decides.
    rule: String,
}

/// Check whether a user may perform an operation, and by which rule
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/acls/check", params(Access), responses((status = 200, body = Decision), (status = "default", body = crate::Failure))))]
async fn check_access(user: User, Query(access): Query<Access>) -> Reply<Decision> {
    check_principal(&access.principal)?;
    let (kind, name) = parse_resource(&access.resource_type, access.name)?;
    let operation = parse_name("operation", &access.operation, Operation::VALUES, Operation::name)?;

    let group_names = access.member_of.iter().flat_map(|names| names.split(',')).map(str::trim);
    let groups = DirectoryGroups::new(group_names);
    let requester = Requester { principal: &access.principal, groups: &groups, host: access.host };

    let (allowed, rule) = routed::check(&user, requester, operation, (kind, &name))?;
    Ok(Json(Decision { allowed, rule }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct SecurityChange {
    #[serde(default)]
    create_acls: Vec<Acl>,
    #[serde(default)]
    delete_acls: Vec<Acl>,
    /// The name of a user.
    delete_user: Option<String>,
    /// The name of a user.
    change_password: Option<String>,
    quotas: Option<Quotas>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Lockouts {
    /// A sentence for each way in which access would be lost.
    warnings: Vec<String>,
}

/// Show whether a change to ACLs, users or quotas would lock the caller or others out
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/lockouts/preview", request_body = SecurityChange, responses((status = 200, body = Lockouts), (status = "default", body = crate::Failure))))]
async fn preview_lockouts(user: User, Sent(change): Sent<SecurityChange>) -> Reply<Lockouts> {
    let mut changes = Vec::new();
    for acl in change.create_acls {
        changes.push(Change::AddAcl(acl.parse()?));
    }
    for acl in change.delete_acls {
        changes.push(Change::RemoveAcl(acl.parse()?));
    }
    changes.extend(change.delete_user.map(Change::DeleteUser));
    changes.extend(change.change_password.map(Change::ReplacePassword));

    let mut warnings = Vec::new();
    if !changes.is_empty() {
        warnings.extend(routed::preview_lockouts(&user, &changes)?);
    }
    if let Some(quotas) = change.quotas {
        warnings.extend(routed::preview_quotas(&user, &parse_quotas(quotas)?)?);
    }
    Ok(Json(Lockouts { warnings }))
}

/// Finds the one of `values` that has the name `text`. The error lists all names.
fn parse_name<T: Copy>(
    what: &str,
    text: &str,
    values: &[T],
    name_of: fn(T) -> &'static str,
) -> Result<T, ServiceError> {
    if let Some(value) = values.iter().copied().find(|value| name_of(*value) == text) {
        return Ok(value);
    }

    let known: Vec<&str> = values.iter().copied().map(name_of).collect();
    Err(ServiceError::invalid(format!("the {what} '{text:.100}' is not one of {}", known.join(", "))))
}

/// Parses a resource's type and name. Only the cluster needs no name.
fn parse_resource(kind: &str, name: Option<String>) -> Result<(ResourceType, String), ServiceError> {
    let kind = parse_name("resource type", kind, ResourceType::VALUES, ResourceType::name)?;
    let name = match name {
        Some(name) => name,
        None if kind == ResourceType::Cluster => CLUSTER.to_owned(),
        None => String::new(),
    };

    check_text("the resource name", &name)?;
    Ok((kind, name))
}

fn check_principal(principal: &str) -> Result<(), ServiceError> {
    check_text("the principal", principal)?;
    match principal.split_once(':') {
        Some((_, name)) if !name.is_empty() => Ok(()),
        _ => Err(ServiceError::invalid("a principal is a type and a name, such as User:ann")),
    }
}
