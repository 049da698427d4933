//! The frames of a sign-in (KIP-43, KIP-152), and of another one on the same connection (KIP-368).
//!
//! ```text
//! [ApiVersions] -> SaslHandshake v1 -> SaslAuthenticate, until the mechanism is done
//!                  SaslHandshake v0 -> the mechanism's messages, each with a length and nothing else
//! ```
//! Any other request ends the connection. Every refusal has the same words, and leaves `connection.failed.authentication.delay.ms` after
//! the client's message came, so neither shows whether the user exists.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode, Piece, Request, RequestHeader, Str, decode_request, encode_response,
    header::key_and_version,
    messages::{
        api_versions,
        api_versions::ApiVersionsRequest,
        sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse},
        sasl_handshake::{SaslHandshakeRequest, SaslHandshakeResponse},
    },
};
use alluvium_security::{
    Principal, StoredUser,
    sasl::{Expected, Mechanism, Next, Sasl, SignedIn, oauth},
    socket::Socket,
};
use alluvium_service::{access::audit, broker::Context};
use bytes::{Buf, Bytes, BytesMut};
use tokio::{
    io::AsyncReadExt,
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{Close, other_protocol};
use crate::{KafkaBroker, api, api::Started};

/// How long a sign-in may take.
const PATIENCE: Duration = Duration::from_secs(10);
/// A client signs in again at most this often.
const PAUSE: Duration = Duration::from_secs(1);

/// A client that has signed in.
#[derive(Debug)]
pub(super) struct Session {
    mechanism: Mechanism,
    user: Arc<str>,
    begun: Instant,
    lifetime: Option<Duration>,
    is_renewed: bool,
}

impl Session {
    /// Whether this frame begins another sign-in.
    pub(super) fn is_renewed_by(&self, frame: &[u8]) -> bool {
        key_and_version(frame) == Some((SaslHandshakeRequest::KEY, 1))
            && self.lifetime.is_some()
            && (!self.is_renewed || self.begun.elapsed() >= PAUSE)
    }

    /// Fails if the session is over.
    pub(super) fn check(&self) -> Result<(), Close> {
        match self.lifetime.is_some_and(|lifetime| self.begun.elapsed() > lifetime) {
            true => Err(Close::SignIn(format!("the session of {:?} has expired", self.user))),
            false => Ok(()),
        }
    }
}

/// A connection while its client signs in.
pub(super) struct SignIn<'a> {
    pub(super) broker: &'a Arc<KafkaBroker>,
    pub(super) sasl: &'a Sasl,
    pub(super) socket: &'a mut Socket,
    pub(super) context: &'a mut Context,
    pub(super) incoming: &'a mut BytesMut,
}

