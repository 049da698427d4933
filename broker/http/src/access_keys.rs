//! Endpoints for the access keys with which users sign SQS requests.

use alluvium_api::users::{AccessKey, AccessKeys, NewAccessKey};
use alluvium_service::access::keys;
use axum::{Json, http::StatusCode};

use super::{Reply, User, body::Sent, users::check_text};
use crate::{failure::HttpError, openapi::routes, parameters::Path};

routes! {
    get "/v1/access-keys" => list_access_keys,
    put "/v1/users/{name}/access-keys/{id}" => create_access_key,
    delete "/v1/users/{name}/access-keys/{id}" => delete_access_key,
}

/// List the access keys, without their secrets
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/access-keys", responses((status = 200, body = AccessKeys), (status = "default", body = crate::Failure))))]
async fn list_access_keys(user: User) -> Reply<AccessKeys> {
    let listed = keys::list(&user).await?.into_iter();
    let keys = listed.map(|key| AccessKey {
        id: key.id.to_string(),
        user: key.user.to_string(),
        created_at: key.created_ms,
    });
    Ok(Json(AccessKeys { keys: keys.collect() }))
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
