//! The reasons for closing a client connection.

use std::io;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum Close {
    #[error("closed by the client")]
    Client,
    #[error("socket: {0}")]
    Socket(#[from] io::Error),
    /// A segment file was truncated while being sent. The response length has already been sent, so the response cannot
    /// be completed.
    #[error(
        "a segment was truncated while it was being sent: {0}. The next fetch of these records will fail with an error \
         that names the file"
    )]
    TruncatedSegment(io::Error),
    /// A frame length that is not positive, or above the limit.
    #[error("a frame of {length} bytes; the limit is {limit}")]
    FrameLength {
        /// The length prefix that the client sent.
        length: i32,
        /// The maximum frame size in bytes (`socket.request.max.bytes`).
        limit: usize,
    },
    /// The client is not using the Kafka protocol.
    #[error("this looks like {0}, but this port expects the Kafka protocol in plaintext")]
    OtherProtocol(&'static str),
    /// The API key or version is not supported.
    #[error("unsupported: {api} (key {key}) version {version}, client '{client_id}'")]
    Unsupported {
        /// The API name, if the key is known.
        api: &'static str,
        /// API key.
        key: i16,
        /// API version.
        version: i16,
        /// The client ID, as far as it could be parsed, and the client's software name if it sent one.
        client_id: String,
    },
    /// The request does not follow the schema of its version.
    #[error("malformed {api} version {version}: {reason}")]
    Malformed {
        /// API name.
        api: &'static str,
        /// API version.
        version: i16,
        reason: String,
    },
    /// An `acks=0` produce request failed. It has no response, so closing the connection is the only way to report the
    /// error.
    #[error("produce with acks=0 failed: {0}")]
    AcksZeroFailed(String),
    /// The connection was idle for `connections.max.idle.ms`.
    #[error("idle")]
    Idle,
    /// A frame arrived below the minimum rate.
    #[error("the client is sending a frame too slowly")]
    Slow,
    /// The client's unread responses hold memory that other clients need.
    #[error("the client is not reading its responses, and memory is low")]
    Unread,
    /// A login needs more memory than the client's address has left.
    #[error(
        "the broker's memory for clients, or this client's share of it, is exhausted (queued.max.request.bytes)"
    )]
    Memory,
    /// The client's user has too many connections.
    #[error("{0}")]
    Limit(String),
    #[error("TLS handshake failed: {0}")]
    Handshake(String),
    /// The client did not complete SASL authentication, or its session has ended.
    #[error("not authenticated: {0}")]
    Authentication(String),
    /// The client's password or token is invalid. The audit log has the details.
    #[error("wrong credentials")]
    Credentials,
    /// A connection rate quota was exceeded.
    #[error("too many new connections for connection_creation_rate or max.connection.creation.rate")]
    Rate,
    /// This broker is isolated from its cluster, so the client should send its leader and coordinator lookups to
    /// another broker.
    #[error("this broker is cut off from its cluster: the client should ask another one")]
    Isolated,
    #[error("closed by an operator")]
    Operator,
    #[error("the server is shutting down")]
    Stopping,
}

impl Close {
    /// Returns the metric label for this reason, and whether to log it.
    pub(super) fn kind(&self) -> (&'static str, bool) {
        match self {
            Self::Client => ("client", false),
            Self::Socket(_) => ("socket", false),
            Self::TruncatedSegment(_) => ("cut_segment", true),
            Self::FrameLength { .. } => ("frame_length", true),
            Self::OtherProtocol(_) => ("other_protocol", true),
            Self::Unsupported { .. } => ("unsupported", true),
            Self::Malformed { .. } => ("malformed", true),
            Self::AcksZeroFailed(_) => ("unanswered", true),
            Self::Idle => ("idle", false),
            Self::Slow | Self::Unread => ("slow", true),
            Self::Limit(_) | Self::Memory => ("limit", true),
            Self::Handshake(_) => ("handshake", true),
            Self::Authentication(_) => ("sign_in", true),
            Self::Credentials => ("credentials", false),
            Self::Rate => ("rate", true),
            Self::Isolated => ("cut_off", true),
            Self::Operator => ("operator", false),
            Self::Stopping => ("stopping", false),
        }
    }
}
