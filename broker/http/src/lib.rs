//! The HTTP API, for programs without a Kafka client, and the web console.
//!
//! ```text
//! socket -> TLS -> guard (origin, authentication, authorization, body) -> handler -> service operation
//! ```
//! The HTTP server has threads of its own, so that JSON processing does not delay Kafka clients. Any node serves
//! requests for the whole cluster. `deploy/manual/guides/http.md` is the manual.

mod access_keys;
mod acls;
pub mod admin;
mod asyncapi;
mod queue_descriptions;

mod body;
mod brokers;
mod clients;
mod console;
mod declarations;
mod deleted_topics;
mod erased;
mod exchanges;
mod failure;
mod forwarding;
mod group_history;
mod groups;
mod guard;
pub mod guests;
mod history;
mod jobs;
mod keys;
mod mirror_cutover;
mod mirror_returns;
mod mirrors;
mod mqtt;
mod named_queues;
mod openapi;
mod operations;
mod parameters;
mod pauses;
mod preview;
mod producing;
mod queues;
mod reading;
mod redrive;
mod registry;
pub mod relay;
mod rest_proxy;
mod reversed_mirrors;
mod schedules;
mod search;
mod seek;
mod settings;
mod sign_on;
mod sqs_queues;
mod stats;
mod tier;
mod topics;
mod transactions;
mod users;
mod websocket;

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, LazyLock},
    time::Duration,
};

use alluvium_config::{Config, Origin};
use alluvium_security::socket::Socket;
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
use axum::{Json, Router, extract::DefaultBodyLimit, middleware, routing::get, serve::Listener};
use futures_util::future::BoxFuture;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};

#[cfg(feature = "openapi")]
pub use self::openapi::generator::generate as generate_openapi;
use self::{
    admin::connection::{self, Stream, Timed, WRITE_TIMEOUT},
    failure::Failure,
    guard::{Guard, User},
    guests::Guests,
};

/// The return type of JSON handlers.
type Reply<T> = Result<Json<T>, crate::failure::HttpError>;

const REGISTRY_LISTEN: &str = "schema.registry.listen";

/// How long a request may continue after an operator has closed its connection. It may be the request that did so.
const CLOSE_GRACE: Duration = Duration::from_millis(500);

/// For TLS's ALPN, in order of preference. Browsers and curl offer HTTP/2 too, but need HTTP/1.1 here.
const PROTOCOLS: [&[u8]; 3] = [b"http/1.1", b"http/1.0", b"h2"];

/// An HTTP port, bound but not yet serving.
pub struct Port {
    socket: std::net::TcpListener,
    address: SocketAddr,
    /// Index of the Kafka listener whose TLS and SASL settings also apply to HTTP.
    listener: usize,
    authenticator: Option<Arc<Authenticator>>,
    /// Whether this is `schema.registry.listen`.
    is_registry_only: bool,
}

impl Port {
    /// Binds the address in `http.listen`. Two special rules apply if that setting is left at its default. If the
    /// broker has security enabled, HTTP is disabled unless `http.bind` says otherwise. If the default port is busy,
    /// an ephemeral port is bound instead.
    pub fn bind(
        config: &Config,
        given: Option<&std::net::TcpListener>,
        authenticators: &[Option<Arc<Authenticator>>],
    ) -> anyhow::Result<Option<Self>> {
        let (address, origin) = &config.values["http.listen"];
        let is_default = *origin == Origin::Default;
        if address.is_empty() || is_default && !config.serves_http_by_default() {
            return Ok(None);
        }
        // The Kafka listeners are not listening yet, so the OS would not report a port conflict with them.
        let is_ours = config.listeners.iter().any(|it| address.ends_with(&format!(":{}", it.port)));
        let usual = (!is_default || config.listeners[0].port != 0 && !is_ours).then_some(address.as_str());
        let bound = usual.map(|address| alluvium_security::socket::listen(given, address));
        let bound = bound.filter(|bound| bound.is_ok() || !is_default);
        let socket = bound.unwrap_or_else(|| std::net::TcpListener::bind("127.0.0.1:0"));
        let socket = socket.with_context(|| format!("could not serve HTTP on {address} (http.listen)"))?;
        Self::new(config, "http.listen", socket, authenticators).map(Some)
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
        let socket = alluvium_security::socket::listen(None, address).with_context(|| {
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
        let (address, listener) = (socket.local_addr()?, config.listener_for("http.listener.name"));
        if authenticators[listener].is_none() && !address.ip().is_loopback() {
            tracing::warn!("{setting} has no TLS and no authentication: keep it on a private network");
        }
        Ok(Self {
            socket,
            address,
            listener,
            authenticator: authenticators[listener].clone(),
            is_registry_only: setting == REGISTRY_LISTEN,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme(), self.address)
    }

    /// The URL at which browsers reach this port: `http.advertised.url`, or else one that is derived from the address.
    pub fn advertised_url(&self, config: &Config) -> Option<String> {
        let (given, host) =
            (&config.values["http.advertised.url"].0, &config.listeners[self.listener].advertised_host);
        let is_local = host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback());
        let host =
            if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host.clone() };
        let has_usual_ports = config.values["http.listen"].1 == Origin::Default
            && config.listeners[self.listener].advertised_port == 9092;
        match self.address.ip() {
            _ if !given.is_empty() => Some(given.trim_end_matches('/').to_ascii_lowercase()),
            ip if ip.is_loopback() => Some(self.url()),
            // With `http.bind=listener`, the one container that has the host's usual Kafka port has its HTTP port too.
            _ if is_local && has_usual_ports => {
                Some(format!("{}://{host}:{}", self.scheme(), self.address.port()))
            }
            // This is typical of a container, whose port the host may publish under another number.
            _ if is_local || host.is_empty() => None,
            _ => Some(format!("{}://{}:{}", self.scheme(), host.to_ascii_lowercase(), self.address.port())),
        }
    }

    fn scheme(&self) -> &'static str {
        if self.authenticator.as_ref().is_some_and(|it| it.tls.is_some()) { "https" } else { "http" }
    }

