//! Lists what Kafka's protocol cannot describe, for `alluvium cluster export` and for the mirrors of other clusters.

use std::collections::BTreeMap;

use alluvium_service::operations::{
    amqp::{self, Destination},
    mirrors::definitions::{self, DefinitionsResponse},
    queues,
    sqs::{self, attributes},
};
use axum::Json;
use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};

use crate::{Reply, User, body, exchanges::arguments_as_json, openapi::routes};

routes! {
    get "/v1/declarations" => list_declarations,
    post "/v1/declarations/export" => export_declarations,
}

/// An AMQP object's `arguments` are null if one has a type that JSON lacks.
#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Declarations {
    /// Each has `topic`, `kind`, `dead_letter_topic` and `dead_letter_exchange`. `topic_settings` are those that differ from a
    /// new queue's, or null if the topic is not the queue's own. `amqp` and `sqs` are the bodies that declare it, if it has
    /// that protocol. `temporary` marks an exclusive or server-named AMQP queue.
    queues: Vec<Value>,
    /// The settings of each group or queue, without those that a declaration implies.
    groups: BTreeMap<String, BTreeMap<String, String>>,
    /// Bodies for `POST /v1/amqp/exchanges`.
    exchanges: Vec<Value>,
    /// Bodies for `POST /v1/amqp/bindings`.
    bindings: Vec<Value>,
}

/// List all queues, exchanges and bindings as they were declared
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/declarations", responses((status = 200, body = Declarations), (status = "default", body = crate::Failure))))]
async fn list_declarations(user: User) -> Reply<Declarations> {
    let (declared, groups) = queues::declared::list(&user).await?;
    let topology = amqp::declared::list(&user)?;
    let mut queues = Vec::new();
    for it in declared {
        let mut queue = json!({
            "topic": it.topic, "kind": it.kind, "topic_settings": it.topic_settings,
            "dead_letter_topic": it.dead_letter_topic, "dead_letter_exchange": it.dead_letter_exchange,
        });
        if let Some(it) = topology.queues.get(&it.topic) {
            queue["temporary"] = it.is_temporary.into();
            queue["amqp"] = json!({
                "vhost": it.name.vhost, "name": it.name.name, "durable": it.is_durable,
                "auto_delete": it.is_auto_delete, "arguments": arguments_as_json(&it.arguments),
            });
        }
        if it.is_sqs {
            let definition = sqs::find(&user, &it.topic).await?.definition;
            queue["sqs"] =
                json!({"attributes": attributes::declared(&definition.attributes), "tags": definition.tags});
        }
        queues.push(queue);
    }
    let exchanges = topology.exchanges.iter().map(|(name, it)| {
        json!({
            "vhost": name.vhost, "name": name.name, "type": it.kind, "durable": it.is_durable,
            "auto_delete": it.is_auto_delete, "internal": it.is_internal, "arguments": arguments_as_json(&it.arguments),
        })
    });
    let bindings = topology.bindings.iter().map(|it| {
        let (destination, kind) = match &it.destination {
            Destination::Queue(name) => (name, "queue"),
            Destination::Exchange(name) => (name, "exchange"),
        };
        json!({
            "vhost": it.source.vhost, "source": it.source.name, "destination": destination.name, "destination_type": kind,
            "routing_key": it.routing_key, "arguments": arguments_as_json(&it.arguments),
        })
    });
    Ok(Json(Declarations { queues, groups, exchanges: exchanges.collect(), bindings: bindings.collect() }))
}

/// Export the definitions of some queues for a mirror
///
/// The mirror of another cluster sends this. Both bodies are internal to Alluvium: use `GET /v1/declarations` instead.
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/declarations/export", request_body = Object,
    responses((status = 200, body = Object), (status = "default", body = crate::Failure))))]
async fn export_declarations(user: User, request: Bytes) -> Reply<DefinitionsResponse> {
    Ok(Json(definitions::export_definitions(&user, body::parse(&request)?).await?))
}
