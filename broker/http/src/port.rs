//! Binds `http.listen` or `schema.registry.listen`, and serves the connections that arrive there.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{Arc, LazyLock},
    time::Duration,
};

use alluvium_config::{Config, Origin};
use alluvium_security::socket::{Socket, listen};
use alluvium_service::{
    access::{
        connections::{Admission, ByAddress},
        listener::Authenticator,
        metered,
        port::Server,
        quotas,
    },
    broker::{Broker, Context},
    caller::Caller,
};
use anyhow::Context as _;
use axum::{Router, serve::Listener};
use futures_util::future::BoxFuture;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};

use crate::{
    admin::connection::{self, Stream, Timed, WRITE_TIMEOUT},
    guard::{Guard, User},
    guests::Guests,
    rest_proxy,
};

const HTTP_LISTEN: &str = "http.listen";
const REGISTRY_LISTEN: &str = "schema.registry.listen";

/// How long a request may continue after an operator has closed its connection. It may be the request that did so.
const CLOSE_GRACE: Duration = Duration::from_millis(500);

/// For TLS's ALPN, in order of preference. Browsers and curl offer HTTP/2 too, but need HTTP/1.1 here.
const PROTOCOLS: [&[u8]; 3] = [b"http/1.1", b"http/1.0", b"h2"];

const USUAL_KAFKA_PORT: u16 = 9092;

/// An HTTP port, bound but not yet serving.
pub struct Port {
    socket: std::net::TcpListener,
    address: SocketAddr,
    /// Index of the Kafka listener whose TLS and SASL settings also apply to HTTP.
    listener: usize,
    pub(crate) authenticator: Option<Arc<Authenticator>>,
    /// Whether this is `schema.registry.listen`.
    pub(crate) is_registry_only: bool,
}

impl Port {
    /// Binds the address in `http.listen`. Two special rules apply if that setting is left at its default. If the
    /// broker has security enabled, HTTP is disabled unless `http.bind` says otherwise. If the default port is busy,
    /// an ephemeral port is bound instead.
    ///
    /// `given` is a socket that is bound already, to use in place of the address.
    pub fn bind(
        config: &Config,
        given: Option<&std::net::TcpListener>,
        authenticators: &[Option<Arc<Authenticator>>],
    ) -> anyhow::Result<Option<Self>> {
        let (address, origin) = &config.values[HTTP_LISTEN];
        let is_default = *origin == Origin::Default;
        if address.is_empty() || (is_default && !config.serves_http_by_default()) {
            return Ok(None);
        }

        let socket = if is_default { bind_default(config, given, address) } else { listen(given, address) };
        let socket = socket.with_context(|| format!("could not serve HTTP on {address} ({HTTP_LISTEN})"))?;
        Self::new(config, HTTP_LISTEN, socket, authenticators).map(Some)
    }

    /// Binds the address in `schema.registry.listen`, if there is one.
    pub fn bind_registry(
        config: &Config,
        authenticators: &[Option<Arc<Authenticator>>],
    ) -> anyhow::Result<Option<Self>> {
        let address = &config.values[REGISTRY_LISTEN].0;
        if address.is_empty() {
            return Ok(None);
        }

        let socket = listen(None, address).with_context(|| {
            format!("could not serve the schema registry on {address} ({REGISTRY_LISTEN})")
        })?;
        Self::new(config, REGISTRY_LISTEN, socket, authenticators).map(Some)
    }

