//! The port of a protocol that has the settings `NAME.listen` and `NAME.listener.name`.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use alluvium_config::Config;
use alluvium_protocol::messages::relay_http::{RelayHttpRequest, RelayHttpResponse};
use alluvium_security::socket::Socket;
use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
};

use super::{
    connections::{Admission, ByAddress},
    listener::Authenticator,
    metered, quotas,
};
use crate::{broker::Broker, caller::Caller, context::Context};

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Serves a connection after its TLS handshake.
pub type Server = fn(Box<dyn Stream>, Caller, Option<Arc<Authenticator>>) -> BoxFuture<'static, ()>;

/// Runs a request of the HTTP API for a client that a Kafka listener has authenticated.
pub type HttpRelay =
    Box<dyn Fn(Caller, RelayHttpRequest) -> BoxFuture<'static, RelayHttpResponse> + Send + Sync>;

#[derive(Clone, Copy)]
pub struct Protocol {
    /// The prefix of its settings, its URL scheme and its client ID.
    pub id: &'static str,
    pub name: &'static str,
    pub serve: Server,
}

/// A port that is bound, but not yet serving.
pub struct Port {
    protocol: Protocol,
    socket: std::net::TcpListener,
    address: SocketAddr,
    /// The index of the Kafka listener whose TLS and SASL settings apply.
    listener: usize,
    authenticator: Option<Arc<Authenticator>>,
}

impl Port {
    /// Binds `NAME.listen`, or duplicates the socket `given`. Returns `None` if that setting is empty.
    pub fn bind(
        protocol: Protocol,
        config: &Config,
        given: Option<&std::net::TcpListener>,
        authenticators: &[Option<Arc<Authenticator>>],
    ) -> std::io::Result<Option<Self>> {
        let (address, _) = &config.values[&*format!("{}.listen", protocol.id)];
        if address.is_empty() {
            return Ok(None);
        }

        let socket = alluvium_security::socket::listen(given, address)?;
        socket.set_nonblocking(true)?;
        let address = socket.local_addr()?;

        let listener = config.listener_for(&format!("{}.listener.name", protocol.id));
        if authenticators[listener].is_none() && !address.ip().is_loopback() {
            tracing::warn!(
                "{}.listen has no TLS and no authentication: keep it on a private network",
                protocol.id
            );
        }
        Ok(Some(Self {
            protocol,
            socket,
            address,
            listener,
            authenticator: authenticators[listener].clone(),
        }))
    }

    pub fn url(&self) -> String {
        let has_tls = self.authenticator.as_ref().is_some_and(|authenticator| authenticator.tls.is_some());
        format!("{}{}://{}", self.protocol.id, if has_tls { "s" } else { "" }, self.address)
    }

    /// Accepts connections, and hands each to `spawn`, which chooses its thread.
    pub async fn serve(
        self,
        broker: Arc<Broker>,
        by_address: ByAddress,
        spawn: impl Fn(BoxFuture<'static, ()>),
    ) {
        let Ok(socket) = TcpListener::from_std(self.socket) else { return };
        let admission = Admission::new(&broker, by_address);
        let Protocol { id, name, serve } = self.protocol;

        loop {
            let Ok((stream, peer)) = socket.accept().await else {
                // The process is out of descriptors or memory. The Kafka listener reports that.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let Some((peer, slot)) = admission.admit(peer) else { continue };

            let mut context = Context::new(peer, self.listener);
            context.client_id = id.into();
            context.api = name;
            let mut caller = Caller { broker: Arc::clone(&broker), context };
            let authenticator = self.authenticator.clone();

            // Register the socket with the runtime of the chosen thread.
            let stream = stream.set_nodelay(true).and_then(|()| stream.into_std());
            spawn(Box::pin(async move {
                let _slot = slot;
                if let Some(stream) = Box::pin(open(stream, &mut caller, authenticator.as_deref())).await {
                    let stream = metered::register(stream, &mut caller);
                    serve(stream, caller, authenticator).await;
                }
            }));
        }
    }
}

async fn open(
    stream: std::io::Result<std::net::TcpStream>,
    Caller { broker, context }: &mut Caller,
    authenticator: Option<&Authenticator>,
) -> Option<Box<dyn Stream>> {
    let stream = stream.and_then(TcpStream::from_std).ok()?;
    if !quotas::admit(broker, context.peer.ip()).await {
        return None;
    }

    let Some(secure @ Authenticator { tls: Some(tls), .. }) = authenticator else {
        return Some(Box::new(stream));
    };
    match secure.handshake(tls, &[], broker, stream, context).await {
        Ok(Socket::Tls(stream)) => Some(stream),
        _ => None,
    }
}