impl SignIn<'_> {
    /// The sign-in of a new connection.
    pub(super) async fn first(mut self) -> Result<Session, Close> {
        in_time(async {
            let mut frame = self.frame().await?;
            // A client may ask for the versions until it has got them.
            let mut has_versions = false;
            while !has_versions && matches!(key_and_version(&frame), Some((ApiVersionsRequest::KEY, _))) {
                if let Started::Task { future, .. } =
                    api::start(self.broker, self.context, frame, 0, &Arc::default())?
                {
                    let answer = api::joined(future.await?.pieces);
                    has_versions = api_versions::is_granted(&answer);
                    self.socket.send(&answer).await?;
                }
                frame = self.frame().await?;
            }
            self.exchange(frame, None).await
        })
        .await
    }

    /// Another one, which has to be of the same user by the same mechanism.
    pub(super) async fn again(
        mut self,
        handshake: Bytes,
        before: Option<&Session>,
    ) -> Result<Session, Close> {
        in_time(self.exchange(handshake, before)).await
    }

    async fn exchange(&mut self, handshake: Bytes, before: Option<&Session>) -> Result<Session, Close> {
        let (mechanism, is_bare) = self.handshake(handshake).await?;
        if before.is_some_and(|before| before.mechanism != mechanism) {
            return Err(Close::SignIn("the client signs in again by another mechanism".to_owned()));
        }
        let mut expected = Expected::First(mechanism);
        loop {
            let (mut header, message) = self.message(is_bare).await?;
            let arrived = Instant::now();
            let access = Arc::clone(&self.broker.node.metadata().access);
            let reason = match self.sasl.step(&access, self.context.peer.ip(), expected, &message).await {
                Ok((answer, Next::Expect(next))) => {
                    expected = next;
                    self.reply(header, answer, None).await?;
                    continue;
                }
                Ok((answer, Next::Done(signed_in)))
                    if before.is_none_or(|before| before.user == signed_in.user) =>
                {
                    self.context.principal = Principal::user(&signed_in.user);
                    self.context.stored_user =
                        StoredUser::find(&access, &signed_in.user).filter(|_| signed_in.is_stored);
                    audit::signed_in(self.broker, self.context, mechanism.name());
                    let lifetime = self.lifetime(&signed_in);
                    self.reply(header, answer, lifetime).await?;
                    return Ok(Session {
                        mechanism,
                        user: signed_in.user,
                        begun: Instant::now(),
                        lifetime,
                        is_renewed: before.is_some(),
                    });
                }
                Ok(_) => "the client signs in again as another user".to_owned(),
                Err(reason) => reason,
            };
            audit::refused(self.broker, self.context, mechanism.name(), &reason);
            sleep_until(arrived + self.sasl.settings.failure_delay).await;
            if mechanism == Mechanism::OauthBearer {
                // The client has to acknowledge this before it gets the error (RFC 7628, 3.2.3).
                self.reply(header, oauth::REFUSAL.to_owned(), None).await?;
                (header, _) = self.message(is_bare).await?;
            }
            if let Some(header) = header {
                let response = SaslAuthenticateResponse {
                    error_code: ErrorCode::SaslAuthenticationFailed.number(),
                    error_message: Some(Str::from(format!(
                        "authentication failed: the credentials for {} are wrong",
                        mechanism.name()
                    ))),
                    ..Default::default()
                };
                self.answer::<SaslAuthenticateRequest>(&header, &response).await?;
            }
            return Err(Close::Credentials);
        }
    }

    /// Answers a handshake. Returns the mechanism, and whether its messages come without Kafka's header.
    async fn handshake(&mut self, frame: Bytes) -> Result<(Mechanism, bool), Close> {
        let (header, request) = decode::<SaslHandshakeRequest>(frame)?;
        let enabled = &self.sasl.settings.mechanisms;
        let chosen = enabled.iter().copied().find(|mechanism| mechanism.name() == &*request.mechanism);
        let mechanisms = enabled.iter().map(|mechanism| Str::from_static(mechanism.name())).collect();
        let mut response = SaslHandshakeResponse { error_code: 0, mechanisms };
        if chosen.is_none() {
            response.error_code = ErrorCode::UnsupportedSaslMechanism.number();
            sleep(self.sasl.settings.failure_delay).await;
        }
        self.answer::<SaslHandshakeRequest>(&header, &response).await?;
        let unknown =
            || Close::SignIn("the client's mechanism is not among sasl.enabled.mechanisms".to_owned());
        Ok((chosen.ok_or_else(unknown)?, header.api_version == 0))
    }

    /// The shorter of `connections.max.reauth.ms` and the rest of the token's life.
    fn lifetime(&self, signed_in: &SignedIn) -> Option<Duration> {
        let rest = |end_ms: i64| {
            Duration::from_millis(end_ms.saturating_sub(self.broker.clock.now_ms()).max(1).unsigned_abs())
        };
        self.sasl.settings.session.into_iter().chain(signed_in.expires_ms.map(rest)).min()
    }

    /// The next message of the mechanism, with the header of its request.
    async fn message(&mut self, is_bare: bool) -> Result<(Option<RequestHeader>, Bytes), Close> {
        let frame = self.frame().await?;
        if is_bare {
            return Ok((None, frame));
        }
        match decode::<SaslAuthenticateRequest>(frame.clone()) {
            Ok((header, request)) => Ok((Some(header), request.auth_bytes)),
            Err(close) => {
                self.send(api::refusal(frame, ErrorCode::IllegalSaslState).unwrap_or_default()).await?;
                Err(close)
            }
        }
    }

    async fn reply(
        &mut self,
        header: Option<RequestHeader>,
        message: String,
        lifetime: Option<Duration>,
    ) -> Result<(), Close> {
        let Some(header) = header else {
            return Ok(self
                .socket
                .send(&[&(message.len() as u32).to_be_bytes(), message.as_bytes()].concat())
                .await?);
        };
        let session_lifetime_ms = i64::try_from(lifetime.unwrap_or_default().as_millis()).unwrap_or(i64::MAX);
        let response = SaslAuthenticateResponse {
            auth_bytes: message.into(),
            session_lifetime_ms,
            ..Default::default()
        };
        self.answer::<SaslAuthenticateRequest>(&header, &response).await
    }

    async fn answer<R: Request>(
        &mut self,
        header: &RequestHeader,
        response: &R::Response,
    ) -> Result<(), Close> {
        self.send(encode_response::<R>(response, header.api_version, header.correlation_id)).await
    }

    async fn send(&mut self, pieces: Vec<Piece>) -> Result<(), Close> {
        Ok(self.socket.send(&api::joined(pieces)).await?)
    }

    /// The next frame. Its buffer grows with the bytes that come, not with the length that the client names.
    async fn frame(&mut self) -> Result<Bytes, Close> {
        let limit = self.sasl.settings.frame_bytes;
        loop {
            if let Some(prefix) = self.incoming.first_chunk() {
                let length = i32::from_be_bytes(*prefix);
                let bytes = usize::try_from(length).ok().filter(|bytes| *bytes <= limit);
                let bytes = bytes.ok_or_else(|| {
                    other_protocol(prefix).map_or(Close::FrameLength { length, limit }, Close::OtherProtocol)
                })?;
                if self.incoming.len() >= 4 + bytes {
                    self.incoming.advance(4);
                    return Ok(self.incoming.split_to(bytes).freeze());
                }
            }
            self.incoming.reserve(1024);
            if self.socket.read_buf(self.incoming).await? == 0 {
                return Err(Close::Client);
            }
        }
    }
}

async fn in_time(sign_in: impl Future<Output = Result<Session, Close>>) -> Result<Session, Close> {
    let late = |_| Close::SignIn(format!("the client did not sign in within {} s", PATIENCE.as_secs()));
    timeout(PATIENCE, sign_in).await.map_err(late)?
}

/// The request that the sign-in needs next.
fn decode<R: Request>(frame: Bytes) -> Result<(RequestHeader, R), Close> {
    let is_it = api::served(&frame).is_some_and(|api| api.key == R::KEY);
    let parts = RequestHeader::decode(frame, R::FLEXIBLE).ok().filter(|_| is_it);
    parts.and_then(|(header, body)| Some((header, decode_request(body).ok()?))).ok_or_else(|| {
        Close::SignIn("a request came before the sign-in; clients need security.protocol=SASL_SSL or SASL_PLAINTEXT here".to_owned())
    })
}
