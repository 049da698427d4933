//! Describes topics, their schemas and their consumers as an AsyncAPI 3.1 document.
//!
//! The keys are sorted, so that two documents can be compared.

use std::collections::BTreeMap;

use alluvium_protocol::ErrorCode;
use alluvium_schemas::{Format, registry::Version, wire::Part};
use alluvium_service::{
    error::ServiceError,
    operations::{
        monitoring,
        schemas::{self, Registry},
        topics::{self, TopicMetadata},
    },
};
use axum::Json;
use serde::Deserialize;
use serde_json::{
    Map, Value, json,
    value::{RawValue, to_raw_value},
};

use super::{Reply, User};
use crate::{failure::HttpError, openapi::routes, parameters::Query};

/// The version of AsyncAPI's bindings for Kafka.
const BINDING_VERSION: &str = "0.5.0";
/// The limit for all schemas in one document.
const MAX_SCHEMA_BYTES: usize = 16 << 20;

routes! {
    get "/v1/asyncapi.json" => asyncapi,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct Selection {
    /// Only the topics whose names begin with this.
    prefix: Option<String>,
}

/// Describe topics, their latest schemas and their consumer groups as AsyncAPI 3.1
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/asyncapi.json", params(Selection), responses((status = 200, body = Object), (status = "default", body = crate::Failure))))]
async fn asyncapi(
    user: User,
    Query(selection): Query<Selection>,
) -> Reply<BTreeMap<&'static str, Box<RawValue>>> {
    let metadata = topics::list(&user).await?;
    let registry = Registry::current(&user).await?;
    let prefix = selection.prefix.as_deref().unwrap_or_default();

    let mut channels = Map::new();
    let mut components = BTreeMap::new();
    let mut memory = user.budget().charge(0);
    for topic in &metadata.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        if topic.is_internal || !name.starts_with(prefix) || schemas::is_registry_topic(&user, name) {
            continue;
        }

        let versions = Part::BOTH.map(|part| registry.latest(&part.subject_of(name)));
        for version in versions.into_iter().flatten() {
            let schema = to_text(&component(&registry, version).await?);
            memory.charge(schema.get().len());
            if memory.bytes() > MAX_SCHEMA_BYTES {
                return Err(schemas_too_large().into());
            }
            components.insert(version.subject.to_string(), schema);
        }
        channels.insert(name.to_owned(), channel(name, topic, versions));
    }

    let operations = receive_operations(&user, &channels).await?;

    let mut servers = Map::new();
    for broker in metadata.brokers.iter() {
        let server = json!({"host": format!("{}:{}", broker.host, broker.port), "protocol": "kafka"});
        servers.insert(format!("node-{}", broker.node_id), server);
    }

    Ok(Json(BTreeMap::from([
        ("asyncapi", to_text(&"3.1.0")),
        ("info", to_text(&json!({"title": "Alluvium topics", "version": "1"}))),
        ("servers", to_text(&servers)),
        ("channels", to_text(&channels)),
        ("operations", to_text(&operations)),
        ("components", to_text(&BTreeMap::from([("schemas", components)]))),
    ])))
}

/// Serializes a part of the document early, because as a `Value`, a schema can take a hundred times its size.
fn to_text(value: &impl serde::Serialize) -> Box<RawValue> {
    to_raw_value(value).expect("the keys are strings")
}

fn schemas_too_large() -> ServiceError {
    let limit_mib = MAX_SCHEMA_BYTES >> 20;
    let reason = format!("the schemas have more than {limit_mib} MiB: select topics with a prefix");
    ServiceError::new(ErrorCode::MessageTooLarge, reason)
}

/// Describes an operation for each group and each of the channels (AsyncAPI's term for topics) that it consumes.
async fn receive_operations(
    user: &User,
    channels: &Map<String, Value>,
) -> Result<Map<String, Value>, HttpError> {
    let mut operations = Map::new();
    for (group, status) in monitoring::groups(user).await?.groups {
        for lag in status.lags.iter() {
            let topic = &*lag.topic;
            if !channels.contains_key(topic) {
                continue;
            }

            let binding =
                json!({"groupId": {"type": "string", "enum": [group]}, "bindingVersion": BINDING_VERSION});
            let operation = json!({
                "action": "receive",
                "channel": {"$ref": format!("#/channels/{topic}")},
                "bindings": {"kafka": binding},
                "x-group-type": status.kind,
            });
            operations.insert(format!("{group} receives {topic}"), operation);
        }
    }
    Ok(operations)
}

/// Describes a topic, with the latest schemas of its keys and values.
fn channel(name: &str, topic: &TopicMetadata, [key, value]: [Option<&Version>; 2]) -> Value {
    let replicas = topic.partitions.iter().map(|partition| partition.replicas.len()).min().unwrap_or(1);
    let binding = json!({
        "topic": name,
        "partitions": topic.partitions.len(),
        "replicas": replicas,
        "bindingVersion": BINDING_VERSION,
    });
    json!({"address": name, "messages": {"record": message(name, key, value)}, "bindings": {"kafka": binding}})
}

/// Describes a topic's records.
fn message(name: &str, key: Option<&Version>, value: Option<&Version>) -> Value {
    let reference = |version: &Version| json!({"$ref": format!("#/components/schemas/{}", version.subject)});

    let mut message = json!({"name": name});
    if key.is_some() || value.is_some() {
        message["bindings"]["kafka"] = json!({
            "schemaIdLocation": "payload",
            "schemaIdPayloadEncoding": "confluent",
            "schemaLookupStrategy": "TopicNameStrategy",
            "bindingVersion": BINDING_VERSION,
        });
    }
    if let Some(key) = key {
        message["bindings"]["kafka"]["key"] = reference(key);
    }
    if let Some(value) = value {
        message["payload"] = reference(value);
        message["contentType"] = json!(match value.entry.source.format {
            Format::Avro => "application/avro",
            Format::Json => "application/json",
            Format::Protobuf => "application/x-protobuf",
        });
    }
    message
}

/// Describes a schema, with its references inlined. If that fails, a placeholder gives the reason.
async fn component(registry: &Registry<'_>, version: &Version) -> Result<Value, ServiceError> {
    let parsed = registry.parse(&version.entry).await?;
    let pointer = format!("#/components/schemas/{}/schema", version.subject);
    let inlined = schemas::run(registry.caller(), move || parsed?.inlined(&pointer)).await?;

    let format = match (version.entry.source.format, &inlined) {
        (Format::Avro, Ok(_)) => "application/vnd.apache.avro+json;version=1.9.0",
        (Format::Protobuf, Ok(Value::String(text))) if text.starts_with("syntax = \"proto2") => {
            "application/vnd.google.protobuf;version=2"
        }
        (Format::Protobuf, Ok(_)) => "application/vnd.google.protobuf;version=3",
        _ => "application/schema+json;version=draft-07",
    };
    let schema =
        inlined.unwrap_or_else(|reason| json!({"description": format!("The schema is left out: {reason}")}));

    Ok(json!({
        "schemaFormat": format,
        "schema": schema,
        "x-schema-id": version.entry.id,
        "x-schema-version": version.number,
    }))
}
