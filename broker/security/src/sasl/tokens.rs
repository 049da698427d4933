//! A client's tokens for OAUTHBEARER: a cache that renews them, and the client credentials grant (RFC 6749, 4.4; KIP-768).
//!
//! No error has a secret, a token, or free text from the endpoint.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use base64::{
    Engine,
    prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD},
};
use metadata::access::Secret;
use serde_json::Value;
use tokio::time::Instant;
use ureq::http::Uri;

/// The endpoint gets no request sooner after the last one, however many connections fail.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// How long a connection waits for a new token while the old one is valid.
const RENEWAL_WAIT: Duration = Duration::from_secs(1);
/// For a token that does not tell, and at most.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(300);
const MAX_LIFETIME: Duration = Duration::from_secs(24 * 3600);
const MAX_RESPONSE_BYTES: u64 = 1 << 20;
/// The values of `error` in RFC 6749, 5.2.
const ERRORS: [&str; 6] = [
    "invalid_client",
    "invalid_grant",
    "invalid_request",
    "invalid_scope",
    "unauthorized_client",
    "unsupported_grant_type",
];

pub struct Token {
    pub value: Secret,
    pub lifetime: Duration,
}

/// A way to get a new token.
pub trait TokenSource: Send + Sync + 'static {
    /// Runs on a blocking thread, and must have a timeout.
    fn request(&self) -> Result<Token, String>;
}

/// A token that is renewed when half of its lifetime has passed. Clones share it.
#[derive(Clone)]
pub struct Tokens(Arc<Shared>);

struct Shared {
    source: Box<dyn TokenSource>,
    extensions: Vec<String>,
    cached: Mutex<Option<Cached>>,
    /// Held during a request, so that only one runs at a time.
    last_request: Arc<tokio::sync::Mutex<Option<Request>>>,
}

#[derive(Clone)]
struct Cached {
    value: Secret,
    renew_at: Instant,
    expires_at: Instant,
}

struct Request {
    ended: Instant,
    result: Result<Secret, String>,
}

impl Tokens {
    /// `extensions` are from [`parse_extensions`].
    pub fn new(source: impl TokenSource, extensions: Vec<String>) -> Self {
        let source = Box::new(source);
        Self(Arc::new(Shared { source, extensions, cached: Mutex::default(), last_request: Arc::default() }))
    }

    /// The SASL extensions that go with each token (KIP-342), as `NAME=VALUE`.
    pub fn extensions(&self) -> &[String] {
        &self.0.extensions
    }

    /// A valid token. While renewals fail, this is the old one until it expires.
    pub async fn current(&self) -> Result<Secret, String> {
        let now = Instant::now();
        let cached = self.cached().clone();
        let Some(old) = cached.filter(|cached| now < cached.expires_at) else { return self.renew().await };
        if now < old.renew_at {
            return Ok(old.value);
        }

        let wait = RENEWAL_WAIT.min((old.expires_at - now) / 2);
        match tokio::time::timeout(wait, self.renew()).await {
            Ok(Ok(new)) => Ok(new),
            Ok(Err(_)) | Err(_) => Ok(old.value),
        }
    }

    /// Forgets a token that a broker has rejected. It may have been revoked, or its key replaced.
    pub fn discard(&self, token: &Secret) {
        self.cached().take_if(|cached| cached.value == *token);
    }

    async fn renew(&self) -> Result<Secret, String> {
        let mut last_request = Arc::clone(&self.0.last_request).lock_owned().await;
        if let Some(request) = &*last_request
            && request.ended.elapsed() < MIN_REQUEST_INTERVAL
        {
            return request.result.clone();
        }

        // The request completes even if the caller stops waiting.
        let tokens = self.clone();
        let began = Instant::now();
        let request = tokio::task::spawn_blocking(move || {
            let result = tokens.0.source.request().map(|Token { value, lifetime }| {
                let cached = Cached {
                    value: value.clone(),
                    renew_at: began + lifetime / 2,
                    expires_at: began + lifetime,
                };
                *tokens.cached() = Some(cached);
                value
            });
            *last_request = Some(Request { ended: Instant::now(), result: result.clone() });
            result
        });
        request.await.map_err(|error| error.to_string())?
    }

    fn cached(&self) -> MutexGuard<'_, Option<Cached>> {
        self.0.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Tokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[hidden]")
    }
}

