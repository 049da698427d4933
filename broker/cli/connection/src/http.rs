//! A client for the brokers' HTTP API, for the commands that have no Kafka API. It sends the requests through the Kafka
//! port (`relay`), and continues with another broker if one fails. It uses the HTTP port only with `--url` (`direct`).

mod direct;
mod errors;
mod registry_url;
mod relay;
mod request;

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use alluvium_cli_terminal::notice::warn;
use alluvium_client::{
    connection::{Connection, ConnectionError},
    failure::{Exit, Failure},
    sasl::Credentials,
};
use alluvium_security::{sasl::Mechanism, tls};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use clap::Args;
use hyper::Uri;
use metadata::access::Secret;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use self::{direct::HttpConnection, errors::error_body};
pub use self::{
    errors::{error_code, failure},
    registry_url::RegistryUrl,
    request::{Request, encoded},
};
use crate::{context::Context, settings::Settings};

/// While no broker responds, the brokers are asked for their addresses this often.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// If a connection breaks this long into a request, the request was a long poll, and the broker was working until then.
const SERVED_AFTER: Duration = Duration::from_millis(500);

#[derive(Args, Clone, Default)]
pub struct UrlArgs {
    /// The brokers' HTTP addresses [default: go through the Kafka port]
    #[arg(long, value_name = "URL,..", value_delimiter = ',')]
    url: Vec<Uri>,
}

impl UrlArgs {
    pub fn is_given(&self) -> bool {
        !self.url.is_empty()
    }
}

struct RawResponse {
    status: u16,
    body: Bytes,
}

/// An open connection, which serves one request at a time.
enum Link {
    Http(HttpConnection),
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

/// A client for the HTTP API of one cluster.
pub struct Api {
    /// Never empty. Either all are relays (Kafka listeners, as `kafka://HOST:PORT`), or all are from `--url`.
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

impl Api {
    pub async fn connect(context: &Context, arguments: &UrlArgs) -> Result<Self, Failure> {
        let settings = &context.settings;
        if !arguments.is_given() {
            return Self::over_kafka(context).await?.ok_or_else(not_served);
        }

        if settings.uses_login() {
            let failure = Failure::usage("--url", "the token of a login goes only to its profile's brokers");
            return Err(failure.hint("leave out --url, or pass a token in ALLUVIUM_SASL_TOKEN"));
        }

        direct::check_urls(settings, &arguments.url)?;
        Self::new(settings, arguments.url.clone(), None)
    }

    /// A schema registry of any vendor. It gets only the credentials in its URL.
    pub fn of_registry(context: &Context, url: &str) -> Result<Self, Failure> {
        let registry = RegistryUrl::new(&url.parse().unwrap_or_default(), "a registry")?;
        let pair = registry.credentials.as_deref().and_then(|pair| pair.split_once(':'));
        let credentials = pair.map(|(user, password)| Credentials {
            mechanism: Mechanism::Plain,
            user: user.to_owned(),
            secret: Secret(password.to_owned().into()),
            tokens: None,
        });

        let tls = (registry.bare.scheme_str() == Some("https")).then(tls::ClientTls::default);
        let settings =
            Settings { tls, credentials, timeout_ms: context.settings.timeout_ms, ..Settings::default() };
        Self::new(&settings, vec![registry.bare], None)
    }

    /// Uses only the Kafka port. Returns `None` for Kafka, which does not serve the API.
    pub async fn over_kafka(context: &Context) -> Result<Option<Self>, Failure> {
        let settings = &context.settings;
        let Some(urls) = relay::discover(settings).await? else { return Ok(None) };
        Self::new(settings, urls, Some(Instant::now())).map(Some)
    }

