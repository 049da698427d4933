//! A client for the brokers' HTTP API, for the commands that have no Kafka API. It asks a broker for the URLs, and
//! continues with another broker if one fails. If no broker has a URL, it sends the requests to the Kafka port (`relay`).

mod relay;

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use alluvium_client::{
    Client,
    connection::Connection,
    failure::{Exit, Failure},
};
use alluvium_protocol::{ErrorCode, messages::describe_cluster::DescribeClusterRequest};
use alluvium_security::tls;
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{
    Method, Uri,
    client::conn::http1::{SendRequest, handshake},
    header,
};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use super::{Context, settings::Settings};

const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// A broker that does not respond within this time, beyond the wait that a request asks for, counts as failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// While no broker responds, the brokers are asked for their URLs this often.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

#[derive(Args, Clone)]
pub(super) struct UrlArgs {
    /// The brokers' HTTP addresses [default: those that the brokers advertise]
    #[arg(long, value_name = "URL,..", value_delimiter = ',')]
    url: Vec<Uri>,
}

impl UrlArgs {
    pub(super) fn is_given(&self) -> bool {
        !self.url.is_empty()
    }
}

/// Encodes a path segment or a query value.
pub(super) fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// A request that is safe to repeat.
pub(super) struct Request {
    method: Method,
    path: String,
    body: Bytes,
    /// How long to wait for one broker.
    pub(super) timeout: Duration,
    idempotency_key: String,
}

impl Request {
    /// `path` follows `/v1/`.
    pub(super) fn new(method: Method, path: String) -> Self {
        Self::at_root(method, format!("v1/{path}"))
    }

    /// `path` follows `/`, as in the schema registry's API.
    pub(super) fn at_root(method: Method, path: String) -> Self {
        let idempotency_key = uuid::Uuid::new_v4().to_string();
        Self { method, path, body: Bytes::new(), timeout: ATTEMPT_TIMEOUT, idempotency_key }
    }

    pub(super) fn with(mut self, name: &str, value: Option<impl ToString>) -> Self {
        if let Some(value) = value {
            let separator = if self.path.contains('?') { '&' } else { '?' };
            self.path = format!("{}{separator}{name}={}", self.path, encoded(&value.to_string()));
        }
        self
    }

    pub(super) fn waiting(self, wait: Duration) -> Self {
        Self { timeout: self.timeout + wait, ..self }.with("wait", Some(format!("{}ms", wait.as_millis())))
    }

    pub(super) fn body(self, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..self }
    }
}

struct RawResponse {
    status: u16,
    body: Bytes,
}

/// An open connection, which serves one request at a time.
enum Link {
    Http(SendRequest<Full<Bytes>>),
    Kafka(Box<Connection>),
}

impl Link {
    fn is_open(&self) -> bool {
        match self {
            Self::Http(connection) => !connection.is_closed(),
            Self::Kafka(connection) => connection.is_open(),
        }
    }
}

pub(super) struct Api {
    urls: RefCell<Vec<Uri>>,
    settings: Settings,
    /// When the brokers were last asked for their URLs. `None` if the user gave the URLs.
    discovered: Option<Cell<Instant>>,
    /// The index of the URL in use.
    current: Cell<usize>,
    /// Open connections to that URL.
    idle: RefCell<Vec<Link>>,
    tls: Option<Arc<rustls::ClientConfig>>,
    authorization: Option<String>,
    /// How long a request is retried.
    timeout: Duration,
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|it: IpAddr| it.is_loopback())
}

