//! Authenticates HTTP requests and gRPC calls by their `Authorization` header.

use std::sync::{Arc, Mutex};

use alluvium_formats::records::json::decode_base64;
use alluvium_protocol::ErrorCode;
use alluvium_security::sasl::Mechanism;
use replication::metadata::access::Access;

use super::{audit, connections::UserConnectionSlot, listener::Authenticator};
use crate::{caller::Caller, error::ServiceError, lock};

/// How many colons of Basic credentials are tried as the end of the user name.
const MAX_COLONS: usize = 16;

/// A connection's slot in the per-user connection limit. It counts against the user of its most recent request.
#[derive(Default)]
pub struct ConnectionUser(Mutex<Option<UserConnectionSlot>>);

impl ConnectionUser {
    /// Whether a request on this connection has had a user.
    pub fn is_known(&self) -> bool {
        lock(&self.0).is_some()
    }

    /// Verifies Basic credentials through SASL PLAIN, and Bearer tokens through SASL OAUTHBEARER. Sets the caller's user, and
    /// returns when the credentials expire.
    pub async fn authenticate(
        &self,
        authenticator: Option<&Arc<Authenticator>>,
        caller: &mut Caller,
        authorization: &str,
    ) -> Result<Option<i64>, ServiceError> {
        let Some((authenticator, sasl)) =
            authenticator.and_then(|authenticator| Some((authenticator, authenticator.current_sasl()?)))
        else {
            self.acquire_slot(caller)?;
            return Ok(None);
        };

        let has_passwords =
            sasl.settings.mechanisms.iter().any(|mechanism| *mechanism != Mechanism::OauthBearer);
        let (mechanism, message) =
            sasl_message(authorization, has_passwords, &caller.broker.node.metadata().access)?;
        let expires_ms = authenticator.authenticate(caller, mechanism, message.into()).await?;

        let is_new_user = self.acquire_slot(caller)?;
        if is_new_user {
            audit::authenticated(&caller.broker, &caller.context, mechanism.name());
        }
        Ok(expires_ms)
    }

    /// Returns true on the connection's first request, or if the user has changed since the previous one.
    pub(super) fn acquire_slot(&self, Caller { broker, context }: &Caller) -> Result<bool, ServiceError> {
        let mut slot = lock(&self.0);
        if slot.as_ref().is_some_and(|slot| slot.user == context.principal.as_str()) {
            return Ok(false);
        }

        *slot = UserConnectionSlot::take(broker, &context.principal)
            .map_err(|limit| ServiceError::new(ErrorCode::ThrottlingQuotaExceeded, limit))?;
        if slot.is_some() {
            context.connection.set_user(&context.principal);
        }
        Ok(true)
    }
}

/// Splits `USER:PASSWORD`. Unlike HTTP, Kafka allows colons in a user name, so the longest name of a stored user counts.
fn split_credentials<'a>(pair: &'a str, access: &Access) -> (&'a str, &'a str) {
    let mut credentials = pair.split_once(':').unwrap_or((pair, ""));
    for (colon, _) in pair.match_indices(':').take(MAX_COLONS).skip(1) {
        let user = &pair[..colon];
        if access.credentials(&Arc::from(user)).count() > 0 {
            credentials = (user, &pair[colon + 1..]);
        }
    }
    credentials
}

/// Converts the value of an `Authorization` header to the first message of a SASL exchange.
fn sasl_message(
    authorization: &str,
    has_passwords: bool,
    access: &Access,
) -> Result<(Mechanism, String), ServiceError> {
    match authorization.split_once(' ') {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => {
            Ok((Mechanism::OauthBearer, format!("n,,\x01auth=Bearer {token}\x01\x01")))
        }
        Some((scheme, pair)) if scheme.eq_ignore_ascii_case("basic") && has_passwords => {
            let decoded = decode_base64(pair.trim()).unwrap_or_default();
            let pair = String::from_utf8(decoded).unwrap_or_default();
            let (user, password) = split_credentials(&pair, access);
            Ok((Mechanism::Plain, format!("\0{user}\0{password}")))
        }
        _ => Err(ServiceError::new(
            ErrorCode::SaslAuthenticationFailed,
            "authenticate with the header Authorization: Basic or Bearer",
        )),
    }
}
