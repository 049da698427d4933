//! Lists and closes the client connections of all protocols.

use alluvium_api::{
    UnknownFields,
    clients::{Client, ClientSource, Clients},
};
use alluvium_service::operations::clients::{self, Filter};
use axum::{Json, http::StatusCode};
use serde::Deserialize;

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

/// List the client connections of all protocols on all nodes
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/clients", params(ClientParams), responses((status = 200, body = Clients), (status = "default", body = crate::Failure))))]
async fn list_clients(user: User, Query(query): Query<ClientParams>) -> Reply<Clients> {
    // A form sends its empty fields too.
    let given = |value: Option<String>| value.filter(|text| !text.is_empty());
    let filter =
        Filter { protocol: given(query.protocol), user: given(query.user), consumes: given(query.consumes) };

    let listing = clients::list(&user, filter).await?;
    Ok(Json(Clients {
        clients: listing.clients.into_iter().map(describe_client).collect(),
        silent_nodes: listing.silent_nodes.into_iter().map(|node| node.0).collect(),
        truncated: listing.is_truncated,
    }))
}

/// Close a client connection
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/clients/{id}", responses((status = 204), (status = "default", body = crate::Failure))))]
async fn close_client(user: User, Path(id): Path<String>) -> Result<StatusCode, HttpError> {
    clients::close(&user, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) fn describe_client(client: clients::Client) -> Client {
    let consumes = client.consumes.into_iter().map(|source| ClientSource {
        kind: source.kind,
        name: source.name,
        unknown: UnknownFields::new(),
    });

    Client {
        id: client.id,
        node: client.node.0,
        protocol: client.protocol,
        user: client.user,
        address: client.address,
        client_id: client.client_id,
        software: client.software,
        connected_ms: client.connected_ms,
        bytes_in_rate: client.bytes_in_rate,
        bytes_out_rate: client.bytes_out_rate,
        consumes: consumes.collect(),
        unknown: UnknownFields::new(),
    }
}
