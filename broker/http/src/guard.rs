//! Middleware for every HTTP request. It checks the origin, passes other protocols to their front ends, authenticates
//! the client and serves the console's files. It then adds the headers that all responses have.

mod authenticated;
mod user;

use std::sync::Arc;

use alluvium_config::Config;
use alluvium_protocol::ErrorCode;
use alluvium_security::sasl::Mechanism;
use alluvium_service::{
    access::listener::Authenticator, broker::Broker, error::ServiceError, operations::monitoring,
};
use axum::{
    Extension,
    body::Body,
    extract::{Request, State},
    http::{HeaderMap, HeaderValue, Method, StatusCode, header, request::Parts},
    middleware::Next,
    response::{IntoResponse, Response},
};

pub(crate) use self::{authenticated::run_authenticated, user::User};
use crate::{
    Port,
    admin::pages::{OriginPolicy, is_browser_request, text},
    body::UnreadBody,
    console,
    failure::{self, HttpError},
    guests::{Guests, OfGuest, RequestGuest},
    mqtt, sign_on,
};

/// The header with which the console's scripts mark their requests.
const REQUESTED_WITH: &str = "x-requested-with";

const BASIC_CHALLENGE: &str = r#"Basic realm="Alluvium", charset="UTF-8""#;
const BEARER_CHALLENGE: &str = r#"Bearer realm="Alluvium""#;
/// Replaces `BASIC_CHALLENGE` for the console, because a browser would show its own password dialog in place of the form.
const FORM_CHALLENGE: &str = r#"Form realm="Alluvium""#;

/// What the middleware knows about its port.
pub(super) struct Guard {
    pub(super) scheme: &'static str,
    pub(super) is_registry_only: bool,
    authenticator: Option<Arc<Authenticator>>,
    origins: OriginPolicy,
    /// The front ends of the other protocols on this port. The schema registry's own port has none.
    guests: Option<Guests>,
}

/// Handles a request, counts it, and completes its response.
pub(super) async fn admit(
    State(guard): State<Arc<Guard>>,
    user: User,
    request: Request,
    next: Next,
) -> Response {
    let broker = Arc::clone(&user.broker);
    let connection = Arc::clone(&user.connection);
    let path = request.uri().path().to_owned();
    let allowed_origin = guard.allowed_origin(&broker, request.headers());
    let uses_form =
        has_own_form(request.headers()) && (path == "/" || request.headers().contains_key(REQUESTED_WITH));

    let response = guard.handle(user, request, next).await.into_response();
    let mut response = failure::with_error_body(response, &path).await;
    let status = response.status();
    broker.metrics.http_requests.with_label_values(&[status.as_str()]).inc();

    let headers = response.headers_mut();
    headers.entry(header::CONTENT_SECURITY_POLICY).or_insert(HeaderValue::from_static(console::POLICY));
    if status == StatusCode::UNAUTHORIZED {
        for challenge in guard.challenges() {
            let challenge =
                if uses_form && challenge == BASIC_CHALLENGE { FORM_CHALLENGE } else { challenge };
            headers.append(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
    }
    let is_cross_origin = allowed_origin.is_some();
    if let Some(origin) = allowed_origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    }
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.append(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));

    // A 429 response may mean that the user has too many connections. An unauthenticated client is not subject to
    // any per-user connection limit. Close the connection in both cases.
    let is_unauthenticated = guard.challenges().next().is_some() && !connection.user.is_known();
    if status == StatusCode::TOO_MANY_REQUESTS
        || (is_unauthenticated && status != StatusCode::SWITCHING_PROTOCOLS)
    {
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }

    if is_cross_origin {
        add_cors_permissions(headers);
    }
    response
}

impl Guard {
    pub(super) fn new(config: &Config, port: &Port, guests: Option<Guests>) -> Self {
        Self {
            scheme: port.scheme(),
            authenticator: port.authenticator.clone(),
            is_registry_only: port.is_registry_only,
            origins: OriginPolicy::new(config),
            guests,
        }
    }

    async fn handle(&self, mut user: User, request: Request, next: Next) -> Result<Response, HttpError> {
        let (mut head, body) = request.into_parts();
        let body = UnreadBody::new(body, &head.headers, Arc::clone(&user.connection.buffered));

        self.check_host_and_origin(&user.broker, &head.headers)
            .map_err(|reason| ServiceError::new(ErrorCode::PolicyViolation, reason))?;
        if head.method == Method::OPTIONS {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }

        if let Some(Guests { sqs, .. }) = self.guests
            && head.method == Method::POST
            && (sqs.claims)(&head)
        {
            describe_connection(&user, "sqs", &head.headers);
            return Ok(self.pass_to_guest(sqs, user, head, body).await);
        }
        if let Some(serve) = self.guests.and_then(|guests| guests.mqtt)
            && mqtt::is_wanted(&head.headers)
        {
            return Ok(mqtt::upgrade(head, user, self.authenticator.clone(), serve).await);
        }

        describe_connection(&user, "http", &head.headers);
        if head.method == Method::GET && head.uri.path() == sign_on::PATH {
            // This endpoint names the identity provider, so it must work before the client can authenticate.
            if let Some(authenticator) = &self.authenticator {
                head.extensions.insert(Arc::clone(authenticator));
            }
            return Ok(next.run(Request::from_parts(head, Body::empty())).await);
        }

        // Of the console's files, only the page asks for authentication.
        let authenticator = self.authenticator.as_ref();
        let file = if self.is_registry_only { None } else { console::file(&head.method, head.uri.path()) };
        if file.is_none_or(console::File::is_page)
            && let Err(error) = self.authenticate(&mut user, text(&head.headers, header::AUTHORIZATION)).await
        {
            if let Some(page) = file
                && error.error == ErrorCode::SaslAuthenticationFailed
                && has_own_form(&head.headers)
            {
                let page = page.respond(&user.broker, authenticator).await;
                return Ok((StatusCode::UNAUTHORIZED, page).into_response());
            }
            return Err(error.into());
        }

        if let Some(file) = file {
            return Ok(file.respond(&user.broker, authenticator).await);
        }
        run_authenticated(user, head, body, next).await
    }