    /// Accepts connections, and passes each one's task to `spawn`.
    pub async fn serve(
        self,
        broker: Arc<Broker>,
        by_address: ByAddress,
        guests: Guests,
        spawn: Box<dyn Fn(BoxFuture<'static, ()>) + Send>,
    ) {
        let guests = (!self.is_registry_only).then_some(guests);
        let (guard, http2) =
            (Arc::new(Guard::new(&broker.config(), &self, guests)), guests.map(|it| it.http2));
        // Build the router lazily, so that it costs nothing if HTTP is never used.
        let router = LazyLock::new(|| {
            guarded(if guard.is_registry_only { registry_router() } else { router(guard.scheme) }, guard)
        });
        let Ok(mut socket) = TcpListener::from_std(self.socket) else { return };
        let admission = Admission::new(&broker, by_address);
        loop {
            let (stream, peer) = Listener::accept(&mut socket).await;
            let Some((peer, slot)) = admission.admit(peer) else { continue };
            let mut context = Context::new(peer, self.listener);
            (context.client_id, context.api) = ("http".into(), "HTTP");
            let user = User::new(Caller { broker: Arc::clone(&broker), context }, slot);
            // The socket is registered with the runtime that serves it.
            let Ok(stream) = stream.into_std() else { continue };
            spawn(Box::pin(serve_connection(
                stream,
                user,
                self.authenticator.clone(),
                router.clone(),
                http2,
            )));
        }
    }
}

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
    let (stream, is_http2): (Box<dyn Stream>, _) = match authenticator.as_deref() {
        Some(authenticator @ Authenticator { tls: Some(tls), .. }) => {
            match authenticator.handshake(tls, &PROTOCOLS, &broker, stream, &mut user.caller.context).await {
                Ok(Socket::Tls(stream)) => {
                    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
                    (stream, is_http2)
                }
                _ => return,
            }
        }
        _ => match connection::has_http2_preface(&stream, broker.stopping.wait()).await {
            Some(is_http2) => (Box::new(stream), is_http2),
            None => return,
        },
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

fn guarded(router: Router, guard: Arc<Guard>) -> Router {
    // Without `with_state`, each request would build its handler's middleware again.
    router
        .layer(DefaultBodyLimit::disable())
        .layer(middleware::from_fn_with_state(guard, guard::admit))
        .with_state(())
}

/// Tools check a registry with `GET /`.
fn registry_router() -> Router {
    registry::routes().merge(registry::api()).route("/", get(async || Json(serde_json::json!({}))))
}

fn router(scheme: &'static str) -> Router {
    api()
        .route("/v1/openapi.json", get(openapi::document))
        .merge(rest_proxy::routes(scheme))
        .merge(registry::routes())
}

openapi::routes! {
    topics, deleted_topics,
    producing,
    reading,
    groups, pauses, seek,
    queues,
    named_queues, queue_descriptions, redrive, forwarding,
    jobs,
    schedules,
    exchanges, declarations, sqs_queues,
    settings,
    preview,
    search,
    stats,
    brokers, operations,
    clients,
    transactions,
    mirrors,
    mirror_cutover,
    mirror_returns,
    reversed_mirrors,
    tier,
    history,
    group_history,
    users, sign_on,
    access_keys,
    acls,
    registry,
    asyncapi,
}