impl Api {
    pub(super) async fn connect(context: &Context, arguments: &UrlArgs) -> Result<Self, Failure> {
        let settings = &context.settings;
        let urls = if arguments.url.is_empty() { discover(settings).await? } else { arguments.url.clone() };
        if urls.is_empty() {
            return Self::over_kafka(context).await?.ok_or_else(no_address);
        }

        let scheme = if settings.tls.is_some() { "https" } else { "http" };
        if let Some(url) = urls.iter().find(|it| it.scheme_str() != Some(scheme) || it.host().is_none()) {
            let hint = "a URL such as http://127.0.0.1:8082; with -X tls=true, it must start with https";
            return Err(Failure::usage("--url", format!("'{url}' is not an {scheme} URL")).hint(hint));
        }
        let authorization = settings.credentials.as_ref().map(|it| {
            match (&*it.user, String::from_utf8_lossy(&it.secret.0)) {
                ("", token) => format!("Bearer {token}"),
                (user, password) => format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}"))),
            }
        });
        if authorization.is_some() && scheme == "http" && !urls.iter().filter_map(Uri::host).all(is_loopback)
        {
            context.terminal.warn("this command sends the password or token over HTTP, without TLS");
        }
        Ok(Self {
            current: Cell::new(alluvium_service::clock::entropy() as usize % urls.len()),
            urls: urls.into(),
            settings: settings.clone(),
            discovered: arguments.url.is_empty().then(|| Instant::now().into()),
            idle: RefCell::default(),
            tls: settings
                .tls
                .as_ref()
                .map(|it| it.load())
                .transpose()
                .map_err(|cause| Failure::usage("-X", cause))?,
            authorization,
            timeout: Duration::from_millis(settings.timeout_ms),
        })
    }

    /// Uses only the Kafka port. Returns `None` for Kafka and older versions, which do not serve the API there.
    pub(super) async fn over_kafka(context: &Context) -> Result<Option<Self>, Failure> {
        let settings = &context.settings;
        let urls = relay::discover(settings).await?;
        if urls.is_empty() {
            return Ok(None);
        }

        Ok(Some(Self {
            current: Cell::new(0),
            urls: urls.into(),
            settings: settings.clone(),
            discovered: Some(Instant::now().into()),
            idle: RefCell::default(),
            tls: None,
            authorization: None,
            timeout: Duration::from_millis(settings.timeout_ms),
        }))
    }

    fn is_relayed(&self) -> bool {
        self.urls.borrow()[0].scheme_str() == Some(relay::SCHEME)
    }

    /// Sends a request, and fails unless it succeeds. `item` names what it concerns.
    pub(super) async fn call(&self, item: &str, request: Request) -> Result<Value, Failure> {
        match self.send(&request).await? {
            (200..300, body) => Ok(body),
            (status, body) => Err(failure(item, status, &body)),
        }
    }

    /// Returns the status and the body of the response. Retries while the cluster is unavailable, until the timeout.
    pub(super) async fn send(&self, request: &Request) -> Result<(u16, Value), Failure> {
        let (mut deadline, mut attempts) = (Instant::now() + self.timeout, 0);
        loop {
            let (at, connected) = (self.current.get(), Cell::new(None));
            let url = self.urls.borrow()[at].clone();
            let reason = match timeout(request.timeout, self.attempt(&url, request, &connected)).await {
                Ok(Ok((502..=504, body))) => {
                    body["message"].as_str().unwrap_or("the service is unavailable").to_owned()
                }
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(reason)) => {
                    // A long poll that breaks was served until now, so the outage has only just begun.
                    if connected.get().is_some_and(|it: Instant| it.elapsed() > 5 * RETRY_BACKOFF) {
                        (deadline, attempts) = (Instant::now() + self.timeout, 0);
                    }
                    reason
                }
                Err(_) => "no response in time".to_owned(),
            };
            let count = self.urls.borrow().len();
            if self.is_current(&url) {
                self.current.set((self.current.get() + 1) % count);
                self.idle.borrow_mut().clear();
            }
            attempts += 1;
            if attempts >= count && Instant::now() >= deadline {
                let url = url.to_string();
                return Err(Failure::local(
                    Exit::Unreachable,
                    "UNREACHABLE",
                    &*url,
                    format!("{url}: {reason}"),
                ));
            }
            if attempts >= count {
                sleep(RETRY_BACKOFF).await;
                self.discover_again().await;
            }
        }
    }

    fn is_current(&self, url: &Uri) -> bool {
        self.urls.borrow()[self.current.get()] == *url
    }

    /// A worker runs for months, during which the nodes may be replaced.
    async fn discover_again(&self) {
        let Some(last) = &self.discovered else { return };
        if last.get().elapsed() < DISCOVERY_INTERVAL {
            return;
        }
        last.set(Instant::now());

        let discovering = async {
            if self.is_relayed() {
                relay::discover(&self.settings).await
            } else {
                discover(&self.settings).await
            }
        };
        let Ok(Ok(mut urls)) = timeout(DISCOVERY_INTERVAL, discovering).await else { return };
        urls.retain(|it| it.scheme() == self.urls.borrow()[0].scheme());
        if !urls.is_empty() && urls != *self.urls.borrow() {
            self.current.set(0);
            self.urls.replace(urls);
            self.idle.borrow_mut().clear();
        }
    }

    async fn attempt(
        &self,
        url: &Uri,
        request: &Request,
        connected: &Cell<Option<Instant>>,
    ) -> Result<(u16, Value), String> {
        let idle = std::iter::from_fn(|| self.idle.borrow_mut().pop()).find(Link::is_open);
        let mut link = match idle {
            Some(link) => link,
            None => self.open(url).await?,
        };
        connected.set(Some(Instant::now()));

        let RawResponse { status, body } = match &mut link {
            Link::Http(connection) => self.exchange(connection, url, request).await?,
            Link::Kafka(connection) => relay::exchange(connection, request).await?,
        };
        if self.is_current(url) {
            self.idle.borrow_mut().push(link);
        }

        match serde_json::from_slice(&body) {
            Err(_) if (200..300).contains(&status) && !body.is_empty() => {
                Err("the response is not JSON".to_owned())
            }
            json => Ok((status, json.unwrap_or_default())),
        }
    }

    async fn exchange(
        &self,
        connection: &mut SendRequest<Full<Bytes>>,
        url: &Uri,
        request: &Request,
    ) -> Result<RawResponse, String> {
        let mut head = hyper::Request::builder()
            .method(&request.method)
            .uri(format!("{}/{}", url.path().trim_end_matches('/'), request.path))
            .header(header::HOST, url.authority().map_or("", |it| it.as_str()))
            .header("idempotency-key", &request.idempotency_key);
        if let Some(authorization) = &self.authorization {
            head = head.header(header::AUTHORIZATION, authorization);
        }
        let sent = head.body(Full::new(request.body.clone())).map_err(|it| it.to_string())?;
        connection.ready().await.map_err(|it| it.to_string())?;
        let (head, body) = connection.send_request(sent).await.map_err(|it| it.to_string())?.into_parts();
        let body =
            Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|it| it.to_string())?.to_bytes();
        Ok(RawResponse { status: head.status.as_u16(), body })
    }

    async fn open(&self, url: &Uri) -> Result<Link, String> {
        let port = url.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let address = format!("{}:{port}", url.host().unwrap_or_default());
        if self.is_relayed() {
            return Ok(Link::Kafka(Box::new(relay::open(&self.settings, &address).await?)));
        }

        let stream = TcpStream::connect(&address).await.map_err(|it| it.to_string())?;
        stream.set_nodelay(true).map_err(|it| it.to_string())?;
        match &self.tls {
            Some(config) => start(tls::call(Arc::clone(config), stream, &address).await?).await,
            None => start(stream).await,
        }
    }
}

