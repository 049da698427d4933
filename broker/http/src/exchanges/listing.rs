//! Lists AMQP's exchanges and bindings.

use std::collections::BTreeMap;

use alluvium_api::{
    UnknownFields,
    exchanges::{Binding, Exchange, Exchanges},
};
use alluvium_formats::amqp::table::Table;
use alluvium_service::operations::amqp::{self, Destination, ListedBinding, ListedExchange};
use axum::Json;

use crate::{Reply, User, openapi::routes};

routes! {
    get "/v1/exchanges" => list_exchanges,
}

/// The name of a binding's destination, and its type: `queue` or `exchange`.
pub(crate) fn destination_of(binding: &amqp::Binding) -> (&str, &'static str) {
    match &binding.destination {
        Destination::Queue(queue) => (&queue.name, "queue"),
        Destination::Exchange(exchange) => (&exchange.name, "exchange"),
    }
}

/// List AMQP's exchanges with their bindings; built-in ones only while they are in use
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/exchanges", responses((status = 200, body = Exchanges), (status = "default", body = crate::Failure))))]
async fn list_exchanges(user: User) -> Reply<Exchanges> {
    let exchanges = amqp::list_exchanges(&user).await;
    Ok(Json(Exchanges { exchanges: exchanges.into_iter().map(exchange_body).collect() }))
}

fn exchange_body(ListedExchange { name, exchange, rate, bindings }: ListedExchange) -> Exchange {
    Exchange {
        vhost: name.vhost,
        name: name.name,
        r#type: exchange.kind.clone(),
        auto_delete: exchange.is_auto_delete,
        internal: exchange.is_internal,
        arguments: arguments_as_text(&exchange.arguments),
        rate: round_to_hundredths(rate),
        bindings: bindings.into_iter().map(binding_body).collect(),
        unknown: UnknownFields::new(),
    }
}

fn binding_body(ListedBinding { binding, topic, rate }: ListedBinding) -> Binding {
    let (destination, destination_type) = destination_of(&binding);
    Binding {
        routing_key: binding.routing_key.clone(),
        destination: destination.to_owned(),
        destination_type: destination_type.to_owned(),
        topic,
        arguments: arguments_as_text(&binding.arguments),
        rate: round_to_hundredths(rate),
        unknown: UnknownFields::new(),
    }
}

fn arguments_as_text(arguments: &Table) -> BTreeMap<String, String> {
    arguments
        .iter()
        .map(|(name, value)| (String::from_utf8_lossy(name).into_owned(), value.to_string()))
        .collect()
}

fn round_to_hundredths(rate: f64) -> f64 {
    (rate * 100.0).round() / 100.0
}
