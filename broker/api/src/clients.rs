//! The client connections of all protocols.

use serde::{Deserialize, Serialize};

use crate::UnknownFields;

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Clients {
    pub clients: Vec<Client>,
    /// The nodes whose connections are missing, because they did not respond.
    pub silent_nodes: Vec<i32>,
    /// Whether more connections match than fit in a response.
    pub truncated: bool,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Client {
    /// Unique in the cluster.
    pub id: String,
    pub node: i32,
    /// `kafka`, `http`, `grpc`, `sqs`, `amqp` or `mqtt`.
    pub protocol: String,
    pub user: String,
    /// The client's IP address and port.
    pub address: String,
    /// Kafka's or MQTT's client ID, or AMQP's connection name. May be empty.
    pub client_id: String,
    /// As the client reports it. May be empty.
    pub software: String,
    /// Milliseconds since 1970.
    pub connected_ms: i64,
    /// Bytes per second from the client, over the last 5 to 10 seconds.
    pub bytes_in_rate: u64,
    /// Bytes per second to the client.
    pub bytes_out_rate: u64,
    /// At most 100.
    pub consumes: Vec<ClientSource>,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}

#[derive(Deserialize, Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClientSource {
    /// `queue`, `group`, `topic` or `filter`.
    pub kind: String,
    pub name: String,
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(ignore))]
    pub unknown: UnknownFields,
}
