//! A client for the brokers' HTTP API, for the commands that have no Kafka API. It sends the requests through the Kafka
//! port (`relay`), and continues with another broker if one fails. It uses the HTTP port only with `--url`.

mod relay;

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use alluvium_api::error::Failure as ErrorBody;
use alluvium_client::{
    connection::{Connection, ConnectionError},
    failure::{Exit, Failure},
};
use alluvium_protocol::ErrorCode;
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
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use crate::{
    connection::{context::Context, settings::Settings},
    terminal::notice::warn,
};

const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// A broker that does not respond within this time, beyond the wait that a request asks for, counts as failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// While no broker responds, the brokers are asked for their addresses this often.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

#[derive(Args, Clone, Default)]
pub(crate) struct UrlArgs {
    /// The brokers' HTTP addresses [default: go through the Kafka port]
    #[arg(long, value_name = "URL,..", value_delimiter = ',')]
    url: Vec<Uri>,
}

impl UrlArgs {
    pub(crate) fn is_given(&self) -> bool {
        !self.url.is_empty()
    }
}

/// Encodes a path segment or a query value.
pub(crate) fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

/// A request that is safe to repeat.
pub(crate) struct Request {
    method: Method,
    path: String,
    body: Bytes,
    /// How long to wait for one broker.
    pub(crate) timeout: Duration,
    idempotency_key: String,
}

impl Request {
    /// `path` follows `/v1/`.
    pub(crate) fn new(method: Method, path: String) -> Self {
        Self::at_root(method, format!("v1/{path}"))
    }

    /// `path` follows `/`, as in the schema registry's API.
    pub(crate) fn at_root(method: Method, path: String) -> Self {
        let idempotency_key = uuid::Uuid::new_v4().to_string();
        Self { method, path, body: Bytes::new(), timeout: ATTEMPT_TIMEOUT, idempotency_key }
    }

    pub(crate) fn with(mut self, name: &str, value: Option<impl ToString>) -> Self {
        if let Some(value) = value {
            let separator = if self.path.contains('?') { '&' } else { '?' };
            self.path = format!("{}{separator}{name}={}", self.path, encoded(&value.to_string()));
        }
        self
    }

    pub(crate) fn waiting(self, wait: Duration) -> Self {
        Self { timeout: self.timeout + wait, ..self }.with("wait", Some(format!("{}ms", wait.as_millis())))
    }

    pub(crate) fn body(self, body: impl Into<Bytes>) -> Self {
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

/// Why an attempt got no response.
enum AttemptError {
    /// Another broker, or a later attempt, may succeed.
    Unavailable(String),
    /// The credentials or the TLS files are invalid.
    Rejected(Box<Failure>),
}

impl From<String> for AttemptError {
    fn from(reason: String) -> Self {
        Self::Unavailable(reason)
    }
}

impl From<ConnectionError> for AttemptError {
    fn from(error: ConnectionError) -> Self {
        match error {
            ConnectionError::Rejected(failure) => Self::Rejected(failure),
            other => Self::Unavailable(other.to_string()),
        }
    }
}

pub(crate) struct Api {
    /// Never empty. Either all are relays, or none is.
    urls: RefCell<Vec<Uri>>,
    settings: Settings,
    /// When the brokers were last asked for their addresses. `None` if the user gave the URLs.
    discovered: Option<Cell<Instant>>,
    /// The index of the URL in use.
    current: Cell<usize>,
    /// Open connections to that URL.
    idle: RefCell<Vec<Link>>,
    tls: Option<Arc<rustls::ClientConfig>>,
    has_warned_of_password: Cell<bool>,
    /// How long a request is retried.
    timeout: Duration,
}

fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|it: IpAddr| it.is_loopback())
}

fn http_scheme(settings: &Settings) -> &'static str {
    if settings.tls.is_some() { "https" } else { "http" }
}

impl Api {
    pub(crate) async fn connect(context: &Context, arguments: &UrlArgs) -> Result<Self, Failure> {
        let settings = &context.settings;
        if !arguments.is_given() {
            return Self::over_kafka(context).await?.ok_or_else(not_served);
        }

        if settings.uses_login() {
            let failure = Failure::usage("--url", "the token of a login goes only to its profile's brokers");
            return Err(failure.hint("leave out --url, or pass a token in ALLUVIUM_SASL_TOKEN"));
        }
        check_urls(settings, &arguments.url)?;
        Self::new(settings, arguments.url.clone(), None)
    }