    async fn pass_to_guest(
        &self,
        guest: RequestGuest,
        user: User,
        head: Parts,
        body: UnreadBody,
    ) -> Response {
        let headers = head.headers.clone();
        let budget = user.budget();
        let read_body = Box::pin(async move { body.read(&headers, guest.max_body_bytes, &budget).await });

        let client = (user.caller, &user.connection.user);
        let response = (guest.serve)(head, read_body, client, self.authenticator.as_ref()).await;
        (Extension(OfGuest), response.map(Body::from)).into_response()
    }

    async fn authenticate(&self, user: &mut User, authorization: &str) -> Result<(), ServiceError> {
        let authenticator = self.authenticator.as_ref();
        user.expires_ms =
            user.connection.user.authenticate(authenticator, &mut user.caller, authorization).await?;
        Ok(())
    }

    /// The values of `WWW-Authenticate`. There are none if the port has no SASL.
    fn challenges(&self) -> impl Iterator<Item = &'static str> {
        let sasl = self.authenticator.as_ref().and_then(|authenticator| authenticator.current_sasl());
        let mechanisms = || sasl.iter().flat_map(|sasl| &sasl.settings.mechanisms);
        let takes_passwords = mechanisms().any(|mechanism| *mechanism != Mechanism::OauthBearer);
        let takes_tokens = mechanisms().any(|mechanism| *mechanism == Mechanism::OauthBearer);

        takes_passwords.then_some(BASIC_CHALLENGE).into_iter().chain(takes_tokens.then_some(BEARER_CHALLENGE))
    }

    /// Rejects the requests of foreign web pages. The consoles of this cluster's brokers are always allowed.
    fn check_host_and_origin(&self, broker: &Broker, headers: &HeaderMap) -> Result<(), String> {
        if self.authenticator.is_none() && is_browser_request(headers) {
            let own_url = monitoring::own_url(broker).and_then(|url| url.split_once("://"));
            let is_own_host =
                own_url.is_some_and(|(_, host)| host.eq_ignore_ascii_case(text(headers, header::HOST)));
            if !is_own_host {
                self.origins.check_host(headers)?;
            }
        }

        let Err(reason) = self.origins.check_origin(headers) else { return Ok(()) };
        let origin = text(headers, header::ORIGIN);
        let is_console =
            monitoring::own_url(broker) == Some(origin) || console::is_peer_origin(broker, origin);
        if is_console { Ok(()) } else { Err(reason) }
    }

    /// The request's `Origin`, if a page from there may read the response.
    fn allowed_origin(&self, broker: &Broker, headers: &HeaderMap) -> Option<HeaderValue> {
        let value = headers.get(header::ORIGIN)?;
        let origin = text(headers, header::ORIGIN);
        let is_allowed = self.origins.allows(origin) || console::is_peer_origin(broker, origin);
        is_allowed.then(|| value.clone())
    }
}

/// Tells a browser what a page of an allowed origin may send and read.
fn add_cors_permissions(headers: &mut HeaderMap) {
    const REQUEST_HEADERS: &str = "authorization, baggage, content-type, idempotency-key, if-match, if-none-match, last-event-id, traceparent, tracestate, x-requested-with";

    for (name, value) in [
        (header::ACCESS_CONTROL_ALLOW_CREDENTIALS, "true"),
        (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, POST, PUT, PATCH, DELETE"),
        (header::ACCESS_CONTROL_EXPOSE_HEADERS, "etag"),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, REQUEST_HEADERS),
        (header::ACCESS_CONTROL_MAX_AGE, "600"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Records the protocol and the client's software for the list of clients.
fn describe_connection(user: &User, protocol: &'static str, headers: &HeaderMap) {
    user.context.connection.describe(protocol, "", text(headers, header::USER_AGENT));
}

/// Whether the client can ask for credentials itself: a browser opens a page, or a page's script sends the request.
fn has_own_form(headers: &HeaderMap) -> bool {
    headers.contains_key(REQUESTED_WITH) || text(headers, header::ACCEPT).contains("text/html")
}
