//! What a client of a listener goes through before its first request: TLS, then the sign-in.
//!
//! Both run on a thread of their own, so that their cryptography never delays the clients that are in already. Each has ten seconds, and a
//! frame has at most `sasl.server.max.receive.size` bytes.

use std::sync::Arc;

use alluvium_security::socket::Socket;
use alluvium_service::{
    access::listener::{Entrance, HandshakeError},
    broker::Context,
};
use bytes::BytesMut;
use tokio::net::TcpStream;

use super::{
    Close,
    sign_in::{Session, SignIn},
};
use crate::KafkaBroker;

/// A client that may send requests.
pub(super) struct Admitted {
    pub(super) socket: Socket,
    pub(super) context: Context,
    /// What it has sent already.
    pub(super) incoming: BytesMut,
    pub(super) session: Option<Session>,
}

impl Admitted {
    pub(super) fn new(socket: Socket, context: Context) -> Self {
        Self { socket, context, incoming: BytesMut::new(), session: None }
    }
}

pub(super) async fn admit(
    entrance: &Arc<Entrance>,
    broker: &Arc<KafkaBroker>,
    stream: TcpStream,
    context: Context,
) -> Result<Admitted, Close> {
    let (owned, broker) = (Arc::clone(entrance), Arc::clone(broker));
    let admitted = entrance.runtime.spawn(async move {
        tokio::select! {
            admitted = greet(&owned, &broker, stream, context) => admitted,
            () = broker.stopping.wait() => Err(Close::Stopping),
        }
    });
    admitted.await.unwrap_or(Err(Close::Stopping))
}

async fn greet(
    entrance: &Entrance,
    broker: &Arc<KafkaBroker>,
    stream: TcpStream,
    mut context: Context,
) -> Result<Admitted, Close> {
    let socket = match &entrance.tls {
        Some(tls) => entrance.handshake(tls, broker, stream, &mut context).await?,
        None => Socket::Plain(stream),
    };
    let mut admitted = Admitted::new(socket, context);
    if let Some(sasl) = &entrance.sasl {
        let Admitted { socket, context, incoming, session } = &mut admitted;
        *session = Some(SignIn { broker, sasl, socket, context, incoming }.first().await?);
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
