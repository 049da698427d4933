//! Endpoints for the settings of topics, groups and brokers.

use std::collections::BTreeMap;

use alluvium_formats::setting_units::plain_value;
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::configs::{self, BROKER, ConfigEntry, ConfigValues, GROUP, ResourceKind, Source, TOPIC},
};
use axum::{Json, http::StatusCode};
use replication::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{Reply, User, body::Sent, failure::HttpError, openapi::routes, parameters::Path};

routes! {
    get "/v1/topics/{topic}/settings" => topic_settings,
    patch "/v1/topics/{topic}/settings" => change_topic_settings,
    get "/v1/groups/{group}/settings" => group_settings,
    patch "/v1/groups/{group}/settings" => change_group_settings,
    get "/v1/brokers/{id}/settings" => broker_settings,
    patch "/v1/brokers/{id}/settings" => change_broker_settings,
    get "/v1/cluster/settings" => cluster_settings,
    patch "/v1/cluster/settings" => change_cluster_settings,
}

/// The name of the broker resource whose settings apply to all brokers.
const ALL_BROKERS: &str = "";

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Settings {
    pub(super) settings: Vec<Setting>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ClusterSettings {
    settings: Vec<Setting>,
    /// By setting, the brokers that keep a value of their own.
    overrides: BTreeMap<String, Vec<i32>>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(super) struct Setting {
    pub(super) name: String,
    pub(super) value: String,
    /// True if the value is set on this resource, false if it is a default.
    set: bool,
    meaning: String,
    /// Where the value comes from: `topic`, `group`, `broker` (set at run time for one broker), `cluster` (for all
    /// brokers), `static` (the broker's configuration) or `default`.
    source: &'static str,
    /// Whether a change needs a restart.
    read_only: bool,
    /// Whether the value is a secret, and is therefore given as empty.
    sensitive: bool,
    /// False if the setting is only accepted for compatibility with Kafka.
    has_effect: bool,
}

impl Setting {
    fn of(kind: ResourceKind, entry: &ConfigEntry) -> Self {
        let is_set = match entry.source {
            Source::Topic | Source::Group => true,
            Source::Broker | Source::AllBrokers => kind == BROKER,
            Source::BrokerLogger | Source::StaticBroker | Source::Default => false,
        };
        let source = match entry.source {
            Source::Topic => "topic",
            Source::Group => "group",
            Source::Broker | Source::BrokerLogger => "broker",
            Source::AllBrokers => "cluster",
            Source::StaticBroker => "static",
            Source::Default => "default",
        };

        Self {
            name: entry.name.to_string(),
            value: entry.value.as_deref().unwrap_or_default().to_owned(),
            set: is_set,
            meaning: entry.documentation.as_deref().unwrap_or_default().to_owned(),
            source,
            read_only: entry.read_only,
            sensitive: entry.is_sensitive(),
            has_effect: entry.has_effect(kind),
        }
    }
}

/// New values by setting name. Durations and sizes may have units. A null value resets the setting to its default.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(value_type = BTreeMap<String, serde_json::Value>))]
struct Changes(Values);

/// Values are kept as raw JSON so that arrays and objects can be rejected unparsed; parsing them would use many times
/// their size in memory.
pub(super) type Values = BTreeMap<String, Box<RawValue>>;

/// Show a topic's settings
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/topics/{topic}/settings",
    responses((status = 200, body = Settings), (status = "default", body = crate::Failure))))]
async fn topic_settings(user: User, Path(topic): Path<String>) -> Reply<Settings> {
    show(&user, TOPIC, &topic).await
}

/// Change a topic's settings atomically
#[cfg_attr(feature = "openapi", utoipa::path(patch, path = "/v1/topics/{topic}/settings", request_body = Changes,
    responses((status = 200, body = Settings), (status = "default", body = crate::Failure))))]
async fn change_topic_settings(
    user: User,
    Path(topic): Path<String>,
    Sent(changes): Sent<Changes>,
) -> Reply<Settings> {
    change(&user, TOPIC, &topic, changes).await
}

/// Show a group's settings
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/groups/{group}/settings",
    responses((status = 200, body = Settings), (status = "default", body = crate::Failure))))]
