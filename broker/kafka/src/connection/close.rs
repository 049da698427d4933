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
    /// The label under which connections that closed for this reason are counted.
    pub(super) fn metric_label(&self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Socket(_) => "socket",
            Self::TruncatedSegment(_) => "cut_segment",
            Self::FrameLength { .. } => "frame_length",
            Self::OtherProtocol(_) => "other_protocol",
            Self::Unsupported { .. } => "unsupported",
            Self::Malformed { .. } => "malformed",
            Self::AcksZeroFailed(_) => "unanswered",
            Self::Idle => "idle",
            Self::Slow | Self::Unread => "slow",
            Self::Limit(_) | Self::Memory => "limit",
            Self::Handshake(_) => "handshake",
            Self::Authentication(_) => "sign_in",
            Self::Credentials => "credentials",
            Self::Rate => "rate",
            Self::Isolated => "cut_off",
            Self::Operator => "operator",
            Self::Stopping => "stopping",
        }
    }

    pub(super) fn should_log(&self) -> bool {
        match self {
            Self::Client
            | Self::Socket(_)
            | Self::Idle
            | Self::Credentials
            | Self::Operator
            | Self::Stopping => false,
            Self::TruncatedSegment(_)
            | Self::FrameLength { .. }
            | Self::OtherProtocol(_)
            | Self::Unsupported { .. }
            | Self::Malformed { .. }
            | Self::AcksZeroFailed(_)
            | Self::Slow
            | Self::Unread
            | Self::Limit(_)
            | Self::Memory
            | Self::Handshake(_)
            | Self::Authentication(_)
            | Self::Rate
            | Self::Isolated => true,
        }
    }
}
