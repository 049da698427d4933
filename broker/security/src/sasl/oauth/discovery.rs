//! An OpenID provider's discovery document, which names its endpoints. Brokers and the command line both read it.

use std::time::Duration;

use serde_json::Value;
use ureq::http::Uri;

const WELL_KNOWN: &str = "/.well-known/openid-configuration";
const MAX_DOCUMENT_BYTES: u64 = 1 << 20;

/// Each is an HTTP or HTTPS URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints {
    pub authorization: Option<String>,
    pub token: String,
    pub keys: Option<String>,
    pub device_authorization: Option<String>,
    pub revocation: Option<String>,
    pub end_session: Option<String>,
}

pub fn document_url(issuer: &str) -> String {
    format!("{}{WELL_KNOWN}", issuer.trim_end_matches('/'))
}

/// The scheme, host and port of an HTTP or HTTPS URL. `None` for any other text, and for a URL with a user.
pub fn origin_of(url: &str) -> Option<String> {
    let url: Uri = url.parse().ok()?;
    let scheme = url.scheme_str().filter(|scheme| ["http", "https"].contains(scheme))?;
    let authority = url.authority()?.as_str();
    let is_plain = authority.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte));
    is_plain.then(|| format!("{scheme}://{authority}"))
}

/// Blocks. `trusted` is PEM text with certificates to trust besides the system's.
pub fn fetch(issuer: &str, trusted: &str, timeout: Duration) -> Result<Endpoints, String> {
    let url = document_url(issuer);
    let download = || {
        let config = crate::tls::web_client_trusting(trusted).https_only(url.starts_with("https:"));
        let mut response = config.timeout_global(Some(timeout)).build().new_agent().get(&url).call()?;
        response.body_mut().with_config().limit(MAX_DOCUMENT_BYTES).read_to_vec()
    };
    let endpoints = download().map_err(|error| error.to_string()).and_then(|bytes| parse(issuer, &bytes));
    endpoints.map_err(|reason| format!("cannot read {url}: {reason}"))
}

fn parse(issuer: &str, bytes: &[u8]) -> Result<Endpoints, String> {
    let document: Value = serde_json::from_slice(bytes).map_err(|_| "it is not JSON")?;
    let named = document["issuer"].as_str().unwrap_or_default();
    if named != issuer {
        return Err(format!(
            "it names the issuer {:?}, which must be exactly '{issuer}'",
            format!("{named:.200}")
        ));
    }

    let needs_tls = issuer.starts_with("https:");
    let endpoint = |name: &str| match document[name].as_str() {
        Some(url) if origin_of(url).is_none() => Err(format!("its {name} is not an HTTP URL")),
        Some(url) if needs_tls && !url.starts_with("https:") => Err(format!("its {name} does not use HTTPS")),
        url => Ok(url.map(str::to_owned)),
    };
    Ok(Endpoints {
        authorization: endpoint("authorization_endpoint")?,
        token: endpoint("token_endpoint")?.ok_or("it has no token_endpoint")?,
        keys: endpoint("jwks_uri")?,
        device_authorization: endpoint("device_authorization_endpoint")?,
        revocation: endpoint("revocation_endpoint")?,
        end_session: endpoint("end_session_endpoint")?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_document_must_be_the_issuers_and_have_safe_endpoints() {
        let parsed = |issuer: &str, token: &str| {
            parse(
                "https://id.example",
                json!({"issuer": issuer, "token_endpoint": token}).to_string().as_bytes(),
            )
        };
        assert_eq!(parsed("https://id.example", "https://t.example/x").unwrap().token, "https://t.example/x");
        assert!(parsed("https://id.example/", "https://t.example").unwrap_err().contains("exactly"));
        assert!(parsed("https://id.example", "http://t.example").unwrap_err().contains("HTTPS"));
        assert!(parsed("https://id.example", "javascript:alert(1)").unwrap_err().contains("not an HTTP URL"));
    }

    proptest::proptest! {
        #[test]
        fn an_origin_cannot_extend_a_security_policy(url in "https?://(a|;|,|'|\\*| |@|:|/|1){0,8}") {
            assert!(!origin_of(&url).unwrap_or_default().contains([';', ',', '\'', '*', ' ', '@']));
        }
    }
}
