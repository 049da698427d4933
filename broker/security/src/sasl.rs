//! Signing in by SASL: the mechanisms, without sockets or frames.
//!
//! | mechanism | the client shows | checked against |
//! | --- | --- | --- |
//! | SCRAM-SHA-256, SCRAM-SHA-512 | that it knows a password | the users of the cluster |
//! | PLAIN | the password itself | the same, and those in `sasl.jaas.config` |
//! | OAUTHBEARER | a signed token | the keys of its issuer |

pub mod oauth;
pub mod plain;
pub mod scram;

use std::{net::IpAddr, sync::Arc, time::Duration};

use replication::access::{Access, Scram};

use self::{
    oauth::{Issuer, OauthSettings},
    plain::{FixedUsers, Passwords},
};

/// A way to sign in.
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

    /// Its name in settings and on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::Scram(scram) => scram.name(),
            Self::Plain => "PLAIN",
            Self::OauthBearer => "OAUTHBEARER",
        }
    }

    /// The mechanism that a setting names.
    ///
    /// # Errors
    /// There is none of this name.
    pub fn parse(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|known| known.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| format!("'{name}' is none of {}", Self::ALL.map(Self::name).join(", ")))
    }
}

/// What the settings say about signing in at one listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SaslSettings {
    /// `sasl.enabled.mechanisms`.
    pub mechanisms: Vec<Mechanism>,
    /// `sasl.jaas.config`.
    pub fixed_users: FixedUsers,
    /// `sasl.oauthbearer.*`, if that mechanism is enabled.
    pub oauth: Option<OauthSettings>,
    /// `connections.max.reauth.ms`.
    pub session: Option<Duration>,
    /// `connection.failed.authentication.delay.ms`.
    pub failure_delay: Duration,
    /// `sasl.server.max.receive.size`.
    pub frame_bytes: usize,
}

/// What a listener needs to let clients sign in.
pub struct Sasl {
    pub settings: SaslSettings,
    passwords: Passwords,
    issuer: Option<Arc<Issuer>>,
}

/// A client that has signed in.
#[derive(Debug)]
pub struct SignedIn {
    pub user: Arc<str>,
    /// Whether the user is one of the cluster's metadata, who can be deleted.
    pub is_stored: bool,
    /// When its token expires, in milliseconds since 1970.
    pub expires_ms: Option<i64>,
}

/// What the broker expects next of a client.
pub enum Expected {
    First(Mechanism),
    Proof(Box<scram::Challenge>),
}

/// How a sign-in goes on.
pub enum Next {
    Expect(Expected),
    Done(SignedIn),
}

impl Sasl {
    /// # Errors
    /// The file with the keys of tokens cannot be read.
    pub fn start(settings: SaslSettings, runtime: &tokio::runtime::Handle) -> Result<Self, String> {
        let issuer = settings.oauth.clone().map(|oauth| Issuer::start(oauth, runtime)).transpose()?;
        Ok(Self { passwords: Passwords::new(), issuer, settings })
    }

    /// Takes a client's message, and returns the answer.
    ///
    /// # Errors
    /// Why the client is refused. That is for the log alone, and has no secret.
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
                let (answer, challenge) =
                    scram::Challenge::new(access, scram, message, &scram::random_text())?;
                (answer, Next::Expect(Expected::Proof(Box::new(challenge))))
            }
            Expected::Proof(challenge) => {
                let (answer, user) = challenge.check(access, message)?;
                (answer, Next::Done(SignedIn { user, is_stored: true, expires_ms: None }))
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

/// Why a client is refused that asks to act as another user.
const AS_ANOTHER: &str = "the client wants to act as another user";

/// Why a password is refused. A name that no user has stays out of the log: it may be a password in the wrong field.
fn wrong_password(user: &str, is_known: bool) -> String {
    if is_known { format!("wrong password of '{user}'") } else { "unknown user".to_owned() }
}

/// Splits off the header that SCRAM and OAUTHBEARER share (RFC 5801): the user whom the client wants to act as, if any, and the rest.
fn gs2_header(message: &str) -> Option<(Option<String>, &str)> {
    let (acts_as, rest) =
        message.strip_prefix("n,").or_else(|| message.strip_prefix("y,"))?.split_once(',')?;
    match acts_as {
        "" => Some((None, rest)),
        named => Some((Some(unescape(named.strip_prefix("a=")?)?), rest)),
    }
}

/// A name in which `=2C` stands for a comma and `=3D` for the sign itself.
fn unescape(name: &str) -> Option<String> {
    let is_legal = name.split('=').skip(1).all(|part| part.starts_with("2C") || part.starts_with("3D"));
    (is_legal && !name.is_empty()).then(|| name.replace("=2C", ",").replace("=3D", "="))
}
