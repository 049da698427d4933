//! What every request goes through: the page that sent it, who sent it, and how large it is.
//!
//! A browser sends requests for any page that its user visits, with the user's password. So a request with an `Origin` is served only if
//! that is the console or an allowed page. An open port also refuses host names that it does not know, which a page could have pointed at it.

use std::{net::IpAddr, ops::Deref, sync::Arc, time::Duration};

use axum::{
    body::{Body, HttpBody},
    extract::{FromRequest, FromRequestParts, Request, State},
    http::{
        HeaderMap, HeaderValue, Method, StatusCode,
        header::{self, AsHeaderName},
        request::Parts,
        uri::Authority,
    },
    middleware::Next,
    response::{IntoResponse, Response},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use futures_util::StreamExt;
use replication::access::Quota;
use serde::de::{DeserializeOwned, Deserializer, Error, SeqAccess, Visitor};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{Port, failure};
use crate::{
    caller::Caller,
    config::{Config, decode_text},
    connection::{Entrance, place::Place},
    protocol::{ErrorCode, Refused},
    security::{
        Principal, StoredUser, audit,
        quotas::Account,
        sasl::{self, Expected, Mechanism},
    },
};

/// Most bytes of a request's body, and about most of the records in an answer.
pub(super) const BODY_BYTES: usize = 16 << 20;
/// Most bytes of all bodies together, and how long one may take to come.
const ALL_BODIES: usize = 8 * BODY_BYTES;
/// So much of a body is read before it needs room among them, so that large bodies hold up no small one.
const SMALL_BODY: usize = 256 << 10;
const BODY_TIME: Duration = Duration::from_secs(30);

/// The client of a request.
#[derive(Clone)]
pub(super) struct User {
    pub(super) caller: Caller,
    /// When its token expires.
    expires_ms: Option<i64>,
    /// Its connection is counted as long as something works for it.
    _place: Arc<Place>,
}

impl User {
    pub(super) fn new(caller: Caller, place: Place) -> Self {
        Self { caller, expires_ms: None, _place: Arc::new(place) }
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

/// A body of JSON, whatever its type is said to be: `curl -d` calls everything a form.
pub(super) struct Sent<T>(pub(super) T);

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refused> {
    let text = decode_text(body).map_err(|why| Refused::invalid(why).of("the body"))?;
    serde_json::from_str(if text.trim().is_empty() { "{}" } else { &text })
        .map_err(|error| Refused::invalid(format!("the body: {error}")))
}

/// Most records or receipts of a request.
pub(super) const MOST_ITEMS: usize = 250_000;

/// Reads a list, and gives up as soon as it has too many items.
pub(super) fn bounded<'a, D: Deserializer<'a>, T: DeserializeOwned>(list: D) -> Result<Vec<T>, D::Error> {
    struct Items<T>(Vec<T>);
    impl<'a, T: DeserializeOwned> Visitor<'a> for Items<T> {
        type Value = Vec<T>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(out, "a list of at most {MOST_ITEMS} items")
        }

        fn visit_seq<A: SeqAccess<'a>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() == MOST_ITEMS {
                    return Err(Error::invalid_length(MOST_ITEMS + 1, &self));
                }
                self.0.push(item);
            }
            Ok(self.0)
        }
    }
    list.deserialize_seq(Items(Vec::new()))
}

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Sent<T> {
    type Rejection = Refused;

    async fn from_request(request: Request, state: &S) -> Result<Self, Refused> {
        parse(
            &Bytes::from_request(request, state)
                .await
                .map_err(|error| Refused::invalid(error.body_text()))?,
        )
        .map(Self)
    }
}

/// A header's value; empty if there is none.
pub(super) fn text(headers: &HeaderMap, name: impl AsHeaderName) -> &str {
    headers.get(name).and_then(|value| str::from_utf8(value.as_bytes()).ok()).unwrap_or_default()
}

