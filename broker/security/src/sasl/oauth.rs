//! OAUTHBEARER (RFC 7628, KIP-768): the client sends a JWT, which must verify against one of the issuer's public keys.
//!
//! The keys come from a JWKS file or URL. They are reloaded periodically, and when a token has an unknown key ID. If a
//! reload fails, the old keys stay in use. An unreachable issuer does not prevent the broker from starting.

mod keys;

use std::{sync::Arc, time::Duration};

use alluvium_formats::text_input::decode_text;
use arc_swap::ArcSwap;
use serde_json::Value;
use tokio::time::Instant;

use self::keys::{Key, header_of};
use super::{AUTHZID_MISMATCH, Authenticated, gs2_header};

/// The error challenge sent for a rejected token.
pub const REJECTION: &str = r#"{"status":"invalid_token"}"#;
/// Minimum time between key reloads, however many tokens have unknown key IDs.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for downloading the keys.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The settings `sasl.oauthbearer.*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OauthSettings {
    /// Where to load the issuer's public keys from (`sasl.oauthbearer.jwks.endpoint.url`).
    pub url: String,
    /// How often to reload the keys (`sasl.oauthbearer.jwks.endpoint.refresh.ms`).
    pub refresh: Duration,
    /// The accepted token audiences (`sasl.oauthbearer.expected.audience`).
    pub audiences: Vec<String>,
    /// The required token issuer (`sasl.oauthbearer.expected.issuer`).
    pub issuer: Option<String>,
    /// The JWT claim that holds the user name (`sasl.oauthbearer.sub.claim.name`).
    pub user_claim: String,
    /// The tolerated clock skew (`sasl.oauthbearer.clock.skew.seconds`).
    pub skew_seconds: u64,
}

/// (key ID, public key) pairs. For an unusable key, the `Err` says why it was rejected.
type Keys = Vec<(Option<String>, Result<Key, String>)>;

/// Verifies tokens against an issuer's cached public keys.
pub(super) struct Issuer {
    settings: OauthSettings,
    keys: ArcSwap<Keys>,
    /// When the issuer's keys were last loaded. This mutex is held during a reload, so that only one runs at a time.
    read_at: tokio::sync::Mutex<Option<Instant>>,
}

impl Issuer {
    pub(super) fn start(
        settings: OauthSettings,
        runtime: &tokio::runtime::Handle,
    ) -> Result<Arc<Self>, String> {
        let keys = if settings.url.starts_with("file:") { read(&settings.url)? } else { Vec::new() };
        let issuer = Arc::new(Self {
            settings,
            keys: ArcSwap::from_pointee(keys),
            read_at: tokio::sync::Mutex::default(),
        });
        let watched = Arc::clone(&issuer);
        runtime.spawn(async move {
            loop {
                watched.refresh().await;
                tokio::time::sleep(watched.settings.refresh.max(MIN_REFRESH_INTERVAL)).await;
            }
        });
        Ok(issuer)
    }

    async fn refresh(&self) {
        let mut read_at = self.read_at.lock().await;
        if read_at.is_some_and(|at| at.elapsed() < MIN_REFRESH_INTERVAL) {
            return;
        }
        // Set `read_at` before the reload as well as after it, so that reloads stay rate-limited even if this future is
        // cancelled.
        *read_at = Some(Instant::now());
        let url = self.settings.url.clone();
        match tokio::task::spawn_blocking(move || read(&url))
            .await
            .map_err(|error| error.to_string())
            .flatten()
        {
            Ok(keys) => self.keys.store(Arc::new(keys)),
            Err(reason) => tracing::warn!("failed to reload the JWKS; keeping the current keys: {reason}"),
        }
        *read_at = Some(Instant::now());
    }

    /// Authenticates a client's OAUTHBEARER message.
    pub(super) async fn check(&self, message: &str) -> Result<Authenticated, String> {
        let (authzid, token) = token(message).ok_or("a malformed OAUTHBEARER message")?;
        let header = header_of(token)?;
        let matches_key_id = |(id, _): &&(Option<String>, _)| {
            header["kid"].is_null() || id.as_deref() == header["kid"].as_str()
        };
        if !self.keys.load().iter().any(|key| matches_key_id(&key)) {
            self.refresh().await;
        }
        let mut claims = Err("the issuer has no key with the token's id".to_owned());
        for (_, key) in self.keys.load().iter().filter(matches_key_id) {
            claims = claims.or_else(|_| {
                let key =
                    key.as_ref().map_err(|reason| format!("the issuer's key cannot be used: {reason}"))?;
                key.claims_of(token).ok_or("the token is malformed, or not signed by the issuer".to_owned())
            });
        }
        let (claims, claim) = (claims?, &self.settings.user_claim);
        self.check_claims(&claims, jsonwebtoken::get_current_timestamp() as f64)?;
        let user = claims[claim].as_str().filter(|user| !user.trim().is_empty());
        let user = user.ok_or_else(|| format!("the token has no claim '{claim}'"))?;
        if authzid.is_some_and(|other| other != user) {
            return Err(AUTHZID_MISMATCH.to_owned());
        }
        let expires_ms = claims["exp"].as_f64().map(|seconds| (seconds * 1e3) as i64);
        Ok(Authenticated { user: user.into(), is_stored: false, expires_ms })
    }

