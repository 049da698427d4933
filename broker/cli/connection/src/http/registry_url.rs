//! The URL of a schema registry that is apart from the brokers.

use alluvium_client::failure::Failure;
use hyper::Uri;
use percent_encoding::percent_decode_str;

pub struct RegistryUrl {
    /// Without the credentials.
    pub bare: Uri,
    /// `USER:PASSWORD`, decoded.
    pub credentials: Option<String>,
}

impl RegistryUrl {
    /// `flag` is where the user gave the URL. An error does not quote it, because it may have a password.
    pub fn new(url: &Uri, flag: &str) -> Result<Self, Failure> {
        let malformed = || {
            Failure::usage(flag, format!("{flag} needs a percent-encoded URL such as http://registry:8081"))
        };
        let (Some(scheme @ ("http" | "https")), Some(authority)) = (url.scheme_str(), url.authority()) else {
            return Err(malformed());
        };

        let mut host = authority.as_str();
        let mut credentials = None;
        if let Some((pair, rest)) = host.rsplit_once('@') {
            credentials = Some(percent_decode_str(pair).decode_utf8_lossy().into_owned());
            host = rest;
        }
        let bare = format!("{scheme}://{host}{}", url.path()).parse().map_err(|_| malformed())?;
        Ok(Self { bare, credentials })
    }
}