pub(super) struct Guard {
    pub(super) scheme: &'static str,
    entrance: Option<Arc<Entrance>>,
    /// Whether only its address keeps others out.
    is_private: bool,
    origins: Vec<String>,
    bodies: Semaphore,
}

pub(super) async fn admit(
    State(guard): State<Arc<Guard>>,
    user: User,
    request: Request,
    next: Next,
) -> Response {
    let (broker, path) = (Arc::clone(&user.broker), request.uri().path().to_owned());
    let origin = request
        .headers()
        .get(header::ORIGIN)
        .filter(|_| guard.allows(text(request.headers(), header::ORIGIN)))
        .cloned();
    let mut response = failure::worded(guard.pass(user, request, next).await.into_response(), &path).await;
    let status = response.status();
    broker.metrics.http_requests.with_label_values(&[status.as_str()]).inc();
    let mut headers = vec![
        (header::CONTENT_SECURITY_POLICY, "default-src 'self'; frame-ancestors 'none'"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    if status == StatusCode::UNAUTHORIZED {
        headers.push((header::WWW_AUTHENTICATE, r#"Basic realm="Alluvium", charset="UTF-8""#));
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
        let origins = config.values["http.allowed.origins"]
            .0
            .split(',')
            .map(|it| it.trim().trim_end_matches('/').to_ascii_lowercase());
        Self {
            scheme: port.scheme(),
            is_private: port.entrance.is_none() && port.address.ip().is_loopback(),
            entrance: port.entrance.clone(),
            origins: origins.filter(|origin| !origin.is_empty()).collect(),
            bodies: Semaphore::new(ALL_BODIES),
        }
    }

    fn allows(&self, origin: &str) -> bool {
        let any_port = origin
            .rsplit_once(':')
            .filter(|(_, port)| port.parse::<u16>().is_ok())
            .map_or(origin, |(rest, _)| rest);
        self.origins.iter().any(|allowed| allowed == origin || allowed.strip_suffix(":*") == Some(any_port))
    }

    fn check_page(&self, headers: &HeaderMap) -> Result<(), Refused> {
        let (host, origin) = (text(headers, header::HOST), text(headers, header::ORIGIN));
        let is_local = |it: Authority| {
            it.host() == "localhost" || it.host().trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        };
        let is_known = host.parse().is_ok_and(is_local)
            || ["http", "https"].iter().any(|it| self.allows(&format!("{it}://{host}")));
        let foreign = match origin.split_once("://") {
            _ if self.is_private && !is_known => host,
            Some((_, page)) if page == host || self.allows(origin) => return Ok(()),
            _ if !headers.contains_key(header::ORIGIN) => return Ok(()),
            _ => origin,
        };
        Err(Refused::new(
            ErrorCode::PolicyViolation,
            format!("'{foreign}' is not among http.allowed.origins"),
        ))
    }

    async fn pass(&self, mut user: User, request: Request, next: Next) -> Result<Response, Refused> {
        let (mut head, body) = request.into_parts();
        self.check_page(&head.headers)?;
        if head.method == Method::OPTIONS {
            return Ok(StatusCode::NO_CONTENT.into_response());
        }
        self.sign_in(&mut user, text(&head.headers, header::AUTHORIZATION)).await?;
        let path = head.uri.path();
        let produces = head.method == Method::POST
            && (path.starts_with("/topics/")
                || path.starts_with("/v1/topics/") && path.ends_with("/records"));
        // A client over its quota waits before and after its body takes room, never meanwhile.
        let payer = produces.then(|| user.caller.clone());
        let wait_for_quota = async || {
            if let Some(payer) = &payer {
                pay(payer, Quota::Produce, 0).await;
            }
        };
        head.extensions.insert(user);
        wait_for_quota().await;
        let (body, room) = timeout(BODY_TIME, self.read(body))
            .await
            .map_err(|_| Refused::from(ErrorCode::RequestTimedOut).of("the body"))??;
        let response = next.run(Request::from_parts(head, Body::from(body))).await;
        drop(room);
        wait_for_quota().await;
        Ok(response)
    }

    /// Reads a body. A large one comes with its part of [`ALL_BODIES`].
    async fn read(&self, body: Body) -> Result<(Vec<u8>, Option<SemaphorePermit<'_>>), Refused> {
        let too_large = || {
            Refused::new(ErrorCode::MessageTooLarge, format!("a body has at most {} MiB", BODY_BYTES >> 20))
        };
        let most = body.size_hint().exact().unwrap_or(BODY_BYTES as u64);
        if most > BODY_BYTES as u64 {
            return Err(too_large());
        }
        let (mut pieces, mut bytes, mut room) = (body.into_data_stream(), Vec::new(), None);
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(|error| Refused::invalid(error.to_string()).of("the body"))?;
            if bytes.len() + piece.len() > BODY_BYTES {
                return Err(too_large());
            }
            bytes.extend_from_slice(&piece);
            if bytes.len() > SMALL_BODY && room.is_none() {
                room = self.bodies.acquire_many(most as u32).await.ok();
                bytes.reserve_exact((most as usize).saturating_sub(bytes.len()));
            }
        }
        // A body that did not say its length gives back the rest.
        let room = room.and_then(|mut room| room.split(bytes.len()));
        Ok((bytes, room))
    }

    /// Checks a password as PLAIN does, and a token as OAUTHBEARER does.
    async fn sign_in(&self, user: &mut User, authorization: &str) -> Result<(), Refused> {
        let Some(entrance @ Entrance { sasl: Some(sasl), .. }) = self.entrance.as_deref() else {
            return Ok(());
        };
        let refused = |reason| Refused::new(ErrorCode::SaslAuthenticationFailed, reason);
        let has = |is_meant: fn(&Mechanism) -> bool| sasl.settings.mechanisms.iter().any(is_meant);
        let (mechanism, message) = match authorization.split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => {
                (Mechanism::OauthBearer, format!("n,,\x01auth=Bearer {token}\x01\x01"))
            }
            Some((scheme, pair))
                if scheme.eq_ignore_ascii_case("basic") && has(|it| *it != Mechanism::OauthBearer) =>
            {
                let pair = String::from_utf8(BASE64_STANDARD.decode(pair.trim()).unwrap_or_default())
                    .unwrap_or_default();
                (Mechanism::Plain, format!("\0{}", pair.replacen(':', "\0", 1)))
            }
            _ => return Err(refused("sign in with the header Authorization: Basic or Bearer")),
        };
        let Caller { broker, context } = &mut user.caller;
        let (access, arrived) = (Arc::clone(&broker.node.metadata().access), Instant::now());
        let (own, users, address) = (self.entrance.clone(), Arc::clone(&access), context.peer.ip());
        let mut check = tokio::task::JoinSet::new();
        check.spawn_on(
            async move {
                Some(
                    own?.sasl
                        .as_ref()?
                        .step(&users, address, Expected::First(mechanism), message.as_bytes())
                        .await,
                )
            },
            &entrance.runtime,
        );
        match check.join_next().await.and_then(Result::ok).flatten().ok_or(ErrorCode::BrokerNotAvailable)? {
            // The users of `sasl.jaas.config` count only where PLAIN is enabled.
            Ok((_, sasl::Next::Done(known)))
                if known.is_stored || sasl.settings.mechanisms.contains(&mechanism) =>
            {
                context.principal = Principal::user(&known.user);
                context.stored_user = StoredUser::find(&access, &known.user).filter(|_| known.is_stored);
                user.expires_ms = known.expires_ms;
                Ok(())
            }
            failed => {
                audit::refused(
                    broker,
                    context,
                    mechanism.name(),
                    failed.err().as_deref().unwrap_or("PLAIN is not enabled"),
                );
                sleep_until(arrived + sasl.settings.failure_delay).await;
                Err(refused("the credentials are wrong"))
            }
        }
    }
}