    fn check_claims(&self, claims: &Value, now_seconds: f64) -> Result<(), String> {
        let OauthSettings { audiences, issuer, skew_seconds, .. } = &self.settings;
        let missing = |claim: &str| format!("the token has no claim '{claim}'");
        let has = |claim: &str, wanted: &String| {
            claims[claim] == **wanted
                || claims[claim].as_array().is_some_and(|all| all.iter().any(|it| *it == **wanted))
        };
        let skew = *skew_seconds as f64;
        let problem = match claims["exp"].as_f64().ok_or_else(|| missing("exp"))? {
            end if end < now_seconds - skew => "the token has expired",
            _ if !claims["nbf"].is_null()
                && claims["nbf"].as_f64().is_none_or(|it| it > now_seconds + skew) =>
            {
                "the token is not valid yet"
            }
            _ if claims["aud"].is_null() && !audiences.is_empty() => return Err(missing("aud")),
            _ if !claims["aud"].is_null() && !audiences.iter().any(|it| has("aud", it)) => {
                "the token is not for sasl.oauthbearer.expected.audience"
            }
            _ if claims["iss"].is_null() && issuer.is_some() => return Err(missing("iss")),
            _ if issuer.as_ref().is_some_and(|it| !has("iss", it)) => {
                "the token is not from sasl.oauthbearer.expected.issuer"
            }
            _ => return Ok(()),
        };
        Err(problem.to_owned())
    }
}

/// Extracts the authorization ID, if any, and the bearer token.
fn token(message: &str) -> Option<(Option<String>, &str)> {
    let (authzid, pairs) = gs2_header(message)?;
    let (scheme, token) = pairs.split('\x01').find_map(|pair| pair.strip_prefix("auth="))?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then_some((authzid, token.trim()))
}

/// Loads the JWKS, skipping encryption keys.
fn read(url: &str) -> Result<Keys, String> {
    let failed = |reason: String| format!("sasl.oauthbearer.jwks.endpoint.url: {reason}");
    let bytes = match url.strip_prefix("file://").or_else(|| url.strip_prefix("file:")) {
        Some(path) => std::fs::read(path).map_err(|error| format!("{path}: {error}")),
        None => download(url).map_err(|error| error.to_string()),
    };
    let text = bytes.and_then(|bytes| decode_text(&bytes)).map_err(failed)?;
    let set: Value = serde_json::from_str(&text)
        .map_err(|error| failed(alluvium_formats::records::json_errors::explain::<Value>(&text, &error)))?;
    let keys = set["keys"].as_array().into_iter().flatten().filter(|key| key["use"] != "enc");
    let keys: Keys = keys.map(|key| (key["kid"].as_str().map(str::to_owned), Key::read(key))).collect();
    if keys.iter().any(|(_, key)| key.is_ok()) {
        return Ok(keys);
    }
    let reason = keys.into_iter().find_map(|(_, key)| key.err()).map(|reason| format!(" ({reason})"));
    Err(failed(format!("it has no public key for signatures{}", reason.unwrap_or_default())))
}

fn download(url: &str) -> Result<Vec<u8>, ureq::Error> {
    let config = crate::tls::web_client().https_only(url.starts_with("https:"));
    config.timeout_global(Some(TIMEOUT)).build().new_agent().get(url).call()?.body_mut().read_to_vec()
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #[test]
        fn a_token_is_found_among_any_pairs(noise in "([ny],|a=|=2C|auth=|Bearer |\x01|,|.){0,12}", other in "[b-z]+=[^\x01]*") {
            assert!(super::token(&noise).is_none_or(|(_, token)| noise.contains(token)));
            let message = format!("n,a=x=2Cy,\x01{other}\x01auth=Bearer t\x01\x01");
            assert_eq!(super::token(&message), Some((Some("x,y".to_owned()), "t")));
        }
    }
}
