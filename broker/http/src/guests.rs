//! The *guests*: the other protocols on the HTTP port, which are gRPC, MQTT and SQS. Their crates do not depend on this
//! one, so startup code connects them.

use std::sync::Arc;

use alluvium_service::{
    access::{authorization::ConnectionUser, listener::Authenticator, port::Server},
    caller::Caller,
    error::ServiceError,
    memory::Share,
};
use axum::http::{Response, request::Parts};
use bytes::Bytes;
use futures_util::future::BoxFuture;

/// Reads a request's body when it is awaited. Returns it with its reservations in the memory budget.
pub type BodyReader = BoxFuture<'static, Result<(Bytes, Vec<Share>), ServiceError>>;

/// Authenticates a request and responds to it.
pub type RequestServer = for<'a> fn(
    Parts,
    BodyReader,
    (Caller, &'a ConnectionUser),
    Option<&'a Arc<Authenticator>>,
) -> BoxFuture<'a, Response<Bytes>>;

/// A protocol over HTTP/1.1 that has its own authentication and errors.
#[derive(Clone, Copy)]
pub struct RequestGuest {
    /// Whether a POST request belongs to this protocol.
    pub claims: fn(&Parts) -> bool,
    pub max_body_bytes: usize,
    pub serve: RequestServer,
}

/// The entry points of the protocols that share the HTTP port.
#[derive(Clone, Copy)]
pub struct Guests {
    /// Serves a connection whose client speaks HTTP/2, which this crate does not.
    pub http2: Server,
    /// Serves the bytes of a WebSocket, if MQTT is enabled.
    pub mqtt: Option<Server>,
    pub sqs: RequestGuest,
}

/// Marks the response of a guest, which has its error body already.
#[derive(Clone, Copy)]
pub(crate) struct OfGuest;
