//! Middleware for every HTTP request: origin check, authentication, authorization and body size limit.

use std::{ops::Deref, sync::Arc};

use alluvium_config::Config;
use alluvium_protocol::ErrorCode;
use alluvium_security::sasl::Mechanism;
use alluvium_service::{
    access::{authorization::ConnectionUser, connections::ConnectionSlot, listener::Authenticator},
    broker::Broker,
    caller::Caller,
    error::ServiceError,
    memory::Budget,
    operations::{append, groups, monitoring, schemas},
    traces::RequestTrace,
};
use axum::{
    body::{Body, HttpBody, to_bytes},
    extract::{FromRequestParts, RawPathParams, Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header, request::Parts},
    middleware::Next,
    response::{IntoResponse, Response},
};

use crate::{
    Port,
    admin::{
        connection::Buffered,
        pages::{OriginPolicy, is_browser_request, text},
    },
    body::{BODY_BYTES, SMALL_BODY_BYTES, UnreadBody},
    console,
    failure::{self, HttpError},
    guests::{Guests, OfGuest},
    mqtt, registry, sign_on,
};

/// The client that sent a request.
#[derive(Clone)]
pub(super) struct User {
    pub(super) caller: Caller,
    /// Expiry time of the client's bearer token.
    pub(super) expires_ms: Option<i64>,
    pub(super) connection: Arc<Connection>,
}

/// Per-connection state, shared by the connection's requests and streams. The connection counts against the connection
/// limits until the last reference to this struct is dropped.
pub(super) struct Connection {
    /// `None` for a Kafka connection, which has its own.
    _slot: Option<ConnectionSlot>,
    user: ConnectionUser,
    pub(super) buffered: Arc<Buffered>,
}

impl User {
    pub(super) fn new(caller: Caller, slot: ConnectionSlot) -> Self {
        Self::with_slot(caller, Some(slot))
    }

    pub(super) fn of_kafka_connection(caller: Caller) -> Self {
        Self::with_slot(caller, None)
    }

    fn with_slot(caller: Caller, slot: Option<ConnectionSlot>) -> Self {
        let buffered = Buffered::new(caller.budget().charge(0));
        Self {
            caller,
            expires_ms: None,
            connection: Arc::new(Connection { _slot: slot, user: ConnectionUser::default(), buffered }),
        }
    }

