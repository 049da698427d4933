//! The identity and the connection of the client that sent a request.

pub(crate) mod account;
mod allowed_writes;
pub mod connection;
pub mod sources;
pub(crate) mod trace;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use alluvium_protocol::Str;
use alluvium_security::{Principal, StoredUser, groups::DirectoryGroups};

use self::allowed_writes::AllowedWrites;

/// The header fields and connection details of a request.
#[derive(Clone, Debug)]
pub struct Context {
    pub principal: Principal,
    /// The groups of the client's token.
    pub groups: DirectoryGroups,
    /// For a Kafka connection with SASL. Each authentication replaces it.
    pub allowed_writes: Option<Arc<AllowedWrites>>,
    /// The client's user, if it authenticated with a stored credential.
    pub stored_user: Option<StoredUser>,
    /// The ID of the access key with which the request is signed.
    pub(crate) access_key: Option<Arc<str>>,
    /// Name of the API.
    pub api: &'static str,
    /// The Kafka API version of the request. `i16::MAX` if the request did not use the Kafka protocol; such a request
    /// is forwarded to other nodes in the latest API version.
    pub version: i16,
    /// The client ID from the request header; empty if none was sent.
    pub client_id: Str,
    /// Software name and version, if the client sent them on this connection (ApiVersions v3).
    pub software: Str,
    /// Position of the listener in `Broker::endpoints`.
    pub listener: usize,
    /// The client's address.
    pub peer: SocketAddr,
    pub connection: self::connection::Connection,
    /// Size of the request in bytes.
    pub frame_bytes: usize,
    /// Whether another broker forwarded the request.
    pub(crate) is_forwarded: bool,
    /// Whether a broker sent the request on its own behalf. Such requests bypass ACLs.
    pub(crate) is_broker_request: bool,
    /// Processing time spent on this connection since its last request. `None` once the client is known to have no
    /// `request_percentage` quota.
    pub worked: Option<Duration>,
    /// The throttle time that the `request_percentage` quota imposes after this request.
    pub delay: Duration,
    /// The trace context for the records that this request appends.
    pub trace: Option<self::trace::RequestTrace>,
}

impl Context {
    /// The key for per-user limits: the principal, or the IP address of an anonymous client.
    pub fn user_or_address(&self) -> String {
        if self.principal.is_anonymous() {
            self.peer.ip().to_string()
        } else {
            self.principal.as_str().to_owned()
        }
    }

    pub fn is_forwarded(&self) -> bool {
        self.is_forwarded
    }

    pub fn is_broker_request(&self) -> bool {
        self.is_broker_request
    }

    /// Makes a forwarded context count as a client's own request again.
    pub fn charge_quotas(&mut self) {
        self.is_forwarded = false;
    }

    /// The context of a connection that has sent nothing yet.
    pub fn new(peer: SocketAddr, listener: usize) -> Self {
        Self {
            principal: Principal::anonymous(),
            groups: DirectoryGroups::default(),
            allowed_writes: None,
            api: "",
            version: i16::MAX,
            client_id: Str::default(),
            software: Str::default(),
            listener,
            peer,
            connection: Default::default(),
            frame_bytes: 0,
            is_forwarded: false,
            is_broker_request: false,
            stored_user: None,
            access_key: None,
            worked: Some(Duration::ZERO),
            delay: Duration::ZERO,
            trace: None,
        }
    }
}
