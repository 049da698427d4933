//! What every request goes through: the page that sent it, who sent it, whether that user may, and how large it is.

use std::{
    ops::Deref,
    sync::{Arc, Mutex},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    access::{
        Asker,
        connections::{Place, UserPlace},
        listener::Entrance,
        quotas::Account,
    },
    budget::Budget,
    caller::Caller,
    config::Config,
    error::Refused,
};
use axum::{
    body::{Body, HttpBody, to_bytes},
    extract::{FromRequestParts, RawPathParams, Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header, request::Parts},
    middleware::Next,
    response::{IntoResponse, Response},
};
use replication::access::Quota;
use tokio::time::sleep;

use super::{
    Port,
    body::{BODY_BYTES, SMALL_BODY_BYTES, Unread},
    failure,
};
use crate::{
    admin::{
        connection::Buffered,
        pages::{Pages, is_of_a_browser, text},
    },
    failure::HttpError,
};

/// The client of a request.
#[derive(Clone)]
pub(super) struct User {
    pub(super) caller: Caller,
    /// When its token expires.
    pub(super) expires_ms: Option<i64>,
    pub(super) connection: Arc<Connection>,
}

/// A connection, which is counted as long as something works for it.
pub(super) struct Connection {
    _place: Place,
    /// For the user of its last request.
    pub(super) of_user: Mutex<Option<UserPlace>>,
    pub(super) buffered: Arc<Buffered>,
}

impl User {
    pub(super) fn new(caller: Caller, place: Place) -> Self {
        let buffered = Buffered::new(caller.budget().charge(0));
        Self {
            caller,
            expires_ms: None,
            connection: Arc::new(Connection { _place: place, of_user: Mutex::default(), buffered }),
        }
    }

    /// Whether a stream may go on.
    pub(super) fn is_welcome(&self) -> bool {
        !self.broker.stopping.is_set()
            && !self.context.is_deleted(&self.broker)
            && self.expires_ms.is_none_or(|end| self.broker.clock.now_ms() < end)
    }
}

/// Counts bytes against a quota. Returns how long its account is in debt.
pub(super) fn charge(caller: &Caller, quota: Quota, bytes: usize) -> Duration {
    Account::of(&caller.broker, &caller.context, quota).map_or(Duration::ZERO, |it| it.take(bytes as f64))
}

/// The same, and waits that long.
pub(super) async fn pay(caller: &Caller, quota: Quota, bytes: usize) {
    let delay = charge(caller, quota, bytes);
    if !delay.is_zero() {
        caller.broker.metrics.throttle("HTTP", delay);
        sleep(delay).await;
    }
}