    /// Whether a stream or long poll may continue: the broker is not stopping, the user still exists and the token has
    /// not expired.
    pub(super) fn may_continue(&self) -> bool {
        !self.broker.stopping.is_set()
            && !self.broker.has_deleted(&self.context)
            && self.expires_ms.is_none_or(|end| self.broker.clock.now_ms() < end)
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
    pub(super) authenticator: Option<Arc<Authenticator>>,
    pub(super) is_registry_only: bool,
    pages: OriginPolicy,
    guests: Option<Guests>,
}

pub(super) async fn admit(
    State(guard): State<Arc<Guard>>,
    user: User,
    request: Request,
    next: Next,
) -> Response {
    let (broker, path) = (Arc::clone(&user.broker), request.uri().path().to_owned());
    let connection = Arc::clone(&user.connection);
    let origin_text = text(request.headers(), header::ORIGIN);
    let is_origin_allowed = request.headers().contains_key(header::ORIGIN)
        && (guard.pages.allows(origin_text) || console::is_peer_origin(&broker, origin_text));
    let origin = if is_origin_allowed { request.headers().get(header::ORIGIN).cloned() } else { None };
    let uses_form =
        has_own_form(request.headers()) && (path == "/" || request.headers().contains_key(REQUESTED_WITH));
    let mut response =
        failure::with_error_body(guard.handle(user, request, next).await.into_response(), &path).await;
    let status = response.status();
    broker.metrics.http_requests.with_label_values(&[status.as_str()]).inc();
    let policy = HeaderValue::from_static(console::POLICY);
    response.headers_mut().entry(header::CONTENT_SECURITY_POLICY).or_insert(policy);
    let mut headers = vec![(header::X_CONTENT_TYPE_OPTIONS, "nosniff"), (header::CACHE_CONTROL, "no-store")];
    if status == StatusCode::UNAUTHORIZED {
        for challenge in guard.challenges() {
            // On a Basic challenge, a browser would show its own password dialog in place of the
            // console's form.
            let challenge = if uses_form && challenge.starts_with("Basic") {
                r#"Form realm="Alluvium""#
            } else {
                challenge
            };
            response.headers_mut().append(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
    }
    let is_unauthenticated = guard.challenges().next().is_some() && !connection.user.is_known();
    if status == StatusCode::TOO_MANY_REQUESTS
        || is_unauthenticated && status != StatusCode::SWITCHING_PROTOCOLS
    {
        // A 429 response may mean that the user has too many connections. An unauthenticated client is not subject to
        // any per-user connection limit. Close the connection in both cases.
        headers.push((header::CONNECTION, "close"));
    }
    if let Some(origin) = origin {
        response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.extend([
            (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
            (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, PUT, PATCH, DELETE"),
            (header::ACCESS_CONTROL_EXPOSE_HEADERS, "etag"),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                "authorization, baggage, content-type, idempotency-key, if-match, if-none-match, last-event-id, traceparent, tracestate, x-requested-with",
            ),
            (header::ACCESS_CONTROL_MAX_AGE, "600"),
        ]);
    }
    response
        .headers_mut()
        .extend(headers.into_iter().map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

impl Guard {
    pub(super) fn new(config: &Config, port: &Port, guests: Option<Guests>) -> Self {
        Self {
            scheme: port.scheme(),
            authenticator: port.authenticator.clone(),
            is_registry_only: port.is_registry_only,
            pages: OriginPolicy::new(config),
            guests,
        }
    }

    /// The values of `WWW-Authenticate`.
    pub(super) fn challenges(&self) -> impl Iterator<Item = &'static str> {
        let sasl = self.authenticator.as_ref().and_then(|authenticator| authenticator.current_sasl());
        let mechanisms = || sasl.iter().flat_map(|sasl| &sasl.settings.mechanisms);
        let basic = mechanisms()
            .any(|it| *it != Mechanism::OauthBearer)
            .then_some(r#"Basic realm="Alluvium", charset="UTF-8""#);
        let bearer =
            mechanisms().any(|it| *it == Mechanism::OauthBearer).then_some(r#"Bearer realm="Alluvium""#);
        basic.into_iter().chain(bearer)
    }

    async fn authenticate(&self, user: &mut User, authorization: &str) -> Result<(), ServiceError> {
        user.expires_ms = user
            .connection
            .user
            .authenticate(self.authenticator.as_ref(), &mut user.caller, authorization)
            .await?;
        Ok(())
    }

    fn check_host_and_origin(&self, broker: &Broker, headers: &HeaderMap) -> Result<(), String> {
        if self.authenticator.is_none() && is_browser_request(headers) {
            let own = monitoring::own_url(broker).and_then(|url| url.split_once("://"));
            if own.is_none_or(|(_, host)| !host.eq_ignore_ascii_case(text(headers, header::HOST))) {
                self.pages.check_host(headers)?;
            }
        }
        let origin = text(headers, header::ORIGIN);
        let is_console =
            || monitoring::own_url(broker) == Some(origin) || console::is_peer_origin(broker, origin);
        self.pages.check_origin(headers).or_else(|reason| if is_console() { Ok(()) } else { Err(reason) })
    }

    async fn handle(&self, mut user: User, request: Request, next: Next) -> Result<Response, HttpError> {
        let (mut head, body) = request.into_parts();
        let body = UnreadBody::new(body, &head.headers, Arc::clone(&user.connection.buffered));
        self.check_host_and_origin(&user.broker, &head.headers)
            .map_err(|reason| ServiceError::new(ErrorCode::PolicyViolation, reason))?;
        if head.method == Method::OPTIONS {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        if let Some(Guests { sqs, .. }) =
            self.guests.filter(|it| head.method == Method::POST && (it.sqs.claims)(&head))
        {
            describe_connection(&user, "sqs", &head.headers);
            let (headers, budget) = (head.headers.clone(), user.budget());
            let body = Box::pin(async move { body.read(&headers, sqs.max_body_bytes, &budget).await });
            let response =
                (sqs.serve)(head, body, (user.caller, &user.connection.user), self.authenticator.as_ref())
                    .await;
            return Ok((axum::Extension(OfGuest), response.map(Body::from)).into_response());
        }
        if let Some(serve) = self.guests.and_then(|guests| guests.mqtt)
            && mqtt::is_wanted(&head.headers)
        {
            return Ok(mqtt::upgrade(head, user, self.authenticator.clone(), serve).await);
        }
        describe_connection(&user, "http", &head.headers);
        if head.method == Method::GET && head.uri.path() == sign_on::PATH {
            if let Some(authenticator) = &self.authenticator {
                head.extensions.insert(Arc::clone(authenticator));
            }
            return Ok(next.run(Request::from_parts(head, Body::empty())).await);
        }

        let authenticator = self.authenticator.as_ref();
        let file = if self.is_registry_only { None } else { console::file(&head.method, head.uri.path()) };
        if file.is_none_or(console::File::is_page)
            && let Err(error) = self.authenticate(&mut user, text(&head.headers, header::AUTHORIZATION)).await
        {
            if let Some(page) = file
                && error.error == ErrorCode::SaslAuthenticationFailed
                && has_own_form(&head.headers)
            {
                return Ok((StatusCode::UNAUTHORIZED, page.respond(&user.broker, authenticator).await)
                    .into_response());
            }
            return Err(error.into());
        }
        if let Some(file) = file {
            return Ok(file.respond(&user.broker, authenticator).await);
        }
        run_authenticated(user, head, body, next).await
    }
}

/// Authorizes a request, reads its body within the memory budget, and runs its handler.
pub(super) async fn run_authenticated(
    mut user: User,
    mut head: Parts,
    body: UnreadBody,
    next: Next,
) -> Result<Response, HttpError> {
    user.caller.context.trace =
        RequestTrace::of(|name| head.headers.get_all(name).into_iter().map(HeaderValue::as_bytes));
    let (content, budget) = (authorize(&user, &mut head).await?, user.budget());
    // A client that is throttled by its quota should hold no memory. So it waits at two points: before the request
    // body is read, and after the body's memory is released.
    let payer = (content == Content::Records).then(|| user.caller.clone());
    head.extensions.insert(user);
    if let Some(payer) = &payer {
        head.extensions.insert(append::wait_for_quota(payer).await);
    }
    let max_bytes = match content {
        Content::Records | Content::Receipts => BODY_BYTES,
        Content::Schema => registry::BODY_BYTES,
        Content::Other => SMALL_BODY_BYTES,
    };
    let (body, mut memory) = body.read(&head.headers, max_bytes, &budget).await?;
    if body.is_empty() && !budget.has_capacity() {
        // A request without a body must wait for free memory too. Otherwise the responses that this user has not
        // read could pile up.
        memory.push(budget.reserve(1).await?);
    }
    let response =
        charge_response(next.run(Request::from_parts(head, Body::from(body))).await, &budget).await;
    drop(memory);
    if let Some(payer) = &payer {
        append::wait_for_quota(payer).await;
    }
    Ok(response)
}

fn describe_connection(user: &User, protocol: &'static str, headers: &HeaderMap) {
    user.context.connection.describe(protocol, "", text(headers, header::USER_AGENT));
}

const REQUESTED_WITH: &str = "x-requested-with";

/// Whether a browser opens a page, or a page's script sends the request.
fn has_own_form(headers: &HeaderMap) -> bool {
    headers.contains_key(REQUESTED_WITH) || text(headers, header::ACCEPT).contains("text/html")
}

/// The kind of request body, which determines its size limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Records,
    Receipts,
    Schema,
    Other,
}

/// Authorizes requests that may have a large body, before the body is read.
async fn authorize(user: &User, head: &mut Parts) -> Result<Content, ServiceError> {
    let parameters = RawPathParams::from_request_parts(head, &()).await;
    if head.method != Method::POST {
        return Ok(Content::Other);
    }
    let Ok(parameters) = parameters else { return Ok(Content::Other) };

    let name = |wanted: &str| parameters.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value);
    let path = head.uri.path();
    if let Some(subject) = name("subject") {
        return schemas::authorize_subject(user, subject.strip_prefix(":.:").unwrap_or(subject))
            .map(|()| Content::Schema);
    }

    let is_produce = path.starts_with("/topics/") || path.ends_with("/records");
    let topic = if is_produce { name("topic") } else { None };
    let job_queue = if name("id").is_none() { name("queue") } else { None };
    if let Some(topic) = topic.or(job_queue) {
        append::authorize_append(user, topic)
            .map_err(|error| error.of(format_args!("topic '{topic:.250}'")))?;
        return Ok(Content::Records);
    }

    if let Some(group) = name("group")
        && name("verb").is_some()
    {
        groups::authorize_join(user, group)?;
        return Ok(Content::Receipts);
    }
    Ok(Content::Other)
}

/// Charges a response to the memory budget until it has been sent. Streaming responses do their own accounting.
async fn charge_response(response: Response, budget: &Budget) -> Response {
    if response.body().size_hint().exact().is_none_or(|bytes| bytes == 0) {
        return response;
    }
    let (head, body) = response.into_parts();
    let bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    // Copy a large body to free the spare capacity left by buffer doubling.
    let bytes = if bytes.len() > 1 << 20 { bytes::Bytes::copy_from_slice(&bytes) } else { bytes };
    Response::from_parts(head, Body::from(budget.charge(bytes.len()).attach(bytes)))
}
