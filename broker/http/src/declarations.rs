//! Lists how queues, AMQP exchanges and bindings were declared, which Kafka's protocol cannot describe.
//!
//! `alluvium cluster export` reads the list. The mirror of another cluster instead exports the *definitions* of its
//! queues: their settings, schedules, and AMQP and SQS declarations.

use alluvium_api::{
    UnknownFields,
    declarations::{
        AmqpDeclaration, BindingDeclaration, Declarations, DeclaredQueue, ExchangeDeclaration, SqsDeclaration,
    },
};
use alluvium_service::{
    error::ServiceError,
    operations::{
        amqp::{self, Binding, Exchange, Name},
        mirrors::definitions::{self, DefinitionsResponse},
        queues,
        sqs::{self, attributes},
    },
};
use axum::Json;
use bytes::Bytes;

use crate::{
    Reply, User, body,
    exchanges::{arguments_as_json, destination_of},
    openapi::routes,
};

routes! {
    get "/v1/declarations" => list_declarations,
    post "/v1/declarations/export" => export_declarations,
}

/// List all queues, exchanges and bindings as they were declared
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/declarations", responses((status = 200, body = Declarations), (status = "default", body = crate::Failure))))]
async fn list_declarations(user: User) -> Reply<Declarations> {
    let (declared, groups) = queues::declared::list(&user).await?;
    let topology = amqp::declared::list(&user)?;

    let mut queues = Vec::new();
    for queue in declared {
        let amqp = topology.queues.get(&queue.topic);
        let sqs = if queue.is_sqs { Some(sqs_declaration(&user, &queue.topic).await?) } else { None };
        queues.push(DeclaredQueue {
            amqp: amqp.map(amqp_declaration),
            dead_letter_exchange: queue.dead_letter_exchange,
            dead_letter_topic: queue.dead_letter_topic,
            kind: queue.kind.into(),
            sqs,
            temporary: amqp.map(|amqp| amqp.is_temporary),
            topic: queue.topic,
            topic_settings: queue.topic_settings,
        });
    }

    let exchanges = topology.exchanges.iter().map(|(name, exchange)| exchange_declaration(name, exchange));
    let bindings = topology.bindings.iter().map(|binding| binding_declaration(binding));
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

fn amqp_declaration(queue: &amqp::declared::DeclaredQueue) -> AmqpDeclaration {
    AmqpDeclaration {
        arguments: arguments_as_json(&queue.arguments),
        auto_delete: queue.is_auto_delete,
        durable: queue.is_durable,
        name: queue.name.name.clone(),
        vhost: queue.name.vhost.clone(),
        unknown: UnknownFields::new(),
    }
}

async fn sqs_declaration(user: &User, topic: &str) -> Result<SqsDeclaration, ServiceError> {
    let definition = sqs::find(user, topic).await?.definition;
    Ok(SqsDeclaration {
        attributes: attributes::declared(&definition.attributes),
        tags: definition.tags,
        unknown: UnknownFields::new(),
    })
}

fn exchange_declaration(name: &Name, exchange: &Exchange) -> ExchangeDeclaration {
    ExchangeDeclaration {
        arguments: arguments_as_json(&exchange.arguments),
        auto_delete: exchange.is_auto_delete,
        durable: exchange.is_durable,
        internal: exchange.is_internal,
        name: name.name.clone(),
        r#type: exchange.kind.clone(),
        vhost: name.vhost.clone(),
        unknown: UnknownFields::new(),
    }
}

fn binding_declaration(binding: &Binding) -> BindingDeclaration {
    let (destination, destination_type) = destination_of(binding);
    BindingDeclaration {
        arguments: arguments_as_json(&binding.arguments),
        destination: destination.to_owned(),
        destination_type: destination_type.to_owned(),
        routing_key: binding.routing_key.clone(),
        source: binding.source.name.clone(),
        vhost: binding.source.vhost.clone(),
        unknown: UnknownFields::new(),
    }
}
