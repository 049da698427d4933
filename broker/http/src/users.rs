//! Endpoints for users and their quotas.

use alluvium_api::users::{NewUser, Quotas, Session};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::security::{self, EntityComponent, QuotaAlteration, QuotaChange, routed},
};
use axum::{Json, http::StatusCode};
use serde::{Deserialize, Serialize};

use super::{Reply, User, body::Sent};
use crate::{failure::HttpError, openapi::routes, parameters::Path};

/// The longest user name, client ID or password.
const MAX_TEXT_BYTES: usize = 1000;

routes! {
    get "/v1/session" => describe_session,
    get "/v1/users" => list_users,
    post "/v1/users" => create_user,
    patch "/v1/users/{name}" => change_password,
    delete "/v1/users/{name}" => delete_user,
    get "/v1/quotas" => list_quotas,
    patch "/v1/quotas" => change_quotas,
}

/// Show who the caller is
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/session", responses((status = 200, body = Session), (status = "default", body = crate::Failure))))]
async fn describe_session(user: User) -> Reply<Session> {
    let principal = &user.context.principal;
    let config = user.broker.config();
    let name = (!principal.is_anonymous()).then(|| principal.name().to_owned());

    Ok(Json(Session {
        user: name,
        groups: routed::own_groups(&user).names().map(str::to_owned).collect(),
        has_permissions: routed::has_permissions(&user),
        broker: config.node_id,
        acls: config.security.authorizer.is_some(),
    }))
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Users {
    users: Vec<ListedUser>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ListedUser {
    name: String,
    mechanisms: Vec<&'static str>,
}

/// List the users that have a stored password
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/users", responses((status = 200, body = Users), (status = "default", body = crate::Failure))))]
async fn list_users(user: User) -> Reply<Users> {
    // An empty list selects all users.
    let users = security::describe_credentials(&user.broker, &user.context, [])?.into_iter();
    let users = users.map(|(name, credentials)| ListedUser {
        name: name.to_string(),
        mechanisms: credentials.into_iter().flatten().map(|(mechanism, _)| mechanism.name()).collect(),
    });
    Ok(Json(Users { users: users.collect() }))
}

/// Create a user with a password
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/users", request_body = NewUser, responses((status = 204), (status = "default", body = crate::Failure))))]
async fn create_user(user: User, Sent(new): Sent<NewUser>) -> Result<StatusCode, HttpError> {
    if has_password(&user, &new.name)? {
        let reason = format!("the user '{}' already exists", new.name);
        return Err(ServiceError::new(ErrorCode::DuplicateResource, reason).into());
    }

    check_text("the password", &new.password)?;
    routed::set_password(&user, &new.name, &new.password).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewPassword {
    password: String,
}

/// Change a user's password
#[cfg_attr(feature = "openapi", utoipa::path(patch, path = "/v1/users/{name}", request_body = NewPassword, responses((status = 204), (status = "default", body = crate::Failure))))]
async fn change_password(
    user: User,
    Path(name): Path<String>,
    Sent(new): Sent<NewPassword>,
) -> Result<StatusCode, HttpError> {
    if !has_password(&user, &name)? {
        let reason = format!("there is no user '{name}'");
        return Err(ServiceError::new(ErrorCode::ResourceNotFound, reason).into());
    }

    check_text("the password", &new.password)?;
    routed::set_password(&user, &name, &new.password).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete a user's password and allow ACLs; its deny ACLs and quotas stay
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/users/{name}", responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_user(user: User, Path(name): Path<String>) -> Result<StatusCode, HttpError> {
    check_text("the user name", &name)?;
    routed::delete_user(&user, &name).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct QuotaList {
    quotas: Vec<Quotas>,
}

/// List the quotas
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/quotas", responses((status = 200, body = QuotaList), (status = "default", body = crate::Failure))))]
async fn list_quotas(user: User) -> Reply<QuotaList> {
    let mut quotas = Vec::new();
    // Without filters and without strict matching, all entities are listed.
    for described in security::describe_quotas(&user.broker, &user.context, &[], false)?? {
        let entity = described.entity.iter().map(|component| {
            (component.entity_type.to_string(), component.entity_name.as_deref().map(str::to_owned))
        });
        let values =
            described.values.iter().map(|(quota, rate)| (quota.name().to_owned(), Some(rate.value())));
        quotas.push(Quotas { entity: entity.collect(), values: values.collect() });
    }
    Ok(Json(QuotaList { quotas }))
}

/// Set or remove quotas of a user, a client ID or an address
#[cfg_attr(feature = "openapi", utoipa::path(patch, path = "/v1/quotas", request_body = Quotas, responses((status = 204), (status = "default", body = crate::Failure))))]
async fn change_quotas(user: User, Sent(quotas): Sent<Quotas>) -> Result<StatusCode, HttpError> {
    routed::alter_quotas(&user, parse_quotas(quotas)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Rejects a text that is empty or too long. `what` names it in the error.
pub(super) fn check_text(what: &str, text: &str) -> Result<(), ServiceError> {
    if !(1..=MAX_TEXT_BYTES).contains(&text.len()) {
        return Err(ServiceError::invalid(format!("{what} must have 1 to {MAX_TEXT_BYTES} bytes")));
    }
    Ok(())
}

pub(super) fn parse_quotas(Quotas { entity, values }: Quotas) -> Result<QuotaAlteration, ServiceError> {
    for name in entity.keys().chain(entity.values().flatten()).chain(values.keys()) {
        check_text("a name", name)?;
    }

    let entity = entity
        .into_iter()
        .map(|(kind, name)| EntityComponent { entity_type: kind.into(), entity_name: name.map(Into::into) });
    let changes = values.into_iter().map(|(key, value)| QuotaChange {
        key: key.into(),
        value: value.unwrap_or(0.0),
        remove: value.is_none(),
    });
    Ok(QuotaAlteration { entity: entity.collect(), changes: changes.collect() })
}

fn has_password(user: &User, name: &str) -> Result<bool, ServiceError> {
    check_text("the user name", name)?;
    let described = security::describe_credentials(&user.broker, &user.context, [name.into()])?;
    Ok(described.iter().any(|(_, credentials)| credentials.is_ok()))
}
