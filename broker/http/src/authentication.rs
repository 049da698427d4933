//! Authenticates HTTP requests by their `Authorization` header.

use alluvium_protocol::ErrorCode;
use alluvium_security::sasl::Mechanism;
use alluvium_service::{
    access::{audit, connections::UserConnectionSlot},
    error::ServiceError,
    lock,
};
use base64::{Engine, prelude::BASE64_STANDARD};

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
        let Some((authenticator, sasl)) =
            self.authenticator.as_ref().and_then(|it| Some((it, it.sasl.as_ref()?)))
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
        user.expires_ms = authenticator.authenticate(&mut user.caller, mechanism, message.into()).await?;
        if user.acquire_user_slot()? {
            audit::authenticated(&user.broker, &user.context, mechanism.name());
        }
        Ok(())
    }
}
