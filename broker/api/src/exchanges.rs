//! AMQP's exchanges, queues and bindings. The requests have the fields of RabbitMQ's exported definitions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::UnknownFields;

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Exchanges {
    pub exchanges: Vec<Exchange>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Exchange {
    pub vhost: String,
    /// Empty for the default exchange.
    pub name: String,
    pub r#type: String,
    pub auto_delete: bool,
    pub internal: bool,
    /// Each value as text.
    pub arguments: BTreeMap<String, String>,
    /// The messages per second that clients publish to it, averaged over about ten seconds.
    pub rate: f64,
    pub bindings: Vec<Binding>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Binding {
    pub routing_key: String,
    pub destination: String,
    /// `queue` or `exchange`.
    pub destination_type: String,
    /// The topic and share group of a queue.
    pub topic: Option<String>,
    /// Each value as text.
    pub arguments: BTreeMap<String, String>,
    /// The published messages per second that match it, averaged over about ten seconds.
    pub rate: f64,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AmqpQueues {
    pub queues: Vec<AmqpQueue>,
    /// Whether `name` is both the name of a queue in `/v1/queues`, and the AMQP name of another one.
    pub ambiguous: bool,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AmqpQueue {
    pub name: String,
    pub vhost: String,
    /// The name of its topic, which is also its name in `/v1/queues`.
    pub topic: String,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewAmqpExchange {
    /// The default is `/`.
    pub vhost: Option<String>,
    pub name: String,
    pub r#type: String,
    /// The default is true.
    pub durable: Option<bool>,
    pub auto_delete: Option<bool>,
    pub internal: Option<bool>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub arguments: Option<Box<RawValue>>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct AmqpExchangeName {
    /// The default is `/`.
    pub vhost: Option<String>,
    pub name: String,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewAmqpQueue {
    /// The default is `/`.
    pub vhost: Option<String>,
    pub name: String,
    /// The default is true.
    pub durable: Option<bool>,
    pub auto_delete: Option<bool>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub arguments: Option<Box<RawValue>>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeclaredAmqpQueue {
    /// The queue's topic and share group, which is its name in the other routes.
    pub topic: String,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NewAmqpBinding {
    /// The default is `/`.
    pub vhost: Option<String>,
    pub source: String,
    pub destination: String,
    /// `queue`, which is the default, or `exchange`.
    pub destination_type: Option<String>,
    pub routing_key: Option<String>,
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Object>))]
    pub arguments: Option<Box<RawValue>>,
}
