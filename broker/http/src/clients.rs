//! Lists and closes the client connections of all protocols.

use alluvium_service::operations::clients::{self, Filter};
use axum::{Json, http::StatusCode};
use serde::{Deserialize, Serialize};

use super::{Reply, User};
use crate::{
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
};

routes! {
    get "/v1/clients" => list_clients,
    delete "/v1/clients/{id}" => close_client,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct ClientParams {
    /// `kafka`, `http`, `grpc`, `sqs`, `amqp` or `mqtt`.
    protocol: Option<String>,
    /// Only the connections of this user.
    user: Option<String>,
    /// Only the consumers of this queue, group, topic or MQTT topic filter.
    consumes: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Clients {
    clients: Vec<Client>,
    /// The nodes whose connections are missing, because they did not respond.
    silent_nodes: Vec<i32>,
    /// Whether more connections match than fit in a response.
    truncated: bool,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub(crate) struct Client {
    /// Unique in the cluster.
    id: String,
    node: i32,
    /// `kafka`, `http`, `grpc`, `sqs`, `amqp` or `mqtt`.
    protocol: String,
    user: String,
    /// The client's IP address and port.
    address: String,
    /// Kafka's or MQTT's client ID, or AMQP's connection name. May be empty.
    client_id: String,
    /// As the client reports it. May be empty.
    software: String,
    /// Milliseconds since 1970.
    connected_ms: i64,
    /// Bytes per second from the client, over the last 5 to 10 seconds.
    bytes_in_rate: u64,
    /// Bytes per second to the client.
    bytes_out_rate: u64,
    /// At most 100.
    consumes: Vec<ClientSource>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct ClientSource {
    /// `queue`, `group`, `topic` or `filter`.
    kind: String,
    name: String,
}

impl From<clients::Client> for Client {
    fn from(client: clients::Client) -> Self {
        let consumes = client.consumes.into_iter().map(|it| ClientSource { kind: it.kind, name: it.name });
        Self {
            id: client.id,
            node: client.node,
            protocol: client.protocol,
            user: client.user,
            address: client.address,
            client_id: client.client_id,
            software: client.software,
            connected_ms: client.connected_ms,
            bytes_in_rate: client.bytes_in_rate,
            bytes_out_rate: client.bytes_out_rate,
            consumes: consumes.collect(),
        }
    }
}

/// List the client connections of all protocols on all nodes
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/clients", params(ClientParams), responses((status = 200, body = Clients), (status = "default", body = crate::Failure))))]
async fn list_clients(user: User, Query(query): Query<ClientParams>) -> Reply<Clients> {
    // A form sends its empty fields too.
    let given = |value: Option<String>| value.filter(|it| !it.is_empty());
    let filter =
        Filter { protocol: given(query.protocol), user: given(query.user), consumes: given(query.consumes) };
    let listing = clients::list(&user, filter).await?;
    Ok(Json(Clients {
        clients: listing.clients.into_iter().map(Client::from).collect(),
        silent_nodes: listing.silent_nodes,
        truncated: listing.is_truncated,
    }))
}

/// Close a client connection
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/clients/{id}", responses((status = 204), (status = "default", body = crate::Failure))))]
async fn close_client(user: User, Path(id): Path<String>) -> Result<StatusCode, HttpError> {
    clients::close(&user, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}
