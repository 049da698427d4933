//! Stores the OAuth tokens that `alluvium login` gets from an identity provider, in `logins.toml` beside the profiles.
//! Commands renew the tokens under a lock, because a provider may accept each refresh token only once.
//!
//! `trusted` is always the CA certificates with which the provider is verified.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

use alluvium_client::failure::{Exit, Failure};
use alluvium_security::{
    sasl::tokens::{Token, TokenSource, Tokens},
    tls::Pem,
};
use metadata::access::Secret;
use serde::{Deserialize, Serialize};

use super::{
    identity_provider::{Client, Issued, Refusal, TIMEOUT, text_of},
    profiles::{location, lock_directory, write_privately},
};

/// How long a command waits for the provider while its token is still valid.
const EARLY_RENEWAL_TIMEOUT: Duration = Duration::from_secs(3);

type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;
/// The logins, by the name of their profile.
type Logins = BTreeMap<String, Login>;

#[derive(Clone, Deserialize, Serialize)]
pub struct Login {
    /// The broker addresses that the profile had when the user logged in. The tokens are sent to no others.
    brokers: String,
    access_token: String,
    refresh_token: Option<String>,
    renew_at_ms: i64,
    expires_ms: i64,
    /// The OAuth client to which the tokens were issued, and which renews them.
    client: Client,
}

fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

impl Login {
    pub fn new(brokers: &str, client: Client, issued: Issued) -> Self {
        let lifetime_ms = issued.lifetime.as_millis() as i64;
        Self {
            brokers: brokers.to_owned(),
            access_token: issued.access_token,
            refresh_token: issued.refresh_token,
            renew_at_ms: now_ms() + lifetime_ms / 2,
            expires_ms: now_ms() + lifetime_ms,
            client,
        }
    }

    pub fn revoke(&self, trusted: &str) -> Result<(), String> {
        let Some(refresh_token) = &self.refresh_token else { return Ok(()) };
        self.client.revoke(refresh_token, trusted).map_err(|refusal| Failure::from(refusal).message)
    }

    fn renewed(&self, trusted: &str) -> Result<Self, Refusal> {
        let missing = || Refusal::Denied("the provider has issued no refresh token".to_owned());
        let refresh_token = self.refresh_token.as_ref().ok_or_else(missing)?;
        let timeout = if self.token().is_some() { EARLY_RENEWAL_TIMEOUT } else { TIMEOUT };

        let mut issued = self.client.refresh(refresh_token, trusted, timeout)?;
        issued.refresh_token.get_or_insert_with(|| refresh_token.clone());
        Ok(Self::new(&self.brokers, self.client.clone(), issued))
    }

    /// The access token, unless it has expired.
    fn token(&self) -> Option<Token> {
        let remaining_ms = u64::try_from(self.expires_ms - now_ms()).ok()?;
        Some(Token {
            value: Secret(self.access_token.as_str().into()),
            lifetime: Duration::from_millis(remaining_ms),
        })
    }
}

fn path_of(env: Environment<'_>) -> Option<PathBuf> {
    Some(location(env)?.with_file_name("logins.toml"))
}

fn read(path: &Path) -> io::Result<Logins> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Logins::new()),
        // The parser's own message may quote a token.
        text => toml::from_str(&text?)
            .map_err(|_| io::Error::other("it is damaged: delete it, and run 'alluvium login'")),
    }
}

/// Reads the file, applies `change`, and replaces the file.
fn update<T>(path: &Path, change: impl FnOnce(&mut Logins) -> T) -> Result<T, Failure> {
    let locked = || {
        let directory = lock_directory(path.parent().unwrap_or(path))?;
        let mut logins = read(path)?;
        let result = change(&mut logins);

        write_privately(path, &toml::to_string(&logins).map_err(io::Error::other)?)?;
        directory.sync_all().map(|()| result)
    };
    let file = path.display().to_string();
    locked().map_err(|error| Failure::local(Exit::Failed, "FILE", &file, format!("{file}: {error}")))
}

pub fn put(env: Environment<'_>, profile: &str, login: Login) -> Result<(), Failure> {
    let path = path_of(env)
        .ok_or_else(|| Failure::usage("HOME", "a login needs HOME or XDG_CONFIG_HOME to be set"))?;
    update(&path, |logins| logins.insert(profile.to_owned(), login)).map(drop)
}

pub fn remove(env: Environment<'_>, profile: &str) -> Result<Option<Login>, Failure> {
    match path_of(env).filter(|path| path.exists()) {
        Some(path) => update(&path, |logins| logins.remove(profile)),
        None => Ok(None),
    }
}

/// The tokens of a profile that has these addresses. The file is read only when one is needed.
pub fn tokens(env: Environment<'_>, profile: &str, brokers: &str, trusted: Vec<Pem>) -> Option<Tokens> {
    let source = StoredLogin {
        path: path_of(env)?,
        profile: profile.to_owned(),
        brokers: brokers.to_owned(),
        trusted,
    };
    Some(Tokens::new(source, Vec::new()))
}

/// Supplies a profile's tokens from the file.
struct StoredLogin {
    path: PathBuf,
    profile: String,
    brokers: String,
    trusted: Vec<Pem>,
}

impl StoredLogin {
    fn find<'a>(&self, logins: &'a Logins) -> Result<&'a Login, String> {
        let login = logins.get(&self.profile).filter(|login| login.brokers == self.brokers);
        login.ok_or_else(|| {
            format!("you are not signed in: {}, or pass a token in ALLUVIUM_SASL_TOKEN", self.remedy())
        })
    }

    fn remedy(&self) -> String {
        format!("run 'alluvium login --profile {}'", self.profile)
    }

    /// Renews the token, unless another command has done so meanwhile. The old token serves until it expires.
    fn renew(&self, logins: &mut Logins) -> Result<Token, String> {
        let login = self.find(logins)?.clone();
        let renewed = if now_ms() < login.renew_at_ms {
            Ok(login.clone())
        } else {
            login.renewed(&text_of(&self.trusted)?)
        };

        match renewed {
            Ok(renewed) => {
                let token = renewed.token().ok_or("the provider has issued an expired token");
                logins.insert(self.profile.clone(), renewed);
                Ok(token?)
            }
            Err(Refusal::Denied(reason)) => {
                login.token().ok_or(format!("your login has ended ({reason}): {}", self.remedy()))
            }
            Err(refusal) => {
                let reason = Failure::from(refusal).message;
                login.token().ok_or(format!("your token has expired, and cannot be renewed: {reason}"))
            }
        }
    }
}

impl TokenSource for StoredLogin {
    fn request(&self) -> Result<Token, String> {
        let logins = read(&self.path).map_err(|error| format!("{}: {error}", self.path.display()))?;
        let login = self.find(&logins)?;

        match login.token() {
            Some(token) if now_ms() < login.renew_at_ms => Ok(token),
            _ => update(&self.path, |logins| self.renew(logins)).map_err(|failure| failure.message)?,
        }
    }
}
