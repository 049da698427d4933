//! Endpoints for the access keys with which users sign SQS requests.

use alluvium_service::access::keys;
use axum::{Json, http::StatusCode};
use serde::{Deserialize, Serialize};

use super::{Reply, User, body::Sent, users::check_text};
use crate::{failure::HttpError, openapi::routes, parameters::Path};

routes! {
    get "/v1/access-keys" => list_access_keys,
    put "/v1/users/{name}/access-keys/{id}" => create_access_key,
    delete "/v1/users/{name}/access-keys/{id}" => delete_access_key,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct AccessKeys {
    keys: Vec<AccessKey>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct AccessKey {
    id: String,
    user: String,
    /// Milliseconds since 1970.
    created_at: i64,
}

/// List the access keys, without their secrets
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/access-keys", responses((status = 200, body = AccessKeys), (status = "default", body = crate::Failure))))]
async fn list_access_keys(user: User) -> Reply<AccessKeys> {
    let listed = keys::list(&user).await?.into_iter();
    let keys = listed.map(|it| AccessKey {
        id: it.id.to_string(),
        user: it.user.to_string(),
        created_at: it.created_ms,
    });
    Ok(Json(AccessKeys { keys: keys.collect() }))
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewAccessKey {
    /// 16 to 256 bytes, which should be random.
    secret: String,
}

/// Store an access key for a user
#[cfg_attr(feature = "openapi", utoipa::path(put, path = "/v1/users/{name}/access-keys/{id}", request_body = NewAccessKey, responses((status = 204), (status = "default", body = crate::Failure))))]
async fn create_access_key(
    user: User,
    Path((name, id)): Path<(String, String)>,
    Sent(new): Sent<NewAccessKey>,
) -> Result<StatusCode, HttpError> {
    check_text("the user name", &name)?;
    keys::set(&user, name, id, Some(new.secret)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Delete an access key, if the user has it
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/users/{name}/access-keys/{id}", responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_access_key(
    user: User,
    Path((name, id)): Path<(String, String)>,
) -> Result<StatusCode, HttpError> {
    check_text("the user name", &name)?;
    keys::set(&user, name, id, None).await?;
    Ok(StatusCode::NO_CONTENT)
}