    /// Uses only the Kafka port. Returns `None` for Kafka, which does not serve the API.
    pub(crate) async fn over_kafka(context: &Context) -> Result<Option<Self>, Failure> {
        let settings = &context.settings;
        let Some(urls) = relay::discover(settings).await? else { return Ok(None) };
        Self::new(settings, urls, Some(Instant::now())).map(Some)
    }

    fn new(settings: &Settings, urls: Vec<Uri>, discovered: Option<Instant>) -> Result<Self, Failure> {
        let tls = settings.tls.as_ref().map(tls::ClientTls::load).transpose();

        // Only the first relay is known to be reachable from here.
        let is_relayed = relay::is_relay(&urls[0]);
        let first = if is_relayed { 0 } else { alluvium_service::clock::entropy() as usize % urls.len() };

        Ok(Self {
            current: Cell::new(first),
            urls: urls.into(),
            settings: settings.clone(),
            discovered: discovered.map(Cell::new),
            idle: RefCell::default(),
            tls: tls.map_err(|cause| Failure::usage("-X", cause))?,
            has_warned_of_password: Cell::new(false),
            timeout: Duration::from_millis(settings.timeout_ms),
        })
    }

    /// Sends a request, and fails unless it succeeds. `item` names what it concerns.
    pub(crate) async fn call(&self, item: &str, request: Request) -> Result<Value, Failure> {
        match self.send(&request).await? {
            (200..300, body) => Ok(body),
            (status, body) => Err(failure(item, status, &body)),
        }
    }

    /// Like `call`, for a response of a known shape.
    pub(crate) async fn call_for<T: DeserializeOwned>(
        &self,
        item: &str,
        request: Request,
    ) -> Result<T, Failure> {
        serde_json::from_value(self.call(item, request).await?).map_err(|error| {
            Failure::local(
                Exit::Failed,
                "BAD_RESPONSE",
                item,
                format!("{item}: the response is malformed: {error}"),
            )
        })
    }