impl PartialEq for Tokens {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Tokens {}

/// Parses `NAME=VALUE,..`, with the characters of RFC 7628, 3.1.
pub fn parse_extensions(list: &str) -> Result<Vec<String>, &'static str> {
    let mut extensions = Vec::new();
    for extension in list.split(',').map(str::trim).filter(|extension| !extension.is_empty()) {
        let (name, value) = extension.split_once('=').ok_or("expected NAME=VALUE, separated by commas")?;
        if name.is_empty() || name == "auth" || !name.bytes().all(|byte| byte.is_ascii_alphabetic()) {
            return Err("a name has only letters, and is not 'auth'");
        }
        if value.is_empty() || !value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
            return Err("a value has only printable ASCII characters, and at least one");
        }
        extensions.push(extension.to_owned());
    }
    Ok(extensions)
}

/// A client's ID and secret at a token endpoint.
pub struct ClientCredentials {
    pub url: String,
    pub client_id: String,
    pub client_secret: Secret,
    pub scope: Option<String>,
    /// PEM text with certificates to trust besides the system's.
    pub trusted: String,
    pub timeout: Duration,
}

impl ClientCredentials {
    /// The error does not quote the URL, which may have a password.
    pub fn check_url(&self) -> Result<(), &'static str> {
        let url =
            self.url.parse::<Uri>().ok().filter(|url| matches!(url.scheme_str(), Some("http" | "https")));
        match url.as_ref().and_then(Uri::authority) {
            None => Err("expected an https:// or http:// URL"),
            Some(authority) if authority.as_str().contains('@') => {
                Err("it must not have a user or a password")
            }
            Some(_) => Ok(()),
        }
    }

    /// Returns the status and the body. A redirect is not followed, so the secret goes nowhere else.
    fn post(&self) -> Result<(u16, Vec<u8>), ureq::Error> {
        let config =
            crate::tls::web_client_trusting(&self.trusted).http_status_as_error(false).max_redirects(0);
        let agent = config.timeout_global(Some(self.timeout)).build().new_agent();

        let login = [self.client_id.as_bytes(), b":", &self.client_secret.0].concat();
        let mut form = vec![("grant_type", "client_credentials")];
        form.extend(self.scope.as_deref().map(|scope| ("scope", scope)));
        let mut response = agent
            .post(&self.url)
            .header("Authorization", format!("Basic {}", BASE64_STANDARD.encode(login)))
            .header("Accept", "application/json")
            .send_form(form)?;

        let body = response.body_mut().with_config().limit(MAX_RESPONSE_BYTES).read_to_vec()?;
        Ok((response.status().as_u16(), body))
    }
}

impl TokenSource for ClientCredentials {
    fn request(&self) -> Result<Token, String> {
        let token = match self.post() {
            Ok((status, body)) => token_of(status, &body, jsonwebtoken::get_current_timestamp()),
            Err(error) => Err(error.to_string()),
        };
        token.map_err(|reason| format!("cannot get a token from {}: {reason}", self.url))
    }
}

/// Reads a token endpoint's response.
pub fn token_of(status: u16, body: &[u8], now_seconds: u64) -> Result<Token, String> {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    if status != 200 {
        let error = ERRORS.iter().find(|error| body["error"] == **error);
        let error = error.map(|error| format!(" ({error})")).unwrap_or_default();
        let advice =
            if matches!(status, 400 | 401) { "; check the client ID, the secret and the scope" } else { "" };
        return Err(format!("it responds with HTTP status {status}{error}{advice}"));
    }

    let is_valid = |token: &&str| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_graphic());
    let token =
        body["access_token"].as_str().filter(is_valid).ok_or("its response has no valid access_token")?;

    // Some endpoints send the number as a string. It is preferred to the claim, which depends on two clocks.
    let stated = body["expires_in"].as_u64().or_else(|| body["expires_in"].as_str()?.parse().ok());
    let seconds = stated.or_else(|| Some(expiry_of(token)?.saturating_sub(now_seconds)));
    let lifetime = seconds.map_or(DEFAULT_LIFETIME, Duration::from_secs).min(MAX_LIFETIME);
    Ok(Token { value: Secret(token.into()), lifetime })
}

/// The claim `exp`, if the token is a JWT.
pub fn expiry_of(token: &str) -> Option<u64> {
    let claims = BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    serde_json::from_slice::<Value>(&claims).ok()?["exp"].as_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn nothing_that_is_accepted_can_add_a_field_to_the_message(text in "(a|auth|=|,| |\x01|é|\\.|e30){0,10}") {
            assert!(!parse_extensions(&text).unwrap_or_default().concat().contains('\x01'));
            let body = serde_json::json!({"access_token": text, "expires_in": text}).to_string();
            if let Ok(token) = token_of(200, body.as_bytes(), 0) {
                assert!(!token.value.0.contains(&1) && token.lifetime == DEFAULT_LIFETIME);
            }
        }
    }
}
