//! Authenticates HTTP requests by their `Authorization` header.

use alluvium_protocol::ErrorCode;
use alluvium_security::{
    Principal, sasl,
    sasl::{Expected, Mechanism},
};
use alluvium_service::{
    access::{audit, connections::UserConnectionSlot, listener, listener::Authenticator},
    caller::Caller,
    error::ServiceError,
    lock,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use tokio::time::{Instant, sleep_until};

use super::guard::{Guard, User};

impl User {
    /// Counts the connection against the user's connection limit. Returns true on the connection's first request, or if
    /// the user has changed since the previous one.
    fn acquire_user_slot(&self) -> Result<bool, ServiceError> {
        let mut slot = lock(&self.connection.of_user);
        if slot.as_ref().is_some_and(|it| it.user == self.context.principal.as_str()) {
            return Ok(false);
        }
        *slot = UserConnectionSlot::take(&self.broker, &self.context.principal)
            .map_err(|limit| ServiceError::new(ErrorCode::ThrottlingQuotaExceeded, limit))?;
        Ok(true)
    }
}

impl Guard {
    /// The values of `WWW-Authenticate`.
    pub(super) fn challenges(&self) -> impl Iterator<Item = &'static str> {
        let mechanisms =
            || self.authenticator.iter().flat_map(|it| &it.sasl).flat_map(|it| &it.settings.mechanisms);
        let basic = mechanisms()
            .any(|it| *it != Mechanism::OauthBearer)
            .then_some(r#"Basic realm="Alluvium", charset="UTF-8""#);
        let bearer =
            mechanisms().any(|it| *it == Mechanism::OauthBearer).then_some(r#"Bearer realm="Alluvium""#);
        basic.into_iter().chain(bearer)
    }

    /// Verifies Basic credentials through SASL PLAIN, and Bearer tokens through SASL OAUTHBEARER.
    pub(super) async fn authenticate(
        &self,
        user: &mut User,
        authorization: &str,
    ) -> Result<(), ServiceError> {
        let Some(authenticator @ Authenticator { sasl: Some(sasl), .. }) = self.authenticator.as_deref()
        else {
            return user.acquire_user_slot().map(drop);
        };
        let rejected = |reason| ServiceError::new(ErrorCode::SaslAuthenticationFailed, reason);
        let has = |predicate: fn(&Mechanism) -> bool| sasl.settings.mechanisms.iter().any(predicate);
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
            _ => return Err(rejected("authenticate with the header Authorization: Basic or Bearer")),
        };
        let Caller { broker, context } = &mut user.caller;
        let (credentials, arrived) = (listener::Credentials::of(broker), Instant::now());
        let (own, users, address) = (self.authenticator.clone(), credentials.clone(), context.peer.ip());
        let mut check = tokio::task::JoinSet::new();
        check.spawn_on(
            async move {
                Some(
                    users
                        .step(own?.sasl.as_ref()?, address, Expected::First(mechanism), message.as_bytes())
                        .await,
                )
            },
            &authenticator.runtime,
        );
        match check.join_next().await.and_then(Result::ok).flatten().ok_or(ErrorCode::BrokerNotAvailable)? {
            // Users defined in `sasl.jaas.config` are accepted only if PLAIN is enabled.
            Ok((_, sasl::Next::Done(known)))
                if known.is_stored || sasl.settings.mechanisms.contains(&mechanism) =>
            {
                context.principal = Principal::user(&known.user);
                context.stored_user = credentials.user(&known.user).filter(|_| known.is_stored);
                user.expires_ms = known.expires_ms;
                if user.acquire_user_slot()? {
                    audit::authenticated(&user.broker, &user.context, mechanism.name());
                }
                Ok(())
            }
            failed => {
                audit::rejected(
                    broker,
                    context,
                    mechanism.name(),
                    failed.err().as_deref().unwrap_or("PLAIN is not enabled"),
                );
                sleep_until(arrived + sasl.settings.failure_delay).await;
                Err(rejected("invalid credentials"))
            }
        }
    }
}
