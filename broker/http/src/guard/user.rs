//! The client of an HTTP request, which handlers take as an extractor.

use std::{ops::Deref, sync::Arc};

use alluvium_service::{
    access::{authorization::ConnectionUser, connections::ConnectionSlot},
    caller::Caller,
};
use axum::{
    extract::FromRequestParts,
    http::{StatusCode, request::Parts},
};

use crate::admin::connection::Buffered;

/// The client that sent a request.
#[derive(Clone)]
pub(crate) struct User {
    pub(crate) caller: Caller,
    /// Expiry time of the client's bearer token.
    pub(crate) expires_ms: Option<i64>,
    pub(crate) connection: Arc<Connection>,
}

/// Per-connection state, shared by the connection's requests and streams. The connection counts against the connection
/// limits until the last reference to this struct is dropped.
pub(crate) struct Connection {
    /// The place within the connection limits. `None` for a request relayed by a Kafka connection, which has its own.
    _slot: Option<ConnectionSlot>,
    /// Counts the connection against the limit of the user of its latest request.
    pub(super) user: ConnectionUser,
    /// Charges the connection's read buffer to the memory budget.
    pub(crate) buffered: Arc<Buffered>,
}

impl User {
    pub(crate) fn new(caller: Caller, slot: ConnectionSlot) -> Self {
        Self::with_slot(caller, Some(slot))
    }

    pub(crate) fn of_kafka_connection(caller: Caller) -> Self {
        Self::with_slot(caller, None)
    }

    fn with_slot(caller: Caller, slot: Option<ConnectionSlot>) -> Self {
        let buffered = Buffered::new(caller.budget().charge(0));
        let connection = Connection { _slot: slot, user: ConnectionUser::default(), buffered };
        Self { caller, expires_ms: None, connection: Arc::new(connection) }
    }

    /// Whether a stream or long poll may continue: the broker is not stopping, the user still exists and the token has
    /// not expired.
    pub(crate) fn may_continue(&self) -> bool {
        !self.broker.stopping.is_set()
            && !self.broker.has_deleted(&self.context)
            && self.expires_ms.is_none_or(|expires_ms| self.broker.clock.now_ms() < expires_ms)
    }
}

impl Deref for User {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

impl<S: Sync> FromRequestParts<S> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        parts.extensions.remove().ok_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}
