//! All queues, exchanges and bindings as they were declared.
//!
//! The fields of the nested types are in alphabetical order, which is their order in the response.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{UnknownFields, queue_descriptions::QueueKind};

/// An AMQP object's `arguments` are null if one has a type that JSON lacks.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Declarations {
    /// Each has `topic`, `kind`, `dead_letter_topic` and `dead_letter_exchange`. `topic_settings` are those that differ from a
    /// new queue's, or null if the topic is not the queue's own. `amqp` and `sqs` are the bodies that declare it, if it has
    /// that protocol. `temporary` marks an exclusive or server-named AMQP queue.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Value>))]
    pub queues: Vec<DeclaredQueue>,
    /// The settings of each group or queue, without those that a declaration implies.
    pub groups: BTreeMap<String, BTreeMap<String, String>>,
    /// Bodies for `POST /v1/amqp/exchanges`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Value>))]
    pub exchanges: Vec<ExchangeDeclaration>,
    /// Bodies for `POST /v1/amqp/bindings`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Value>))]
    pub bindings: Vec<BindingDeclaration>,
}

#[derive(Serialize, Deserialize)]
pub struct DeclaredQueue {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub amqp: Option<AmqpDeclaration>,
    /// Empty if there is none.
    pub dead_letter_exchange: String,
    /// Empty if there is none.
    pub dead_letter_topic: String,
    pub kind: QueueKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sqs: Option<SqsDeclaration>,
    /// Whether the AMQP queue is exclusive or server-named. Present together with `amqp`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub temporary: Option<bool>,
    pub topic: String,
    /// Those that differ from a new queue's. `None` if the topic is not the queue's own.
    pub topic_settings: Option<BTreeMap<String, String>>,
}

/// Serializes as a body for `POST /v1/amqp/queues`.
#[derive(Serialize, Deserialize)]
pub struct AmqpDeclaration {
    /// `None` if an argument has a type that JSON lacks.
    pub arguments: Option<Value>,
    pub auto_delete: bool,
    pub durable: bool,
    pub name: String,
    pub vhost: String,
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// Serializes as a body for `PUT /v1/sqs/queues/{name}`.
#[derive(Serialize, Deserialize)]
pub struct SqsDeclaration {
    pub attributes: BTreeMap<String, String>,
    pub tags: BTreeMap<String, String>,
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// Serializes as a body for `POST /v1/amqp/exchanges`.
#[derive(Serialize, Deserialize)]
pub struct ExchangeDeclaration {
    /// `None` if an argument has a type that JSON lacks.
    pub arguments: Option<Value>,
    pub auto_delete: bool,
    pub durable: bool,
    pub internal: bool,
    pub name: String,
    pub r#type: String,
    pub vhost: String,
    #[serde(flatten)]
    pub unknown: UnknownFields,
}

/// Serializes as a body for `POST /v1/amqp/bindings`.
#[derive(Serialize, Deserialize)]
pub struct BindingDeclaration {
    /// `None` if an argument has a type that JSON lacks.
    pub arguments: Option<Value>,
    pub destination: String,
    /// `queue` or `exchange`.
    pub destination_type: String,
    pub routing_key: String,
    pub source: String,
    pub vhost: String,
    #[serde(flatten)]
    pub unknown: UnknownFields,
}
