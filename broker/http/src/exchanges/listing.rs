//! Lists AMQP's exchanges and bindings.

use std::collections::BTreeMap;

use alluvium_formats::amqp::table::Table;
use alluvium_service::operations::amqp::{self, Destination, ListedBinding, ListedExchange};
use axum::Json;
use serde::Serialize;

use crate::{Reply, User, openapi::routes};

routes! {
    get "/v1/exchanges" => list_exchanges,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Exchanges {
    exchanges: Vec<Exchange>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Exchange {
    vhost: String,
    /// Empty for the default exchange.
    name: String,
    r#type: String,
    auto_delete: bool,
    internal: bool,
    /// Each value as text.
    arguments: BTreeMap<String, String>,
    /// The messages per second that clients publish to it, averaged over about ten seconds.
    rate: f64,
    bindings: Vec<Binding>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Binding {
    routing_key: String,
    destination: String,
    /// `queue` or `exchange`.
    destination_type: &'static str,
    /// The topic and share group of a queue.
    topic: Option<String>,
    /// Each value as text.
    arguments: BTreeMap<String, String>,
    /// The published messages per second that match it, averaged over about ten seconds.
    rate: f64,
}

fn rounded(rate: f64) -> f64 {
    (rate * 100.0).round() / 100.0
}

fn as_text(fields: &Table) -> BTreeMap<String, String> {
    fields
        .iter()
        .map(|(name, value)| (String::from_utf8_lossy(name).into_owned(), value.to_string()))
        .collect()
}

impl From<ListedBinding> for Binding {
    fn from(ListedBinding { binding, topic, rate }: ListedBinding) -> Self {
        let (destination, destination_type) = match &binding.destination {
            Destination::Queue(it) => (it.name.clone(), "queue"),
            Destination::Exchange(it) => (it.name.clone(), "exchange"),
        };
        Self {
            routing_key: binding.routing_key.clone(),
            destination,
            destination_type,
            topic,
            rate: rounded(rate),
            arguments: as_text(&binding.arguments),
        }
    }
}

/// List AMQP's exchanges with their bindings; built-in ones only while they are in use
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/exchanges", responses((status = 200, body = Exchanges), (status = "default", body = crate::Failure))))]
async fn list_exchanges(user: User) -> Reply<Exchanges> {
    let shown = |ListedExchange { name, exchange, rate, bindings }| Exchange {
        vhost: name.vhost,
        name: name.name,
        r#type: exchange.kind.clone(),
        auto_delete: exchange.is_auto_delete,
        internal: exchange.is_internal,
        arguments: as_text(&exchange.arguments),
        rate: rounded(rate),
        bindings: bindings.into_iter().map(Binding::from).collect(),
    };
    Ok(Json(Exchanges { exchanges: amqp::list_exchanges(&user).await.into_iter().map(shown).collect() }))
}
