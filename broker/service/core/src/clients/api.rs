//! Lists and closes client connections. `Client`, `Source` and `Filter` travel between nodes, so their fields may not change.

pub use alluvium_config::reports::PROTOCOLS;
use alluvium_protocol::ErrorCode;
use replication::{NodeId, metadata::access::acl::Operation};
use serde::{Deserialize, Serialize};

use super::calls::{CloseClient, ListClients, format_id, nodes, parse_id};
pub use crate::context::{
    connection::{Connection, Consuming},
    sources::SourceKind,
};
use crate::{
    access::{AccessCheck, CLUSTER, audit},
    caller::Caller,
    error::ServiceError,
    rpc::{Call, routing::RouteTarget},
};

/// For the protocols that can tell a client why.
pub const CLOSE_REASON: &str = "an operator has closed the connection";

#[derive(Serialize, Deserialize)]
pub struct Client {
    /// Unique in the cluster.
    pub id: String,
    pub node: NodeId,
    pub protocol: String,
    /// Without the prefix `User:`.
    pub user: String,
    pub address: String,
    pub client_id: String,
    pub software: String,
    pub connected_ms: i64,
    /// Per second, from the client.
    pub bytes_in_rate: u64,
    pub bytes_out_rate: u64,
    pub consumes: Vec<Source>,
}

#[derive(Serialize, Deserialize)]
pub struct Source {
    /// The name of a [`SourceKind`].
    pub kind: String,
    pub name: String,
}

/// Each field that is set must match exactly.
#[derive(Clone, Serialize, Deserialize)]
pub struct Filter {
    pub protocol: Option<String>,
    pub user: Option<String>,
    /// The name of a source of any kind.
    pub consumes: Option<String>,
}

pub struct Listing {
    /// By node, and then the oldest first.
    pub clients: Vec<Client>,
    /// The nodes that are down or slow.
    pub silent_nodes: Vec<NodeId>,
    pub is_truncated: bool,
}

/// Requires DESCRIBE on the cluster.
pub async fn list(caller: &Caller, filter: Filter) -> Result<Listing, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).require(Operation::Describe, CLUSTER)?;

    if let Some(name) = filter.protocol.as_deref()
        && !PROTOCOLS.contains(&name)
    {
        let known = PROTOCOLS.join(", ");
        return Err(ServiceError::invalid(format!("the protocol '{name:.100}' is not one of {known}")));
    }

    Ok(ListClients { filter, only_queues: false }.send_to_all(&caller.broker).await)
}

/// Tells a connection to close, and does not wait for that. Requires ALTER on the cluster.
pub async fn close(caller: &Caller, id: &str) -> Result<(), ServiceError> {
    let Caller { broker, context } = caller;
    AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;

    let unknown =
        || ServiceError::new(ErrorCode::ResourceNotFound, format!("there is no connection '{id:.100}'"));
    let (node, number) = parse_id(id).ok_or_else(unknown)?;
    if !nodes(broker).contains(&node) {
        return Err(unknown());
    }

    audit::change_requested(context, "close a connection", format_id(node, number));
    let closed = CloseClient { number }.send_as(broker, RouteTarget::Node(node), &context.principal).await;
    match closed {
        Ok(true) => Ok(()),
        Ok(false) => Err(unknown()),
        Err(_) => Err(ServiceError::new(ErrorCode::RequestTimedOut, format!("node {node} did not respond"))),
    }
}
