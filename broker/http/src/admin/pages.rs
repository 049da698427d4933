//! Origin and Host checks that restrict which web pages can use an HTTP port.
//!
//! Any web page that a user visits can make the browser send requests. The `Origin` header reveals cross-origin
//! requests, but only the `Host` header reveals DNS rebinding. A port with neither TLS nor authentication therefore
//! accepts a browser request only if `Host` is a known host name.

use std::net::IpAddr;

use alluvium_config::Config;
use axum::http::{
    HeaderMap,
    header::{self, AsHeaderName},
    uri::Authority,
};

/// A header's value; empty if there is none.
pub fn text(headers: &HeaderMap, name: impl AsHeaderName) -> &str {
    headers.get(name).and_then(|value| str::from_utf8(value.as_bytes()).ok()).unwrap_or_default()
}

/// Whether a request might have come from a browser. A web page can change the `User-Agent` and `Accept-Language`
/// headers, but cannot remove them. It also cannot set `Sec-Fetch-Mode`. Node.js sends `Sec-Fetch-Mode` without
/// `Sec-Fetch-Site`, so that combination does not count as a browser.
pub fn is_browser_request(headers: &HeaderMap) -> bool {
    let has = |name: &str| headers.contains_key(name);
    let agent = text(headers, header::USER_AGENT);

    has("origin")
        || has("referer")
        || has("sec-fetch-site")
        || (has("accept-language") && !has("sec-fetch-mode"))
        // PowerShell's user agent also begins with `Mozilla/`.
        || (agent.starts_with("Mozilla/") && !agent.contains("PowerShell"))
}

/// The origins and host names that the settings allow.
#[derive(Debug)]
pub struct OriginPolicy {
    origins: Vec<String>,
    hosts: Vec<String>,
}

impl OriginPolicy {
    pub fn new(config: &Config) -> Self {
        let origins = config.values["http.allowed.origins"]
            .0
            .split(',')
            .map(|origin| origin.trim().trim_end_matches('/').to_ascii_lowercase())
            .filter(|origin| !origin.is_empty())
            .collect();

        let advertised = config.listeners.iter().map(|listener| &*listener.advertised_host);
        let bound = ["http.listen", "admin.listen"].map(|setting| {
            let (host, _port) = config.values[setting].0.rsplit_once(':').unwrap_or_default();
            host
        });
        let hosts = advertised.chain(bound).chain(["localhost"]).map(str::to_ascii_lowercase).collect();

        Self { origins, hosts }
    }

    /// Whether `http.allowed.origins` has this origin, with its port or with `:*`.
    pub fn allows(&self, origin: &str) -> bool {
        let without_port = match origin.rsplit_once(':') {
            Some((rest, port)) if port.parse::<u16>().is_ok() => rest,
            _ => origin,
        };
        self.origins
            .iter()
            .any(|allowed| allowed == origin || allowed.strip_suffix(":*") == Some(without_port))
    }

    /// Checks that the `Host` header is an IP address, one of this broker's names, or an allowed origin.
    pub fn check_host(&self, headers: &HeaderMap) -> Result<(), String> {
        let host = text(headers, header::HOST).to_ascii_lowercase();
        if host.parse().is_ok_and(|authority: Authority| self.is_own_name_or_ip(authority.host()))
            || ["http", "https"].iter().any(|scheme| self.allows(&format!("{scheme}://{host}")))
        {
            return Ok(());
        }

        Err(format!(
            "'{host:.300}' is not a host name of this broker: to allow it, add http://{host:.300} to http.allowed.origins"
        ))
    }

    /// Checks that the `Origin` header is absent, same-origin, or listed in `http.allowed.origins`.
    pub fn check_origin(&self, headers: &HeaderMap) -> Result<(), String> {
        if !headers.contains_key(header::ORIGIN) {
            return Ok(());
        }

        let origin = text(headers, header::ORIGIN);
        match origin.split_once("://") {
            Some((_, host)) if host == text(headers, header::HOST) || self.allows(origin) => Ok(()),
            _ => Err(format!("'{origin:.300}' is not among http.allowed.origins")),
        }
    }

    fn is_own_name_or_ip(&self, host: &str) -> bool {
        self.hosts.iter().any(|own| own == host) || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
    }
}
