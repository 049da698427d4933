//! Why a connection ends.

use std::io;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum Close {
    /// The client closed it.
    #[error("closed by the client")]
    Client,
    /// The system reported an error on the socket.
    #[error("socket: {0}")]
    Socket(#[from] io::Error),
    /// A segment was cut short while its bytes were being sent. The length of the answer was sent already, and no other bytes can take
    /// their place.
    #[error(
        "a segment was cut short while it was sent: {0}. The next fetch of these records is answered with an error and \
         names the file"
    )]
    CutSegment(io::Error),
    /// A frame length that is not positive, or above the limit.
    #[error("a frame of {length} bytes; the limit is {limit}")]
    FrameLength {
        /// What the client announced.
        length: i32,
        /// `socket.request.max.bytes`.
        limit: usize,
    },
    /// The client speaks another protocol.
    #[error(
        "this looks like {0}, not like Kafka's protocol; this port speaks Kafka's protocol in plain text"
    )]
    OtherProtocol(&'static str),
    /// No such API, or not in this version.
    #[error("unsupported: {api} (key {key}) version {version}, client '{client_id}'")]
    Unsupported {
        /// Name, where the key is known.
        api: &'static str,
        /// API key.
        key: i16,
        /// API version.
        version: i16,
        /// The client's name for itself, as far as it could be read, with its software name if it gave one.
        client_id: String,
    },
    /// The request does not follow the schema of its version.
    #[error("malformed {api} version {version}: {reason}")]
    Malformed {
        /// API name.
        api: &'static str,
        /// API version.
        version: i16,
        /// What is wrong with it.
        reason: String,
    },
    /// A produce with `acks=0` failed: as it gets no answer, closing the connection is the only way to report that.
    #[error("produce with acks=0 failed: {0}")]
    Unanswered(String),
    /// Nothing came for `connections.max.idle.ms`.
    #[error("idle")]
    Idle,
    /// A frame came too slowly.
    #[error("a frame was begun and not continued")]
    Slow,
    /// It holds memory that others need.
    #[error("the client reads no responses, and memory is short")]
    Unread,
    /// Its user has too many connections.
    #[error("{0}")]
    Limit(String),
    /// No connection in TLS came about.
    #[error("no connection in TLS: {0}")]
    Handshake(String),
    /// The client did not sign in as it has to, or its session is over.
    #[error("not signed in: {0}")]
    SignIn(String),
    /// The client's password or token is wrong; the audit log says more.
    #[error("wrong credentials")]
    Credentials,
    /// Connections come faster than a quota allows.
    #[error("too many new connections for connection_creation_rate or max.connection.creation.rate")]
    Rate,
    /// The client keeps asking for leaders or coordinators, and another broker may know them.
    #[error("this broker is cut off from its cluster: the client should ask another one")]
    CutOff,
    /// The server stops.
    #[error("the server stops")]
    Stopping,
}

impl Close {
    /// The label under which metrics count it, and whether it gets a log line.
    pub(super) fn kind(&self) -> (&'static str, bool) {
        match self {
            Self::Client => ("client", false),
            Self::Socket(_) => ("socket", false),
            Self::CutSegment(_) => ("cut_segment", true),
            Self::FrameLength { .. } => ("frame_length", true),
            Self::OtherProtocol(_) => ("other_protocol", true),
            Self::Unsupported { .. } => ("unsupported", true),
            Self::Malformed { .. } => ("malformed", true),
            Self::Unanswered(_) => ("unanswered", true),
            Self::Idle => ("idle", false),
            Self::Slow | Self::Unread => ("slow", true),
            Self::Limit(_) => ("limit", true),
            Self::Handshake(_) => ("handshake", true),
            Self::SignIn(_) => ("sign_in", true),
            Self::Credentials => ("credentials", false),
            Self::Rate => ("rate", true),
            Self::CutOff => ("cut_off", true),
            Self::Stopping => ("stopping", false),
        }
    }
}