async fn group_settings(user: User, Path(group): Path<String>) -> Reply<Settings> {
    show(&user, GROUP, &group).await
}

/// Change a group's settings atomically
#[cfg_attr(feature = "openapi", utoipa::path(patch, path = "/v1/groups/{group}/settings", request_body = Changes,
    responses((status = 200, body = Settings), (status = "default", body = crate::Failure))))]
async fn change_group_settings(
    user: User,
    Path(group): Path<String>,
    Sent(changes): Sent<Changes>,
) -> Reply<Settings> {
    change(&user, GROUP, &group, changes).await
}

/// Show a broker's settings
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/brokers/{id}/settings",
    responses((status = 200, body = Settings), (status = "default", body = crate::Failure))))]
async fn broker_settings(user: User, Path(id): Path<i32>) -> Reply<Settings> {
    Ok(settings_response(BROKER, &configs::describe_broker(&user, NodeId(id)).await?))
}

/// Change a broker's own settings atomically, even while it is down
#[cfg_attr(feature = "openapi", utoipa::path(patch, path = "/v1/brokers/{id}/settings", request_body = Changes,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn change_broker_settings(
    user: User,
    Path(id): Path<i32>,
    Sent(Changes(changes)): Sent<Changes>,
) -> Result<StatusCode, HttpError> {
    configs::alter(&user, BROKER, &id.to_string(), values_of(changes)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Show the settings that were set at run time for all brokers
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/cluster/settings",
    responses((status = 200, body = ClusterSettings), (status = "default", body = crate::Failure))))]
async fn cluster_settings(user: User) -> Reply<ClusterSettings> {
    let Json(Settings { settings }) = show(&user, BROKER, ALL_BROKERS).await?;

    let mut overrides = BTreeMap::new();
    for (name, nodes) in configs::broker_overrides(&user)? {
        overrides.insert(name, nodes.iter().map(|node| node.0).collect());
    }
    Ok(Json(ClusterSettings { settings, overrides }))
}

/// Change settings of all brokers atomically
#[cfg_attr(feature = "openapi", utoipa::path(patch, path = "/v1/cluster/settings", request_body = Changes,
    responses((status = 200, body = ClusterSettings), (status = "default", body = crate::Failure))))]
async fn change_cluster_settings(
    user: User,
    Sent(Changes(changes)): Sent<Changes>,
) -> Reply<ClusterSettings> {
    configs::alter(&user, BROKER, ALL_BROKERS, values_of(changes)?).await?;
    cluster_settings(user).await
}

/// Turns JSON values into the text of settings. Null stands for the default, and units are converted.
pub(super) fn values_of(values: Values) -> Result<ConfigValues, ServiceError> {
    let mut settings = ConfigValues::new();
    for (name, json) in values {
        let json = json.get();
        if json.starts_with(['[', '{']) {
            return Err(ServiceError::invalid(format!(
                "the value of '{name:.200}' is not a string, number or boolean; a list is written \"a,b\""
            )));
        }

        let value = if json == "null" {
            None
        } else {
            // A number or a boolean is taken as it is written.
            let text: String = serde_json::from_str(json).unwrap_or_else(|_| json.to_owned());
            Some(plain_setting(&name, &text)?.into())
        };
        settings.push((name.into(), value));
    }
    Ok(settings)
}

/// Converts a value such as `7d` to the number that the setting takes.
pub(super) fn plain_setting(name: &str, value: &str) -> Result<String, ServiceError> {
    plain_value(name, value).map_err(|reason| ServiceError::new(ErrorCode::InvalidConfig, reason))
}

pub(super) async fn show(user: &User, kind: ResourceKind, name: &str) -> Reply<Settings> {
    let entries = configs::describe(user, kind, name).await?;
    Ok(settings_response(kind, &entries))
}

async fn change(user: &User, kind: ResourceKind, name: &str, Changes(changes): Changes) -> Reply<Settings> {
    configs::alter(user, kind, name, values_of(changes)?).await?;
    show(user, kind, name).await
}

fn settings_response(kind: ResourceKind, entries: &[ConfigEntry]) -> Json<Settings> {
    Json(Settings { settings: entries.iter().map(|entry| Setting::of(kind, entry)).collect() })
}
