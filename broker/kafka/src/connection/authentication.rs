//! The wire protocol for SASL authentication (KIP-43, KIP-152) and re-authentication (KIP-368).
//!
//! ```text
//! [ApiVersions] -> SaslHandshake v1 -> SaslAuthenticate, until the mechanism is done
//!                  SaslHandshake v0 -> raw length-prefixed SASL messages
//! ```
//! Any other request closes the connection. Every rejected password has the same message, which is sent
//! `connection.failed.authentication.delay.ms` after the client's message arrived, so neither the text nor the
//! timing reveals whether the user exists. For a token, the message has the reason.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode, Request, RequestHeader, Str, decode_request, encode_response,
    header::key_and_version,
    messages::{
        api_versions,
        api_versions::ApiVersionsRequest,
        sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse},
        sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse},
    },
};
use alluvium_security::{
    Principal,
    sasl::{Authenticated, Expected, Mechanism, Next, Sasl, oauth},
    socket::Socket,
};
use alluvium_service::{
    access::{audit, listener},
    broker::Context,
};
use bytes::{Buf, Bytes, BytesMut};
use tokio::{
    io::AsyncReadExt,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{Close, PREFIX_BYTES, other_protocol};
use crate::{KafkaBroker, api, api::Started};

/// Timeout for the whole SASL exchange.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time between re-authentications.
const MIN_REAUTH_INTERVAL: Duration = Duration::from_secs(1);
/// The free space that the read buffer has at least before each read.
const READ_BYTES: usize = 1024;

/// An authenticated SASL session.
#[derive(Debug)]
pub(super) struct Session {
    mechanism: Mechanism,
    user: Arc<str>,
    begun: Instant,
    lifetime: Option<Duration>,
    is_renewed: bool,
}

impl Session {
    /// Whether `frame` starts a permitted re-authentication.
    pub(super) fn is_renewed_by(&self, frame: &[u8]) -> bool {
        key_and_version(frame) == Some((SaslHandshakeRequest::KEY, 1))
            && self.lifetime.is_some()
            && (!self.is_renewed || self.begun.elapsed() >= MIN_REAUTH_INTERVAL)
    }

    pub(super) fn check_expiry(&self) -> Result<(), Close> {
        if self.lifetime.is_some_and(|lifetime| self.begun.elapsed() > lifetime) {
            return Err(Close::Authentication(format!("the session of {:?} has expired", self.user)));
        }
        Ok(())
    }
}

/// How SASL messages travel. It depends on the version of the SaslHandshake request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    /// With only a length prefix, after SaslHandshake v0.
    Raw,
    /// Inside SaslAuthenticate requests and responses.
    SaslAuthenticate,
}

/// The connection state needed for a SASL exchange.
pub(super) struct Authentication<'a> {
    pub(super) broker: &'a Arc<KafkaBroker>,
    pub(super) sasl: &'a Sasl,
    pub(super) socket: &'a mut Socket,
    pub(super) context: &'a mut Context,
    pub(super) incoming: &'a mut BytesMut,
    pub(super) memory: listener::LoginMemory,
}