    fn new(
        config: &Config,
        setting: &str,
        socket: std::net::TcpListener,
        authenticators: &[Option<Arc<Authenticator>>],
    ) -> anyhow::Result<Self> {
        socket.set_nonblocking(true)?;
        let address = socket.local_addr()?;

        let listener = config.listener_for("http.listener.name");
        let authenticator = authenticators[listener].clone();
        if authenticator.is_none() && !address.ip().is_loopback() {
            tracing::warn!("{setting} has no TLS and no authentication: keep it on a private network");
        }

        Ok(Self { socket, address, listener, authenticator, is_registry_only: setting == REGISTRY_LISTEN })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme(), self.address)
    }

    /// The URL at which browsers reach this port: `http.advertised.url`, or else one that is derived from the address.
    pub fn advertised_url(&self, config: &Config) -> Option<String> {
        let configured = &config.values["http.advertised.url"].0;
        if !configured.is_empty() {
            return Some(configured.trim_end_matches('/').to_ascii_lowercase());
        }
        if self.address.ip().is_loopback() {
            return Some(self.url());
        }

        let listener = &config.listeners[self.listener];
        let host = &listener.advertised_host;
        let is_local = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        // A broker that advertises a local name is typically in a container, whose HTTP port may be published under
        // another number, so its URL is unknown. If it advertises 9092 and leaves `http.listen` at its default, the
        // port is assumed to keep its number.
        let has_usual_ports =
            config.values[HTTP_LISTEN].1 == Origin::Default && listener.advertised_port == USUAL_KAFKA_PORT;
        if host.is_empty() || (is_local && !has_usual_ports) {
            return None;
        }

        let needs_brackets = host.contains(':') && !host.starts_with('[');
        let host = if needs_brackets { format!("[{host}]") } else { host.clone() };
        let host = if is_local { host } else { host.to_ascii_lowercase() };
        Some(format!("{}://{host}:{}", self.scheme(), self.address.port()))
    }

    pub(crate) fn scheme(&self) -> &'static str {
        let has_tls = self.authenticator.as_ref().is_some_and(|authenticator| authenticator.tls.is_some());
        if has_tls { "https" } else { "http" }
    }

    /// Accepts connections, and passes each one's task to `spawn`.
    pub async fn serve(
        self,
        broker: Arc<Broker>,
        by_address: ByAddress,
        guests: Guests,
        spawn: Box<dyn Fn(BoxFuture<'static, ()>) + Send>,
    ) {
        let guests = if self.is_registry_only { None } else { Some(guests) };
        let http2 = guests.map(|guests| guests.http2);
        let guard = Arc::new(Guard::new(&broker.config(), &self, guests));
        // Build the router lazily, so that it costs nothing if HTTP is never used.
        let router = LazyLock::new(|| crate::router(guard));

        let Ok(mut socket) = TcpListener::from_std(self.socket) else { return };
        let admission = Admission::new(&broker, by_address);
        loop {
            let (stream, peer) = Listener::accept(&mut socket).await;
            let Some((peer, slot)) = admission.admit(peer) else { continue };

            let mut context = Context::new(peer, self.listener);
            context.client_id = "http".into();
            context.api = "HTTP";
            let user = User::new(Caller { broker: Arc::clone(&broker), context }, slot);

            // The socket is registered with the runtime that serves it.
            let Ok(stream) = stream.into_std() else { continue };
            let authenticator = self.authenticator.clone();
            spawn(Box::pin(serve_connection(stream, user, authenticator, router.clone(), http2)));
        }
    }
}

/// Binds the default `address` if it is free and the Kafka port is fixed too, and otherwise an ephemeral port.
fn bind_default(
    config: &Config,
    given: Option<&std::net::TcpListener>,
    address: &str,
) -> io::Result<std::net::TcpListener> {
    // The Kafka listeners are not listening yet, so the OS would not report a port conflict with them.
    let is_kafka_port =
        config.listeners.iter().any(|listener| address.ends_with(&format!(":{}", listener.port)));
    if config.listeners[0].port != 0
        && !is_kafka_port
        && let Ok(socket) = listen(given, address)
    {
        return Ok(socket);
    }

    std::net::TcpListener::bind("127.0.0.1:0")
}

/// Serves a connection with `router`, or passes it to `http2` if the client speaks HTTP/2.
async fn serve_connection(
    stream: std::net::TcpStream,
    mut user: User,
    authenticator: Option<Arc<Authenticator>>,
    router: Router,
    http2: Option<Server>,
) {
    let Ok(stream) = TcpStream::from_std(stream) else { return };
    let broker = Arc::clone(&user.broker);
    if stream.set_nodelay(true).is_err() || !quotas::admit(&broker, user.context.peer.ip()).await {
        return;
    }

    let Some(Negotiated { stream, is_http2 }) =
        negotiate(stream, &broker, authenticator.as_deref(), &mut user).await
    else {
        return;
    };
    let stream = metered::register(stream, &mut user.caller);
    if is_http2 && let Some(serve) = http2 {
        return serve(stream, user.caller.clone(), authenticator).await;
    }

    let write_timeout = WRITE_TIMEOUT.min(broker.config().connections_max_idle);
    let stream = Timed::new(stream, write_timeout, Some(Arc::clone(&user.connection.buffered)));
    let routes = TowerToHyperService::new(router);
    let client = user.context.connection.clone();
    let respond = move |mut request: hyper::Request<_>| {
        user.connection.buffered.consumed();
        rest_proxy::strip_trailing_slash(request.uri_mut());
        request.extensions_mut().insert(user.clone());
        routes.call(request)
    };

    let stop = async {
        tokio::select! {
            () = broker.stopping.wait() => {}
            () = client.closed() => {}
        }
    };
    let overdue = async {
        client.closed().await;
        tokio::time::sleep(CLOSE_GRACE).await;
    };
    tokio::select! {
        () = connection::serve(stream, respond, stop) => {}
        () = overdue => {}
    }
}

struct Negotiated {
    stream: Box<dyn Stream>,
    is_http2: bool,
}

/// Runs the TLS handshake if the port has TLS, and finds out the client's version of HTTP.
async fn negotiate(
    stream: TcpStream,
    broker: &Arc<Broker>,
    authenticator: Option<&Authenticator>,
    user: &mut User,
) -> Option<Negotiated> {
    let Some(authenticator @ Authenticator { tls: Some(tls), .. }) = authenticator else {
        let is_http2 = connection::has_http2_preface(&stream, broker.stopping.wait()).await?;
        return Some(Negotiated { stream: Box::new(stream), is_http2 });
    };

    let socket = authenticator.handshake(tls, &PROTOCOLS, broker, stream, &mut user.caller.context).await;
    let Ok(Socket::Tls(stream)) = socket else { return None };
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
    Some(Negotiated { stream, is_http2 })
}