    /// Returns the status and the body of the response. Retries while the cluster is unavailable, until the timeout.
    pub(crate) async fn send(&self, request: &Request) -> Result<(u16, Value), Failure> {
        let (mut deadline, mut attempts) = (Instant::now() + self.timeout, 0);
        loop {
            let (at, connected) = (self.current.get(), Cell::new(None));
            let url = self.urls.borrow()[at].clone();
            let reason = match timeout(request.timeout, self.attempt(&url, request, &connected)).await {
                Ok(Ok((502..=504, body))) => {
                    error_body(&body).message.unwrap_or_else(|| "the service is unavailable".to_owned())
                }
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(AttemptError::Rejected(failure))) => return Err(*failure),
                Ok(Err(AttemptError::Unavailable(reason))) => {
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
                let url = if relay::is_relay(&url) { relay::address(&url) } else { url.to_string() };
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

        // The bootstrap brokers may be the ones that are gone.
        let mut settings = self.settings.clone();
        for url in self.urls.borrow().iter() {
            if !settings.brokers.contains(&relay::address(url)) {
                settings.brokers.push(relay::address(url));
            }
        }

        let Ok(Ok(Some(urls))) = timeout(DISCOVERY_INTERVAL, relay::discover(&settings)).await else {
            return;
        };
        if urls != *self.urls.borrow() {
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
    ) -> Result<(u16, Value), AttemptError> {
        let idle = std::iter::from_fn(|| self.idle.borrow_mut().pop()).find(Link::is_open);
        let mut link = match idle {
            Some(link) => link,
            None => self.open(url).await?,
        };
        connected.set(Some(Instant::now()));

        let RawResponse { status, body } = match &mut link {
            Link::Http(connection) => {
                self.exchange(connection, url, request, self.authorization().await?).await?
            }
            Link::Kafka(connection) => relay::exchange(connection, request).await?,
        };
        if self.is_current(url) {
            self.idle.borrow_mut().push(link);
        }

        match serde_json::from_slice(&body) {
            Err(_) if (200..300).contains(&status) && !body.is_empty() => {
                Err(AttemptError::Unavailable("the response is not JSON".to_owned()))
            }
            json => Ok((status, json.unwrap_or_default())),
        }
    }

    /// The value of the header `Authorization`.
    async fn authorization(&self) -> Result<Option<String>, AttemptError> {
        let token = self
            .settings
            .current_token()
            .await
            .map_err(|failure| AttemptError::Rejected(Box::new(failure)))?;
        if let Some(token) = token {
            return Ok(Some(format!("Bearer {token}")));
        }

        let Some(credentials) = &self.settings.credentials else { return Ok(None) };
        let pair = [credentials.user.as_bytes(), b":", &credentials.secret.0].concat();
        Ok(Some(format!("Basic {}", BASE64_STANDARD.encode(pair))))
    }

    async fn exchange(
        &self,
        connection: &mut SendRequest<Full<Bytes>>,
        url: &Uri,
        request: &Request,
        authorization: Option<String>,
    ) -> Result<RawResponse, String> {
        let mut head = hyper::Request::builder()
            .method(&request.method)
            .uri(format!("{}/{}", url.path().trim_end_matches('/'), request.path))
            .header(header::HOST, url.authority().map_or("", |it| it.as_str()))
            .header("idempotency-key", &request.idempotency_key);
        if let Some(authorization) = authorization {
            head = head.header(header::AUTHORIZATION, authorization);
        }
        let sent = head.body(Full::new(request.body.clone())).map_err(|it| it.to_string())?;
        connection.ready().await.map_err(|it| it.to_string())?;
        let (head, body) = connection.send_request(sent).await.map_err(|it| it.to_string())?.into_parts();
        let body =
            Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|it| it.to_string())?.to_bytes();
        Ok(RawResponse { status: head.status.as_u16(), body })
    }

    async fn open(&self, url: &Uri) -> Result<Link, AttemptError> {
        if relay::is_relay(url) {
            return Ok(Link::Kafka(Box::new(relay::open(&self.settings, url).await?)));
        }
        Ok(self.open_http(url).await?)
    }

    async fn open_http(&self, url: &Uri) -> Result<Link, String> {
        let host = url.host().unwrap_or_default();
        let port = url.port_u16().unwrap_or(if self.tls.is_some() { 443 } else { 80 });
        let address = format!("{host}:{port}");
        let exposes_password = self.settings.credentials.is_some() && self.tls.is_none();
        if exposes_password && !is_loopback(host) && !self.has_warned_of_password.replace(true) {
            warn("this command sends the password or token over HTTP, without TLS");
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

fn check_urls(settings: &Settings, urls: &[Uri]) -> Result<(), Failure> {
    let scheme = http_scheme(settings);
    if let Some(url) = urls.iter().find(|url| url.scheme_str() != Some(scheme) || url.host().is_none()) {
        let hint = "a URL such as http://127.0.0.1:8082; with TLS (-X ca=FILE), it must start with https";
        return Err(Failure::usage("--url", format!("'{url}' is not an {scheme} URL")).hint(hint));
    }
    Ok(())
}

fn not_served() -> Failure {
    let message = "this command needs Alluvium's HTTP API, which the broker does not serve";
    Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", "--brokers", message)
        .hint("pass the address of an Alluvium broker, version 0.3.0 or later")
}

pub(crate) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(crate) fn number(value: &Value) -> i64 {
    value.as_i64().unwrap_or_default()
}

/// The code that an object's field `error` names.
pub(crate) fn error_code(body: &Value) -> Option<ErrorCode> {
    code_named(&error_body(body).error?)
}

fn code_named(name: &str) -> Option<ErrorCode> {
    (-1..200).filter_map(ErrorCode::from_number).find(|code| code.name() == name)
}

/// Reads the body of an error response. One of another shape has neither a name nor a message.
fn error_body(body: &Value) -> ErrorBody {
    ErrorBody::deserialize(body).unwrap_or_default()
}

/// The failure that an error response stands for.
pub(crate) fn failure(item: &str, status: u16, body: &Value) -> Failure {
    let ErrorBody { error: name, message } = error_body(body);
    let message = message.unwrap_or_else(|| format!("HTTP status {status}"));
    if status == 404 && message.contains("/v1/openapi.json") {
        let message = "the broker does not have this feature, or --url is not its HTTP address";
        return Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", item, message)
            .hint("upgrade all nodes first");
    }

    let exit = match status {
        400 | 413 | 422 => Exit::Usage,
        401 | 403 => Exit::Denied,
        404 => Exit::NotFound,
        _ => Exit::Failed,
    };
    let mut failure = Failure::local(exit, name.as_deref().unwrap_or("HTTP"), item, message);
    failure.code = name.as_deref().and_then(code_named).map(ErrorCode::number);
    failure
}
