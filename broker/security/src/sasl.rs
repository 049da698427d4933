//! The SASL mechanisms, independent of sockets and framing.
//!
//! | mechanism | the client sends | verified against |
//! | --- | --- | --- |
//! | SCRAM-SHA-256, SCRAM-SHA-512 | proof that it knows the password | the cluster's stored users |
//! | PLAIN | the password | stored users, and those in `sasl.jaas.config` |
//! | OAUTHBEARER | a signed token | the issuer's public keys |

pub mod oauth;
pub mod plain;
pub mod scram;
#[cfg(test)]
mod tests;
pub mod tokens;

use std::{net::IpAddr, sync::Arc, time::Duration};

use metadata::access::{Access, Scram};

use self::{
    oauth::{Issuer, OauthSettings},
    plain::{FixedUsers, Passwords},
};
use crate::groups::DirectoryGroups;

/// An upper bound on the memory of an exchange in which the client has sent `bytes`. The mechanisms take up to two thirds,
/// and the rest is for the front end's buffers.
pub fn working_memory(bytes: usize) -> usize {
    (48 << 10) + 12 * bytes
}

/// A SASL mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mechanism {
    /// RFC 5802.
    Scram(Scram),
    /// RFC 4616.
    Plain,
    /// RFC 7628.
    OauthBearer,
}

impl Mechanism {
    const ALL: [Self; 4] =
        [Self::Scram(Scram::Sha256), Self::Scram(Scram::Sha512), Self::Plain, Self::OauthBearer];

    /// The name used in settings and on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Scram(scram) => scram.name(),
            Self::Plain => "PLAIN",
            Self::OauthBearer => "OAUTHBEARER",
        }
    }

    /// Parses a mechanism name, ignoring case.
    ///
    /// # Errors
    /// The mechanism is not supported.
    pub fn parse(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| format!("'{name}' is not one of {}", Self::ALL.map(Self::name).join(", ")))
    }
}

/// The SASL settings of one listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SaslSettings {
    /// `sasl.enabled.mechanisms`.
    pub mechanisms: Vec<Mechanism>,
    /// The users and passwords defined in `sasl.jaas.config`.
    pub fixed_users: FixedUsers,
    /// `sasl.oauthbearer.*`, if that mechanism is enabled.
    pub oauth: Option<OauthSettings>,
    /// The maximum SASL session lifetime (`connections.max.reauth.ms`).
    pub session: Option<Duration>,
    /// `connection.failed.authentication.delay.ms`.
    pub failure_delay: Duration,
    /// The maximum size of a frame during authentication (`sasl.server.max.receive.size`).
    pub frame_bytes: usize,
}

impl SaslSettings {
    /// # Errors
    /// As [`Sasl::start`].
    pub fn check(&self) -> Result<(), String> {
        self.oauth.as_ref().map_or(Ok(()), OauthSettings::check)
    }
}

/// The SASL authenticator of one listener.
pub struct Sasl {
    pub settings: SaslSettings,
    passwords: Passwords,
    issuer: Option<Arc<Issuer>>,
}

/// The result of a successful authentication.
#[derive(Debug)]
pub struct Authenticated {
    pub user: Arc<str>,
    /// Whether the user is stored in the cluster metadata, and so can be deleted.
    pub is_stored: bool,
    /// When the client's token expires, in milliseconds since the epoch.
    pub expires_ms: Option<i64>,
    pub groups: DirectoryGroups,
}

impl Authenticated {
    fn by_password(user: Arc<str>, is_stored: bool) -> Self {
        Self { user, is_stored, expires_ms: None, groups: DirectoryGroups::default() }
    }
}

/// The SASL message that the broker expects next.
pub enum Expected {
    First(Mechanism),
    Proof(Box<scram::Challenge>),
}

/// The outcome of one step of a SASL exchange.
pub enum Next {
    Expect(Expected),
    Done(Authenticated),
}

impl Sasl {
    /// The token issuer's keys may be kept in `key_directory`.
    ///
    /// # Errors
    /// The JWKS file cannot be read.
    pub fn start(
        settings: SaslSettings,
        key_directory: &std::path::Path,
        runtime: &tokio::runtime::Handle,
    ) -> Result<Self, String> {
        let issuer =
            settings.oauth.clone().map(|oauth| Issuer::start(oauth, key_directory, runtime)).transpose()?;
        Ok(Self { passwords: Passwords::new(), issuer, settings })
    }

    /// Set if OAUTHBEARER is enabled.
    pub fn issuer(&self) -> Option<&Issuer> {
        self.issuer.as_deref()
    }

    /// Processes one client message. Returns the server's reply and the next state.
    ///
    /// # Errors
    /// The reason that authentication failed. It contains no secrets. For a password it is meant only for the log, because
    /// it tells whether the user exists.
    pub async fn step(
        &self,
        access: &Access,
        address: IpAddr,
        expected: Expected,
        message: &[u8],
    ) -> Result<(String, Next), String> {
        let message = str::from_utf8(message).map_err(|_| "a message that is not UTF-8")?;
        Ok(match expected {
            Expected::First(Mechanism::Scram(scram)) => {
                let (response, challenge) =
                    scram::Challenge::new(access, scram, message, &scram::random_text())?;
                (response, Next::Expect(Expected::Proof(Box::new(challenge))))
            }
            Expected::Proof(challenge) => {
                let (response, user) = challenge.check(access, message)?;
                (response, Next::Done(Authenticated::by_password(user, true)))
            }
            Expected::First(Mechanism::Plain) => (
                String::new(),
                Next::Done(self.passwords.check(access, &self.settings.fixed_users, address, message).await?),
            ),
            Expected::First(Mechanism::OauthBearer) => {
                let issuer = self.issuer.as_ref().ok_or("no issuer of tokens is set")?;
                (String::new(), Next::Done(issuer.check(message).await?))
            }
        })
    }
}

/// The failure reason when the SASL authorization ID differs from the authenticated user.
const AUTHZID_MISMATCH: &str = "the client wants to act as another user";

/// The failure reason for a rejected password. Unknown user names are not logged, because they may be passwords entered
/// in the wrong field.
fn wrong_password(user: &str, is_known: bool) -> String {
    if is_known { format!("wrong password of '{user}'") } else { "unknown user".to_owned() }
}

/// Parses the GS2 header that SCRAM and OAUTHBEARER share (RFC 5801). Returns the authorization ID, if any, and the
/// rest of the message.
fn gs2_header(message: &str) -> Option<(Option<String>, &str)> {
    let (authzid, rest) =
        message.strip_prefix("n,").or_else(|| message.strip_prefix("y,"))?.split_once(',')?;
    match authzid {
        "" => Some((None, rest)),
        named => Some((Some(unescape(named.strip_prefix("a=")?)?), rest)),
    }
}

/// Decodes a SASL name, in which `=2C` means `,` and `=3D` means `=`.
fn unescape(name: &str) -> Option<String> {
    let is_legal = name.split('=').skip(1).all(|part| part.starts_with("2C") || part.starts_with("3D"));
    (is_legal && !name.is_empty()).then(|| name.replace("=2C", ",").replace("=3D", "="))
}
