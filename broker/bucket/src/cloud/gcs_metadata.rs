//! Access tokens from Google's metadata server. The provider of `object_store` would read gcloud's credentials first,
//! and fall back to a fixed address if the configured host fails.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use object_store::{
    CredentialProvider,
    client::{HttpRequestBody, HttpService},
    gcp::GcpCredential,
};
use serde_json::Value;
use tokio::sync::Mutex;

use super::transport::Transport;

/// The server itself renews a token five minutes before it expires.
const RENEWAL_MARGIN: Duration = Duration::from_secs(4 * 60);
const MAX_LIFETIME: Duration = Duration::from_secs(3600);

pub(super) struct MetadataServer {
    url: String,
    transport: Transport,
    token: Mutex<Option<Token>>,
}

struct Token {
    credential: Arc<GcpCredential>,
    renew_at: Instant,
}

impl MetadataServer {
    pub(super) fn new(host: &str) -> Self {
        Self {
            url: format!("http://{host}/computeMetadata/v1/instance/service-accounts/default/token"),
            transport: Transport::new(None),
            token: Mutex::new(None),
        }
    }

    async fn fetch(&self) -> Result<Token, String> {
        let request = http::Request::get(&self.url)
            .header("Metadata-Flavor", "Google")
            .body(HttpRequestBody::empty())
            .map_err(|error| error.to_string())?;
        let response = self.transport.call(request).await.map_err(|error| error.to_string())?;
        if !response.status().is_success() {
            return Err(format!("the metadata server answered HTTP {}", response.status()));
        }

        let body = response.into_body().bytes().await.map_err(|error| error.to_string())?;
        let fields: Value = serde_json::from_slice(&body).unwrap_or_default();
        let (Some(bearer), Some(seconds)) = (fields["access_token"].as_str(), fields["expires_in"].as_u64())
        else {
            return Err("the metadata server's response has no token".to_owned());
        };

        let lifetime = Duration::from_secs(seconds).min(MAX_LIFETIME);
        Ok(Token {
            credential: Arc::new(GcpCredential { bearer: bearer.to_owned() }),
            renew_at: Instant::now() + lifetime - RENEWAL_MARGIN.min(lifetime / 2),
        })
    }
}

#[async_trait::async_trait]
impl CredentialProvider for MetadataServer {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<GcpCredential>> {
        let mut cached = self.token.lock().await;
        if let Some(token) = &*cached
            && Instant::now() < token.renew_at
        {
            return Ok(Arc::clone(&token.credential));
        }

        let token = self.fetch().await;
        let token =
            token.map_err(|reason| object_store::Error::Generic { store: "GCS", source: reason.into() })?;
        Ok(Arc::clone(&cached.insert(token).credential))
    }
}

/// Leaves out the token.
impl fmt::Debug for MetadataServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}
