//! Endpoints for topic and group settings.

use std::collections::BTreeMap;

use alluvium_service::{
    error::ServiceError,
    operations::configs::{self, ConfigValues, GROUP, ResourceKind, Source, TOPIC},
};
use axum::Json;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::{Reply, User, body::Sent};
use crate::{openapi::routes, parameters::Path};

routes! {
    get "/v1/topics/{topic}/settings" => topic_settings,
    patch "/v1/topics/{topic}/settings" => change_topic_settings,
    get "/v1/groups/{group}/settings" => group_settings,
    patch "/v1/groups/{group}/settings" => change_group_settings,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct Settings {
    pub(super) settings: Vec<Setting>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(super) struct Setting {
    pub(super) name: String,
    pub(super) value: String,
    /// True if the value is set on this resource, false if it is a default.
    set: bool,
    meaning: String,
}

/// New values by setting name. A null value resets the setting to its default.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(value_type = BTreeMap<String, serde_json::Value>))]
struct Changes(Values);

/// Values are kept as raw JSON so that arrays and objects can be rejected unparsed; parsing them would use many times
/// their size in memory.
pub(super) type Values = BTreeMap<String, Box<RawValue>>;

pub(super) fn values_of(values: Values) -> Result<ConfigValues, ServiceError> {
    let pair = |(name, json): (String, Box<RawValue>)| {
        let value = match json.get() {
            "null" => None,
            text if text.starts_with(['[', '{']) => {
                return Err(ServiceError::invalid(format!(
                    "the value of '{name:.200}' is not a string, number or boolean; a list is written \"a,b\""
                )));
            }
            text => Some(serde_json::from_str(text).unwrap_or_else(|_| text.to_owned()).into()),
        };
        Ok((name.into(), value))
    };
    values.into_iter().map(pair).collect()
}

pub(super) async fn show(user: &User, kind: ResourceKind, name: &str) -> Reply<Settings> {
    let settings = configs::describe(user, kind, name).await?.into_iter().map(|it| Setting {
        name: it.name.to_string(),
        value: it.value.unwrap_or_default().to_string(),
        set: matches!(it.source, Source::Topic | Source::Group),
        meaning: it.documentation.unwrap_or_default().to_string(),
    });
    Ok(Json(Settings { settings: settings.collect() }))
}

async fn change(user: &User, kind: ResourceKind, name: &str, Changes(changes): Changes) -> Reply<Settings> {
    configs::alter(user, kind, name, values_of(changes)?).await?;
    show(user, kind, name).await
}

/// Show a topic's settings
#[cfg_attr(test, utoipa::path(get, path = "/v1/topics/{topic}/settings",
    responses((status = 200, body = Settings), (status = "default", body = crate::Failure))))]
async fn topic_settings(user: User, Path(topic): Path<String>) -> Reply<Settings> {
    show(&user, TOPIC, &topic).await
}

/// Change a topic's settings atomically
#[cfg_attr(test, utoipa::path(patch, path = "/v1/topics/{topic}/settings", request_body = Changes,
    responses((status = 200, body = Settings), (status = "default", body = crate::Failure))))]
async fn change_topic_settings(
    user: User,
    Path(topic): Path<String>,
    Sent(changes): Sent<Changes>,
) -> Reply<Settings> {
    change(&user, TOPIC, &topic, changes).await
}

/// Show a group's settings
#[cfg_attr(test, utoipa::path(get, path = "/v1/groups/{group}/settings",
    responses((status = 200, body = Settings), (status = "default", body = crate::Failure))))]
async fn group_settings(user: User, Path(group): Path<String>) -> Reply<Settings> {
    show(&user, GROUP, &group).await
}

/// Change a group's settings atomically
#[cfg_attr(test, utoipa::path(patch, path = "/v1/groups/{group}/settings", request_body = Changes,
    responses((status = 200, body = Settings), (status = "default", body = crate::Failure))))]
async fn change_group_settings(
    user: User,
    Path(group): Path<String>,
    Sent(changes): Sent<Changes>,
) -> Reply<Settings> {
    change(&user, GROUP, &group, changes).await
}
