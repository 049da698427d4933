//! AMQP 0-9-1, for RabbitMQ's clients. `broker/AMQP.md` is the manual.
//!
//! ```text
//!  socket ──> `connection`: `frame`s, `method`s, `content` ──> one `channel` task each ──> service operations
//!  socket <── `outbox` <── `reply` ─────────────────────────────────┘
//! ```
//! Invariants: a channel handles its commands in order. A method that has an answer waits for the channel's earlier
//! publishes and acknowledgements. No length from the wire sizes an allocation before the memory budget has granted it.

mod blocking;
mod channel;
mod connection;
mod content;
mod frame;
mod handshake;
mod method;
mod outbox;
mod reply;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use alluvium_service::{
    access::{
        connections::{Admission, ByAddress},
        listener::Authenticator,
    },
    broker::{Broker, Context},
    caller::Caller,
    config::Config,
};
use anyhow::Context as _;
use futures_util::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};

pub use self::frame::decode_all;

/// The AMQP port, bound but not yet serving.
pub struct Port {
    socket: std::net::TcpListener,
    address: SocketAddr,
    /// The index of the Kafka listener whose TLS and SASL settings apply.
    listener: usize,
    authenticator: Option<Arc<Authenticator>>,
}

impl Port {
    /// Binds `amqp.listen`, or duplicates the socket `given`. Returns `None` if that setting is empty.
    pub fn bind(
        config: &Config,
        given: Option<&std::net::TcpListener>,
        authenticators: &[Option<Arc<Authenticator>>],
    ) -> anyhow::Result<Option<Self>> {
        let (address, _) = &config.values["amqp.listen"];
        if address.is_empty() {
            return Ok(None);
        }
        let socket = alluvium_security::socket::listen(given, address)
            .with_context(|| format!("could not serve AMQP on {address} (amqp.listen)"))?;
        socket.set_nonblocking(true)?;
        let (address, listener) = (socket.local_addr()?, config.listener_for("amqp.listener.name"));
        if authenticators[listener].is_none() && !address.ip().is_loopback() {
            tracing::warn!("amqp.listen has no TLS and no authentication: keep it on a private network");
        }
        Ok(Some(Self { socket, address, listener, authenticator: authenticators[listener].clone() }))
    }

    pub fn url(&self) -> String {
        let has_tls = self.authenticator.as_ref().is_some_and(|it| it.tls.is_some());
        format!("amqp{}://{}", if has_tls { "s" } else { "" }, self.address)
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
        loop {
            let Ok((stream, peer)) = socket.accept().await else {
                // The process is out of descriptors or memory. The Kafka listener reports that.
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let Some((peer, slot)) = admission.admit(peer) else { continue };
            let mut context = Context::new(peer, self.listener);
            (context.client_id, context.api) = ("amqp".into(), "AMQP");
            let (caller, authenticator) =
                (Caller { broker: Arc::clone(&broker), context }, self.authenticator.clone());
            // Register the socket with the runtime of the chosen thread.
            let stream = stream.set_nodelay(true).and_then(|()| stream.into_std());
            spawn(Box::pin(async move {
                let _slot = slot;
                if let Ok(stream) = stream.and_then(TcpStream::from_std) {
                    connection::serve(stream, caller, authenticator).await;
                }
            }));
        }
    }
}
