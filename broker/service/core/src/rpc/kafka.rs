//! Forwards the operations of the Kafka protocol as Kafka requests. Each carries the client's identity, and the receiving
//! node checks the ACLs again. The `remote` module of an operation converts its arguments and results.

use std::{net::SocketAddr, time::Duration};

use alluvium_protocol::{Request, Str, apis::APIS, decode_response, encode_request};
use alluvium_security::Principal;
use bytes::Bytes;
use replication::{NodeId, ReplicationError};

use super::routing::REQUEST_TIMEOUT;
use crate::{
    broker::Broker,
    context::{Context, account::Account},
};

/// The client id of a broker's own requests.
const BROKER: &str = "broker";
/// The client ID prefix of a request forwarded on behalf of a client: `for ADDRESS ACCOUNT USER`.
const FORWARDED_PREFIX: &str = "for ";
/// The length that precedes a Kafka request or response.
const SIZE_PREFIX_BYTES: usize = 4;

/// Rebuilds a forwarded request's context from its client ID. Returns `None` for any ID that `client_id_for` does not
/// produce, in this version or an earlier one, so that a request whose identity was left out is rejected.
pub fn context_of(client_id: &str) -> Option<Context> {
    let context = Context { is_forwarded: true, ..Context::new(SocketAddr::from(([127, 0, 0, 1], 0)), 0) };
    if client_id == BROKER {
        return Some(Context { is_broker_request: true, ..context });
    }

    let client = client_id.strip_prefix(FORWARDED_PREFIX)?;
    let [peer, account, name] = client.splitn(3, ' ').collect::<Vec<_>>()[..] else { return None };
    let account = Account::parse(account);
    Some(Context {
        peer: peer.parse().ok()?,
        principal: Principal::user(name),
        groups: account.groups().clone(),
        stored_user: account.stored_user(name),
        ..context
    })
}

/// Forwards a client's request to the controller, under the client's identity.
pub(crate) async fn forward_to_controller<R: Request>(
    broker: &Broker,
    context: &Context,
    request: &R,
    timeout: Duration,
) -> Result<R::Response, ReplicationError> {
    let frame = encode(request, context.version, &client_id_for(context)?);
    decode::<R>(broker.node.forward_to_controller(frame, timeout).await?, context.version)
}

/// Encodes the caller's identity as a client ID, which `context_of` decodes on the receiving broker.
pub fn client_id_for(context: &Context) -> Result<Str, ReplicationError> {
    if context.is_broker_request {
        return Ok(Str::from_static(BROKER));
    }

    let account = Account::of(context);
    let client_id =
        Str::from(format!("{FORWARDED_PREFIX}{} {account} {}", context.peer, context.principal.name()));

    // The request header stores the client ID's length as an i16.
    i16::try_from(client_id.len()).map_err(|_| ReplicationError::NotLeader)?;
    Ok(client_id)
}

/// Sends a request to the controller, and waits until the local metadata reflects the change.
///
/// # Errors
/// No controller is found in time, or its response cannot be decoded.
pub async fn send_to_controller<R: Request>(
    broker: &Broker,
    request: &R,
    version: i16,
    timeout: Duration,
) -> Result<R::Response, ReplicationError> {
    let frame = encode(request, version, &Str::from_static(BROKER));
    decode::<R>(broker.node.forward_to_controller(frame, timeout).await?, version)
}

/// Sends a request to another broker.
///
/// # Errors
/// The request times out, or the response cannot be decoded.
pub(crate) async fn forward_to_node<R: Request>(
    broker: &Broker,
    node: NodeId,
    request: &R,
    version: i16,
    timeout: Duration,
) -> Result<R::Response, ReplicationError> {
    let frame = encode(request, version, &Str::from_static(BROKER));
    decode::<R>(broker.node.forward_to_node(node, frame, timeout).await?, version)
}

/// Forwards a client's request to another broker, under the client's identity.
pub(crate) async fn forward_as<R: Request>(
    broker: &Broker,
    context: &Context,
    node: NodeId,
    request: &R,
    version: i16,
) -> Result<R::Response, ReplicationError> {
    let frame = encode(request, version, &client_id_for(context)?);
    decode::<R>(broker.node.forward_to_node(node, frame, REQUEST_TIMEOUT).await?, version)
}

/// Encodes a request without its size prefix.
fn encode<R: Request>(request: &R, version: i16, client_id: &Str) -> Bytes {
    let correlation_id = 0;
    encode_request(request, version, correlation_id, client_id).slice(SIZE_PREFIX_BYTES..)
}

/// Decodes a response that still has its size prefix.
fn decode<R: Request>(frame: Bytes, version: i16) -> Result<R::Response, ReplicationError> {
    let body = frame.get(SIZE_PREFIX_BYTES..).ok_or(ReplicationError::NotLeader)?;
    let (_correlation_id, response) =
        decode_response::<R>(frame.slice_ref(body), version).map_err(|_| ReplicationError::NotLeader)?;
    Ok(response)
}

/// How long a broker keeps trying to forward a request to the controller.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a metadata operation on the controller. If this node is the controller, awaits `local`. Otherwise forwards
/// `request()` and converts the response with `read`. If no controller is reached, falls back to `local`, which fails
/// with a retriable error.
pub async fn on_controller<R: Request, T>(
    broker: &Broker,
    context: &Context,
    request: impl FnOnce() -> R,
    read: impl FnOnce(R::Response) -> T,
    local: impl Future<Output = T>,
) -> T {
    // For a forwarded request, `serve_peers` has already acquired the `controller_guard`. Otherwise, getting one
    // means that this node is the controller, and it is held until `local` ends.
    let guard = if context.is_forwarded { None } else { broker.node.controller_guard().await };
    let must_forward = !context.is_forwarded && guard.is_none();

    if must_forward {
        let latest = APIS.iter().find(|api| api.key == R::KEY).map_or(0, |api| api.max);
        let context = Context { version: context.version.min(latest), ..context.clone() };
        if let Ok(response) = forward_to_controller(broker, &context, &request(), CONTROLLER_TIMEOUT).await {
            return read(response);
        }
    }

    local.await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_brokers_own_client_id_bypasses_acls() {
        assert!(context_of("broker").unwrap().is_broker_request);

        let client = context_of("for 10.0.0.1:5000 7 broker").unwrap();
        assert!(!client.is_broker_request);
        assert_eq!(client.principal.as_str(), "User:broker");

        for other in ["", "rdkafka", "broker-1", "Broker", "for", "for ann", "for nowhere 7 ann"] {
            assert!(context_of(other).is_none(), "{other}");
        }
    }
}
