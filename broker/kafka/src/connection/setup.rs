//! Connection setup before a client's first request: the TLS handshake, then SASL authentication.
//!
//! The TLS handshake and SASL authentication run on a dedicated thread, so that their cryptography never delays
//! established connections. Each times out after ten seconds, and SASL frames are limited to
//! `sasl.server.max.receive.size` bytes.

use std::sync::Arc;

use alluvium_security::socket::Socket;
use alluvium_service::{
    access::listener::{Authenticator, HandshakeError},
    broker::Context,
};
use bytes::BytesMut;
use tokio::net::TcpStream;

use super::{
    Close,
    authentication::{Authentication, Session},
};
use crate::KafkaBroker;

/// A connection that has completed setup and may send requests.
pub(super) struct Admitted {
    pub(super) socket: Socket,
    pub(super) context: Context,
    /// Bytes that were read during setup but not consumed.
    pub(super) incoming: BytesMut,
    pub(super) session: Option<Session>,
}

impl Admitted {
    pub(super) fn new(socket: Socket, context: Context) -> Self {
        Self { socket, context, incoming: BytesMut::new(), session: None }
    }
}

/// Sets up a connection on one of the authenticator's threads. Gives up if the server shuts down.
pub(super) async fn admit(
    authenticator: &Arc<Authenticator>,
    broker: &Arc<KafkaBroker>,
    stream: TcpStream,
    context: Context,
) -> Result<Admitted, Close> {
    let task_authenticator = Arc::clone(authenticator);
    let broker = Arc::clone(broker);
    let task = authenticator.threads.pick().spawn(async move {
        tokio::select! {
            admitted = establish(&task_authenticator, &broker, stream, context) => admitted,
            () = broker.stopping.wait() => Err(Close::Stopping),
        }
    });
    task.await.unwrap_or(Err(Close::Stopping))
}

async fn establish(
    authenticator: &Authenticator,
    broker: &Arc<KafkaBroker>,
    stream: TcpStream,
    mut context: Context,
) -> Result<Admitted, Close> {
    let socket = match &authenticator.tls {
        Some(tls) => authenticator.handshake(tls, &[], broker, stream, &mut context).await?,
        None => Socket::Plain(stream),
    };

    let mut admitted = Admitted::new(socket, context);
    if let Some(sasl) = &authenticator.current_sasl() {
        let Admitted { socket, context, incoming, session } = &mut admitted;
        let authentication =
            Authentication { broker, sasl, socket, context, incoming, memory: Default::default() };
        *session = Some(authentication.authenticate().await?);
    }
    Ok(admitted)
}

impl From<HandshakeError> for Close {
    fn from(error: HandshakeError) -> Self {
        match error {
            HandshakeError::Socket(error) => Self::Socket(error),
            HandshakeError::Rejected(reason) => Self::Handshake(reason),
        }
    }
}