impl Authentication<'_> {
    /// Authenticates a new connection.
    pub(super) async fn authenticate(mut self) -> Result<Session, Close> {
        with_timeout(async {
            let mut frame = self.frame().await?;

            // A client may repeat ApiVersions until it gets a successful response.
            let mut has_versions = false;
            while !has_versions && matches!(key_and_version(&frame), Some((ApiVersionsRequest::KEY, _))) {
                if let Started::Task { future, .. } =
                    api::start(self.broker, self.context, frame, 0, &Arc::default())?.started
                {
                    let response = api::joined(future.await?.pieces);
                    has_versions = api_versions::is_granted(&response);
                    self.socket.send(&response).await?;
                }
                frame = self.frame().await?;
            }

            self.exchange(frame, None).await
        })
        .await
    }

    /// Re-authenticates. The user and the mechanism must stay the same.
    pub(super) async fn reauthenticate(
        mut self,
        handshake: Bytes,
        before: Option<&Session>,
    ) -> Result<Session, Close> {
        with_timeout(self.exchange(handshake, before)).await
    }

    /// Runs the handshake and the mechanism's steps. `before` is the session that a re-authentication replaces.
    async fn exchange(&mut self, handshake: Bytes, before: Option<&Session>) -> Result<Session, Close> {
        let (mechanism, framing) = self.handshake(handshake).await?;
        if before.is_some_and(|before| before.mechanism != mechanism) {
            return Err(Close::Authentication(
                "the client tried to re-authenticate with another mechanism".to_owned(),
            ));
        }

        let mut expected = Expected::First(mechanism);
        loop {
            let (header, message) = self.message(framing).await?;
            let arrived = Instant::now();

            let credentials = listener::Credentials::of(self.broker);
            let reason = match credentials.step(self.sasl, self.context.peer.ip(), expected, &message).await {
                Ok((reply, Next::Expect(next))) => {
                    expected = next;
                    self.send_sasl_response(header, reply, None).await?;
                    continue;
                }
                Ok((reply, Next::Done(authenticated)))
                    if before.is_none_or(|before| before.user == authenticated.user) =>
                {
                    self.context.principal = Principal::user(&authenticated.user);
                    self.context.groups = authenticated.groups.clone();
                    self.context.allowed_writes = Some(Arc::default());
                    self.context.stored_user =
                        if authenticated.is_stored { credentials.user(&authenticated.user) } else { None };
                    audit::authenticated(self.broker, self.context, mechanism.name());

                    let lifetime = self.lifetime(&authenticated);
                    self.send_sasl_response(header, reply, lifetime).await?;
                    return Ok(Session {
                        mechanism,
                        user: authenticated.user,
                        begun: Instant::now(),
                        lifetime,
                        is_renewed: before.is_some(),
                    });
                }
                Ok((_, Next::Done(_))) => "the client tried to re-authenticate as another user".to_owned(),
                Err(reason) => reason,
            };

            if message != oauth::INQUIRY {
                audit::rejected(self.broker, self.context, mechanism.name(), &reason);
            }
            sleep_until(arrived + self.sasl.settings.failure_delay).await;
            self.send_failure(header, mechanism, framing, &reason).await?;
            return Err(Close::Credentials);
        }
    }

    /// Tells the client that authentication failed. Raw framing has no place for the error code.
    async fn send_failure(
        &mut self,
        mut header: Option<RequestHeader>,
        mechanism: Mechanism,
        framing: Framing,
        reason: &str,
    ) -> Result<(), Close> {
        let mut message =
            format!("authentication failed: the credentials for {} are wrong", mechanism.name());
        if let Some(issuer) = self.sasl.issuer().filter(|_| mechanism == Mechanism::OauthBearer) {
            // The client must acknowledge this error challenge before the server fails the exchange (RFC 7628, 3.2.3).
            self.send_sasl_response(header, issuer.rejection(), None).await?;
            (header, _) = self.message(framing).await?;
            message = format!("authentication failed: {reason}");
        }

        let Some(header) = header else { return Ok(()) };
        let response = SaslAuthenticateResponse {
            error_code: ErrorCode::SaslAuthenticationFailed.number(),
            error_message: Some(Str::from(message)),
            ..Default::default()
        };
        self.respond::<SaslAuthenticateRequest>(&header, &response).await
    }

    /// Handles SaslHandshake.
    async fn handshake(&mut self, frame: Bytes) -> Result<(Mechanism, Framing), Close> {
        let (header, request) = decode::<SaslHandshakeRequest>(frame)?;
        let enabled = &self.sasl.settings.mechanisms;
        let chosen = enabled.iter().copied().find(|mechanism| mechanism.name() == &*request.mechanism);

        let mechanisms = enabled.iter().map(|mechanism| Str::from_static(mechanism.name())).collect();
        let mut response = SaslHandshakeResponse { error_code: 0, mechanisms };
        if chosen.is_none() {
            response.error_code = ErrorCode::UnsupportedSaslMechanism.number();
            sleep(self.sasl.settings.failure_delay).await;
        }
        self.respond::<SaslHandshakeRequest>(&header, &response).await?;

        let Some(mechanism) = chosen else {
            return Err(Close::Authentication(
                "the client's mechanism is not among sasl.enabled.mechanisms".to_owned(),
            ));
        };
        let framing = if header.api_version == 0 { Framing::Raw } else { Framing::SaslAuthenticate };
        Ok((mechanism, framing))
    }

    /// The session lifetime: `connections.max.reauth.ms` or the time until the token expires, whichever is shorter.
    fn lifetime(&self, authenticated: &Authenticated) -> Option<Duration> {
        let token_lifetime = authenticated.expires_ms.map(|expires_ms| {
            let remaining_ms = expires_ms.saturating_sub(self.broker.clock.now_ms());
            Duration::from_millis(remaining_ms.max(1).unsigned_abs())
        });
        [self.sasl.settings.session, token_lifetime].into_iter().flatten().min()
    }

    /// Reads the next SASL message, and its request header if it has one.
    async fn message(&mut self, framing: Framing) -> Result<(Option<RequestHeader>, Bytes), Close> {
        let frame = self.frame().await?;
        if framing == Framing::Raw {
            return Ok((None, frame));
        }

        match decode::<SaslAuthenticateRequest>(frame.clone()) {
            Ok((header, request)) => Ok((Some(header), request.auth_bytes)),
            Err(close) => {
                let response =
                    api::joined(api::error_response(frame, ErrorCode::IllegalSaslState).unwrap_or_default());
                self.charge(response.len())?;
                self.socket.send(&response).await?;
                Err(close)
            }
        }
    }

    async fn send_sasl_response(
        &mut self,
        header: Option<RequestHeader>,
        message: String,
        lifetime: Option<Duration>,
    ) -> Result<(), Close> {
        let Some(header) = header else {
            let prefix = (message.len() as u32).to_be_bytes();
            let frame = [&prefix, message.as_bytes()].concat();
            return Ok(self.socket.send(&frame).await?);
        };

        let session_lifetime_ms = i64::try_from(lifetime.unwrap_or_default().as_millis()).unwrap_or(i64::MAX);
        let response = SaslAuthenticateResponse {
            auth_bytes: message.into(),
            session_lifetime_ms,
            ..Default::default()
        };
        self.respond::<SaslAuthenticateRequest>(&header, &response).await
    }

    async fn respond<R: Request>(
        &mut self,
        header: &RequestHeader,
        response: &R::Response,
    ) -> Result<(), Close> {
        let pieces = encode_response::<R>(response, header.api_version, header.correlation_id);
        Ok(self.socket.send(&api::joined(pieces)).await?)
    }

    /// Reads the next frame. The buffer grows as bytes arrive, instead of trusting the client's length prefix.
    async fn frame(&mut self) -> Result<Bytes, Close> {
        let limit = self.sasl.settings.frame_bytes;
        loop {
            if let Some(prefix) = self.incoming.first_chunk() {
                let length = i32::from_be_bytes(*prefix);
                let Some(bytes) = usize::try_from(length).ok().filter(|bytes| *bytes <= limit) else {
                    return Err(match other_protocol(prefix) {
                        Some(protocol) => Close::OtherProtocol(protocol),
                        None => Close::FrameLength { length, limit },
                    });
                };
                if self.incoming.len() >= PREFIX_BYTES + bytes {
                    self.incoming.advance(PREFIX_BYTES);
                    return Ok(self.incoming.split_to(bytes).freeze());
                }
            }

            self.incoming.reserve(READ_BYTES);
            match self.socket.read_buf(self.incoming).await? {
                0 => return Err(Close::Client),
                bytes => self.charge(bytes)?,
            }
        }
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Close> {
        self.memory.add(self.broker, self.context, bytes).map_err(|_| Close::Memory)
    }
}

async fn with_timeout(
    authentication: impl Future<Output = Result<Session, Close>>,
) -> Result<Session, Close> {
    let late =
        |_| Close::Authentication(format!("the client did not authenticate within {} s", TIMEOUT.as_secs()));
    timeout(TIMEOUT, authentication).await.map_err(late)?
}

/// Decodes the request that the SASL exchange expects next. Any other request is an error.
fn decode<R: Request>(frame: Bytes) -> Result<(RequestHeader, R), Close> {
    let is_expected = api::served(&frame).is_some_and(|api| api.key == R::KEY);
    if is_expected
        && let Ok((header, body)) = RequestHeader::decode(frame, R::FLEXIBLE)
        && let Ok(request) = decode_request(body)
    {
        return Ok((header, request));
    }

    let reason = "received a request before authentication; this listener requires \
                  security.protocol=SASL_SSL or SASL_PLAINTEXT";
    Err(Close::Authentication(reason.to_owned()))
}