impl Deref for User {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

impl<S: Sync> FromRequestParts<S> for User {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, StatusCode> {
        parts.extensions.remove().ok_or(StatusCode::INTERNAL_SERVER_ERROR)
    }
}

pub(super) struct Guard {
    pub(super) scheme: &'static str,
    pub(super) entrance: Option<Arc<Entrance>>,
    pages: Pages,
}

pub(super) async fn admit(
    State(guard): State<Arc<Guard>>,
    user: User,
    request: Request,
    next: Next,
) -> Response {
    let (broker, path) = (Arc::clone(&user.broker), request.uri().path().to_owned());
    let connection = Arc::clone(&user.connection);
    let origin = request
        .headers()
        .get(header::ORIGIN)
        .filter(|_| guard.pages.allows(text(request.headers(), header::ORIGIN)))
        .cloned();
    let mut response = failure::worded(guard.pass(user, request, next).await.into_response(), &path).await;
    let status = response.status();
    broker.metrics.http_requests.with_label_values(&[status.as_str()]).inc();
    let mut headers = vec![
        (header::CONTENT_SECURITY_POLICY, "default-src 'self'; frame-ancestors 'none'"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    for challenge in guard.challenges().filter(|_| status == StatusCode::UNAUTHORIZED) {
        response.headers_mut().append(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
    }
    let is_stranger =
        guard.challenges().next().is_some() && alluvium_service::queues::lock(&connection.of_user).is_none();
    if status == StatusCode::TOO_MANY_REQUESTS || is_stranger && status != StatusCode::SWITCHING_PROTOCOLS {
        // it may be one connection too many of its user, or counts for no user at all
        headers.push((header::CONNECTION, "close"));
    }
    if let Some(origin) = origin {
        response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.extend([
            (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
            (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, PATCH, DELETE"),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                "authorization, content-type, idempotency-key, last-event-id",
            ),
        ]);
    }
    response
        .headers_mut()
        .extend(headers.into_iter().map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

impl Guard {
    pub(super) fn new(config: &Config, port: &Port) -> Self {
        Self { scheme: port.scheme(), entrance: port.entrance.clone(), pages: Pages::new(config) }
    }

    fn check_page(&self, headers: &HeaderMap) -> Result<(), String> {
        if self.entrance.is_none() && is_of_a_browser(headers) {
            self.pages.check_host(headers)?;
        }
        self.pages.check_origin(headers)
    }

    async fn pass(&self, mut user: User, request: Request, next: Next) -> Result<Response, HttpError> {
        let (mut head, body) = request.into_parts();
        let body = Unread::new(body, &head.headers, Arc::clone(&user.connection.buffered));
        self.check_page(&head.headers).map_err(|reason| Refused::new(ErrorCode::PolicyViolation, reason))?;
        if head.method == Method::OPTIONS {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        self.authenticate(&mut user, text(&head.headers, header::AUTHORIZATION)).await?;
        let (content, budget) = (authorize(&user, &mut head).await?, user.budget());
        // A client over its quota waits before and after its body takes memory, never meanwhile.
        let payer = (content == Content::Records).then(|| user.caller.clone());
        let wait_for_quota = async || {
            if let Some(payer) = &payer {
                pay(payer, Quota::Produce, 0).await;
            }
        };
        head.extensions.insert(user);
        wait_for_quota().await;
        let most = if content == Content::Other { SMALL_BODY_BYTES } else { BODY_BYTES };
        let (body, mut memory) = body.read(&head.headers, most, &budget).await?;
        if body.is_empty() && !budget.has_room() {
            // its response would add to those that this user has not read
            memory.push(budget.reserve(1).await?);
        }
        let response = counted(next.run(Request::from_parts(head, Body::from(body))).await, &budget).await;
        drop(memory);
        wait_for_quota().await;
        Ok(response)
    }
}

/// What a request's body has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Records,
    Receipts,
    Other,
}

/// Checks the permission of a request that may have a large body, before that is read.
async fn authorize(user: &User, head: &mut Parts) -> Result<Content, Refused> {
    let names =
        RawPathParams::from_request_parts(head, &()).await.ok().filter(|_| head.method == Method::POST);
    let name =
        |wanted: &str| names.iter().flatten().find(|(name, _)| *name == wanted).map(|(_, value)| value);
    let (asker, path) = (Asker::new(&user.broker, &user.context), head.uri.path());
    match (name("topic"), name("group").filter(|_| name("verb").is_some())) {
        (Some(topic), _) if path.starts_with("/topics/") || path.ends_with("/records") => {
            asker
                .writes(topic)
                .map_err(|code| Refused::from(code).of(format_args!("topic '{topic:.250}'")))?;
            Ok(Content::Records)
        }
        (_, Some(group)) => Ok(asker.joins(group).map(|()| Content::Receipts)?),
        _ => Ok(Content::Other),
    }
}

/// Counts a response against the budget until it is written. Streams count their records themselves.
async fn counted(response: Response, budget: &Budget) -> Response {
    if response.body().size_hint().exact().is_none_or(|bytes| bytes == 0) {
        return response;
    }
    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    // a buffer that has grown by doubling keeps its whole capacity
    let bytes = if bytes.len() > 1 << 20 { bytes::Bytes::copy_from_slice(&bytes) } else { bytes };
    Response::from_parts(head, Body::from(budget.charge(bytes.len()).attach(bytes)))
}
