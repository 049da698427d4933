//! What a client of a listener goes through before its first request: TLS, then the sign-in.
//!
//! Both run on a thread of their own, so that their cryptography never delays the clients that are in already. Each has ten seconds, and a
//! frame has at most `sasl.server.max.receive.size` bytes.

use std::sync::Arc;

use bytes::BytesMut;
use tokio::{net::TcpStream, runtime::Handle, time::timeout};

use super::{
    Close,
    sign_in::{Session, SignIn},
};
use crate::{
    broker::{Broker, Context},
    security::{
        Principal, audit,
        sasl::Sasl,
        tls::{self, HANDSHAKE_TIME, Tls},
    },
    socket::Socket,
};

/// The entrance of a listener that is not PLAINTEXT.
pub(crate) struct Entrance {
    pub(crate) tls: Option<Arc<Tls>>,
    pub(crate) sasl: Option<Sasl>,
    /// The runtime of the thread "sign-in".
    pub(crate) runtime: Handle,
}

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

impl Entrance {
    pub(super) async fn admit(
        self: &Arc<Self>,
        broker: &Arc<Broker>,
        stream: TcpStream,
        context: Context,
    ) -> Result<Admitted, Close> {
        let (entrance, broker) = (Arc::clone(self), Arc::clone(broker));
        let admitted = self.runtime.spawn(async move {
            tokio::select! {
                admitted = entrance.greet(&broker, stream, context) => admitted,
                () = broker.stopping.wait() => Err(Close::Stopping),
            }
        });
        admitted.await.unwrap_or(Err(Close::Stopping))
    }

    async fn greet(
        &self,
        broker: &Arc<Broker>,
        stream: TcpStream,
        mut context: Context,
    ) -> Result<Admitted, Close> {
        let socket = match &self.tls {
            Some(tls) => self.handshake(tls, broker, stream, &mut context).await?,
            None => Socket::Plain(stream),
        };
        let mut admitted = Admitted::new(socket, context);
        if let Some(sasl) = &self.sasl {
            let Admitted { socket, context, incoming, session } = &mut admitted;
            *session = Some(SignIn { broker, sasl, socket, context, incoming }.first().await?);
        }
        Ok(admitted)
    }

    /// Begins TLS. Without SASL, the client's certificate says who it is.
    pub(crate) async fn handshake(
        &self,
        tls: &Tls,
        broker: &Broker,
        stream: TcpStream,
        context: &mut Context,
    ) -> Result<Socket, Close> {
        let refused = |reason: String| {
            audit::refused(broker, context, "SSL", &reason);
            Close::Handshake(reason)
        };
        let stream = tokio::io::BufReader::with_capacity(32 << 10, stream);
        let stream = match timeout(HANDSHAKE_TIME, tls.accept(stream)).await {
            Ok(Ok(stream)) => stream,
            // Load balancers connect and leave, to see whether the port is open.
            Ok(Err(error)) if error.kind() != std::io::ErrorKind::InvalidData => {
                return Err(Close::Socket(error));
            }
            Ok(Err(error)) => return Err(refused(tls::reason(&error))),
            Err(_) => return Err(refused(format!("it took longer than {} s", HANDSHAKE_TIME.as_secs()))),
        };
        if let (None, Some([certificate, ..])) = (&self.sasl, stream.get_ref().1.peer_certificates()) {
            let rules = &broker.config.listeners[context.listener].security.principals;
            context.principal = Principal::user(&rules.user(certificate).map_err(refused)?);
            audit::signed_in(broker, context, "SSL");
        }
        Ok(Socket::Tls(Box::new(stream)))
    }
}