async fn start(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Result<Link, String> {
    let (sender, connection) = handshake(TokioIo::new(stream)).await.map_err(|it| it.to_string())?;
    tokio::spawn(connection);
    Ok(Link::Http(sender))
}

async fn discover(settings: &Settings) -> Result<Vec<Uri>, Failure> {
    let request = DescribeClusterRequest { include_http_urls: true, ..Default::default() };
    let brokers = Client::connect(settings).await?.request(&request).await?.brokers;
    let urls = brokers.iter().filter_map(|broker| {
        let url: Uri = broker.http_url.parse().ok()?;
        // The loopback address of another machine would lead to a different server.
        (!is_loopback(url.host()?) || is_loopback(&broker.host)).then_some(url)
    });
    Ok(urls.collect())
}

fn no_address() -> Failure {
    let message = "this command needs the HTTP API, and no broker advertises an address for it that is reachable from here";
    Failure::local(Exit::Unreachable, "UNREACHABLE", "--url", message)
        .hint("pass --url, or set http.listen and http.advertised.url on the brokers")
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or_default()
}

/// The code that an object's field `error` names.
pub(super) fn error_code(body: &Value) -> Option<ErrorCode> {
    let name = body["error"].as_str()?;
    (-1..200).filter_map(ErrorCode::from_number).find(|it| it.name() == name)
}

/// The failure that an error response stands for.
pub(super) fn failure(item: &str, status: u16, body: &Value) -> Failure {
    let message = body["message"].as_str().map_or_else(|| format!("HTTP status {status}"), str::to_owned);
    if status == 404 && message.contains("/v1/openapi.json") {
        let message = "the broker does not have this feature, or --url is not its HTTP address";
        return Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", item, message)
            .hint("upgrade all nodes first");
    }
    let name = body["error"].as_str().unwrap_or("HTTP");
    let exit = match status {
        400 | 413 | 422 => Exit::Usage,
        401 | 403 => Exit::Denied,
        404 => Exit::NotFound,
        _ => Exit::Failed,
    };
    let mut failure = Failure::local(exit, name, item, message);
    failure.code = error_code(body).map(ErrorCode::number);
    failure
}