    fn new(settings: &Settings, urls: Vec<Uri>, discovered: Option<Instant>) -> Result<Self, Failure> {
        let tls = settings.tls.as_ref().map(tls::ClientTls::load).transpose();

        // The first relay is the bootstrap broker, and only that is known to be reachable from here.
        let is_relayed = relay::is_relay(&urls[0]);
        let first = if is_relayed { 0 } else { alluvium_clock::entropy() as usize % urls.len() };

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
    pub async fn call(&self, item: &str, request: Request) -> Result<Value, Failure> {
        match self.send(&request).await? {
            (200..300, body) => Ok(body),
            (status, body) => Err(failure(item, status, &body)),
        }
    }

    /// Like `call`, for a response of a known shape.
    pub async fn call_for<T: DeserializeOwned>(&self, item: &str, request: Request) -> Result<T, Failure> {
        let body = self.call(item, request).await?;

        serde_json::from_value(body).map_err(|error| {
            let message = format!("{item}: the response is malformed: {error}");
            Failure::local(Exit::Failed, "BAD_RESPONSE", item, message)
        })
    }

    /// Returns the status and the body of the response. Retries while the cluster is unavailable, until the timeout.
    pub async fn send(&self, request: &Request) -> Result<(u16, Value), Failure> {
        let mut deadline = Instant::now() + self.timeout;
        let mut failed_attempts = 0;

        loop {
            let url = self.urls.borrow()[self.current.get()].clone();
            let connected_at = Cell::new(None);
            let reason = match timeout(request.timeout, self.attempt(&url, request, &connected_at)).await {
                Ok(Ok((502..=504, body))) => {
                    error_body(&body).message.unwrap_or_else(|| "the service is unavailable".to_owned())
                }
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(AttemptError::Rejected(failure))) => return Err(*failure),
                Ok(Err(AttemptError::Unavailable(reason))) => {
                    // A long poll that breaks was served until now, so the outage has only just begun.
                    if connected_at.get().is_some_and(|time| time.elapsed() > SERVED_AFTER) {
                        deadline = Instant::now() + self.timeout;
                        failed_attempts = 0;
                    }
                    reason
                }
                Err(_) => "no response in time".to_owned(),
            };

            self.move_on_from(&url);
            failed_attempts += 1;
            if failed_attempts < self.urls.borrow().len() {
                continue;
            }

            if Instant::now() >= deadline {
                return Err(unreachable(&url, &reason));
            }
            sleep(RETRY_BACKOFF).await;
            self.discover_again().await;
        }
    }

    /// Switches to the next broker, unless a concurrent request has already done so.
    fn move_on_from(&self, url: &Uri) {
        if self.is_current(url) {
            self.current.set((self.current.get() + 1) % self.urls.borrow().len());
            self.idle.borrow_mut().clear();
        }
    }

    fn is_current(&self, url: &Uri) -> bool {
        self.urls.borrow()[self.current.get()] == *url
    }

    /// Asks the brokers for their addresses again. A command that works on jobs may run for months, and outlive the nodes.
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

    /// Sends the request once. Sets `connected_at` as soon as it has a connection.
    async fn attempt(
        &self,
        url: &Uri,
        request: &Request,
        connected_at: &Cell<Option<Instant>>,
    ) -> Result<(u16, Value), AttemptError> {
        let idle = std::iter::from_fn(|| self.idle.borrow_mut().pop()).find(Link::is_open);
        let mut link = match idle {
            Some(link) => link,
            None => self.open(url).await?,
        };
        connected_at.set(Some(Instant::now()));

        let RawResponse { status, body } = match &mut link {
            Link::Http(connection) => {
                direct::exchange(connection, url, request, self.authorization().await?).await?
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

    async fn open(&self, url: &Uri) -> Result<Link, AttemptError> {
        if relay::is_relay(url) {
            return Ok(Link::Kafka(Box::new(relay::open(&self.settings, url).await?)));
        }

        let exposes_password = self.settings.credentials.is_some() && self.tls.is_none();
        if exposes_password && !direct::is_loopback(url) && !self.has_warned_of_password.replace(true) {
            warn("this command sends the password or token over HTTP, without TLS");
        }
        Ok(Link::Http(direct::open(url, self.tls.as_ref()).await?))
    }
}

fn unreachable(url: &Uri, reason: &str) -> Failure {
    let address = if relay::is_relay(url) { relay::address(url) } else { url.to_string() };
    Failure::local(Exit::Unreachable, "UNREACHABLE", &*address, format!("{address}: {reason}"))
}

fn not_served() -> Failure {
    let message = "this command needs Alluvium's HTTP API, which the broker does not serve";
    Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", "--brokers", message)
        .hint("pass the address of an Alluvium broker, version 0.3.0 or later")
}
