//! Requests that this broker has other ones answer.

use std::{net::SocketAddr, time::Duration};

use alluvium_protocol::{Request, Str, decode_response, encode_request};
use alluvium_security::{Principal, StoredUser};
use replication::ReplicationError;

use crate::broker::{Broker, Context};

/// The client id of a broker's own requests.
const BROKER: &str = "broker";
/// Begins the client id of a client's request: `for ADDRESS USER-ID USER`. Earlier programs take it as any other client id.
const FOR: &str = "for ";

/// The context of a request that another broker sent with this client id; none if the id is malformed.
pub fn context_of(client_id: &str) -> Option<Context> {
    let context = Context { is_passed_on: true, ..Context::new(SocketAddr::from(([127, 0, 0, 1], 0)), 0) };
    let Some(client) = client_id.strip_prefix(FOR) else {
        return Some(Context { is_of_a_broker: true, ..context });
    };
    let [peer, id, name] = client.splitn(3, ' ').collect::<Vec<_>>()[..] else { return None };
    let stored_user = id.parse().ok().map(|id| StoredUser { name: name.into(), id });
    Some(Context { peer: peer.parse().ok()?, principal: Principal::user(name), stored_user, ..context })
}

/// [`ask_decider`] on behalf of a client.
pub async fn pass_on<R: Request>(
    broker: &Broker,
    context: &Context,
    request: &R,
    patience: Duration,
) -> Result<R::Response, ReplicationError> {
    let frame = encode_request(request, context.version, 0, &client_id_for(context)?).slice(4..);
    decode::<R>(broker.node.pass_on(frame, patience).await?, context.version)
}

/// The client id from which [`context_of`] learns who asks.
pub fn client_id_for(context: &Context) -> Result<Str, ReplicationError> {
    if context.is_of_a_broker {
        return Ok(Str::from_static(BROKER));
    }
    let id = context.stored_user.as_ref().map(|user| user.id.to_string()).unwrap_or_default();
    let client_id = Str::from(format!("{FOR}{} {id} {}", context.peer, context.principal.name()));
    // No header has room for a longer one.
    i16::try_from(client_id.len()).map_err(|_| ReplicationError::NotLeader)?;
    Ok(client_id)
}

/// Asks the broker that decides about the cluster's metadata, and waits until this one knows of the change.
///
/// # Errors
/// None is found in time, or its answer cannot be read.
pub async fn ask_decider<R: Request>(
    broker: &Broker,
    request: &R,
    version: i16,
    patience: Duration,
) -> Result<R::Response, ReplicationError> {
    let frame = encode_request(request, version, 0, &Str::from_static(BROKER)).slice(4..);
    decode::<R>(broker.node.pass_on(frame, patience).await?, version)
}

/// Asks one other broker.
///
/// # Errors
/// It does not answer in time, or its answer cannot be read.
pub async fn ask_node<R: Request>(
    broker: &Broker,
    node: i32,
    request: &R,
    version: i16,
    patience: Duration,
) -> Result<R::Response, ReplicationError> {
    let frame = encode_request(request, version, 0, &Str::from_static(BROKER)).slice(4..);
    decode::<R>(broker.node.ask_node(node, frame, patience).await?, version)
}

pub fn decode<R: Request>(answer: bytes::Bytes, version: i16) -> Result<R::Response, ReplicationError> {
    let body = answer.get(4..).map(|body| answer.slice_ref(body)).ok_or(ReplicationError::NotLeader)?;
    let decoded = decode_response::<R>(body, version).map_err(|_| ReplicationError::NotLeader)?;
    Ok(decoded.1)
}
