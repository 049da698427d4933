//! Client-side SASL authentication.

use std::time::Duration;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::{
        sasl_authenticate::{SaslAuthenticateRequest, SaslAuthenticateResponse},
        sasl_handshake::SaslHandshakeRequest,
    },
};
use alluvium_security::sasl::{
    Mechanism,
    oauth::{INQUIRY, SignOn},
    scram,
    tokens::Tokens,
};
use bytes::Bytes;
use metadata::access::Secret;
use tokio::time::Instant;

use super::connection::{Connection, ConnectionError, kafka_failure};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub mechanism: Mechanism,
    /// Empty for OAUTHBEARER.
    pub user: String,
    /// The password or the token.
    pub secret: Secret,
    /// For OAUTHBEARER, a token that changes. It replaces `secret`, and each authentication uses the current one.
    pub tokens: Option<Tokens>,
}

impl Credentials {
    /// Authenticates the connection. If the SASL session has a limited lifetime, returns the time to re-authenticate,
    /// which is halfway through that lifetime.
    pub async fn authenticate(&self, connection: &Connection) -> Result<Option<Instant>, ConnectionError> {
        let Some(tokens) = &self.tokens else { return self.exchange(connection, &self.secret, &[]).await };
        let failed = ErrorCode::SaslAuthenticationFailed.number();
        let token = tokens.current().await.map_err(|reason| rejected(connection, failed, Some(&reason)))?;

        let result = self.exchange(connection, &token, tokens.extensions()).await;
        if matches!(result, Err(ConnectionError::Rejected(_))) {
            tokens.discard(&token);
        }
        result
    }

    async fn exchange(
        &self,
        connection: &Connection,
        Secret(secret): &Secret,
        extensions: &[String],
    ) -> Result<Option<Instant>, ConnectionError> {
        let Self { mechanism, user, .. } = self;
        handshake(connection, *mechanism).await?;
        let failed =
            |reason: &str| rejected(connection, ErrorCode::SaslAuthenticationFailed.number(), Some(reason));
        let (last, expected) = match *mechanism {
            Mechanism::Plain => ([b"\0", user.as_bytes(), b"\0", secret].concat(), String::new()),
            Mechanism::OauthBearer => {
                let mut message = [b"n,,\x01auth=Bearer ", &secret[..], b"\x01"].concat();
                for extension in extensions {
                    message.extend_from_slice(extension.as_bytes());
                    message.push(b'\x01');
                }
                message.push(b'\x01');
                (message, String::new())
            }
            Mechanism::Scram(hash) => {
                let first = scram::first_message(user, &scram::random_text());
                let challenge = send_auth_bytes(connection, first.clone().into()).await?.auth_bytes;
                let last = scram::last_message(hash, secret, &first, &String::from_utf8_lossy(&challenge));
                last.map(|(last, signature)| (last.into_bytes(), signature))
                    .map_err(|reason| failed(&reason))?
            }
        };
        let response = send_auth_bytes(connection, last.into()).await?;
        if response.auth_bytes == expected {
            let half = Duration::from_millis(response.session_lifetime_ms.unsigned_abs() / 2);
            if half.is_zero() {
                return Ok(None);
            }
            // Brokers allow at most one re-authentication per second.
            return Ok(Instant::now().checked_add(half.max(Duration::from_secs(1))));
        }
        if *mechanism == Mechanism::OauthBearer {
            // In OAUTHBEARER, the broker reports an error as a challenge. It fails the exchange only after the client
            // has acknowledged that challenge.
            send_auth_bytes(connection, Bytes::from_static(b"\x01")).await?;
        }
        Err(failed("the broker cannot prove that it knows the password"))
    }
}

/// Asks a broker where people sign in. That ends the connection.
pub async fn inquire(connection: &Connection) -> Result<Option<SignOn>, ConnectionError> {
    handshake(connection, Mechanism::OauthBearer).await?;
    let challenge = send_auth_bytes(connection, Bytes::from_static(INQUIRY)).await;
    // The broker expects an acknowledgement, and then fails the exchange.
    let _ = send_auth_bytes(connection, Bytes::from_static(b"\x01")).await;
    Ok(challenge.ok().and_then(|challenge| SignOn::of_challenge(&challenge.auth_bytes)))
}

async fn handshake(connection: &Connection, mechanism: Mechanism) -> Result<(), ConnectionError> {
    let handshake =
        connection.request(&SaslHandshakeRequest { mechanism: Str::from_static(mechanism.name()) }).await?;
    if handshake.error_code == 0 {
        return Ok(());
    }
    let reason = match handshake.mechanisms.iter().map(Str::as_str).collect::<Vec<_>>().join(", ") {
        none if none.is_empty() => "this listener does not use SASL authentication".to_owned(),
        enabled => format!("the enabled mechanisms are {enabled}; choose one with -X mechanism=NAME"),
    };
    Err(rejected(connection, handshake.error_code, Some(&reason)))
}

async fn send_auth_bytes(
    connection: &Connection,
    auth_bytes: Bytes,
) -> Result<SaslAuthenticateResponse, ConnectionError> {
    let response = connection.request(&SaslAuthenticateRequest { auth_bytes }).await?;
    match response.error_code {
        0 => Ok(response),
        code => Err(rejected(connection, code, response.error_message.as_deref())),
    }
}

fn rejected(connection: &Connection, code: i16, reason: Option<&str>) -> ConnectionError {
    let address = connection.address();
    let failure = kafka_failure(code, address, &format!("cannot authenticate to {address}"), reason);
    ConnectionError::Rejected(Box::new(failure))
}
