//! The clients of `object_store`, and the little in which they differ once they are built.

use alluvium_config::bucket::ProviderSettings;
use object_store::{
    ObjectStore, UpdateVersion,
    aws::AmazonS3,
    azure::{AzureCredential, MicrosoftAzure},
    gcp::GoogleCloudStorage,
};
use replication::bucket::{BucketError, Version};
use url::{Url, form_urlencoded};

use super::{azure, errors::Errors, gcs, s3};

pub(super) enum Client {
    S3(AmazonS3),
    Gcs(GoogleCloudStorage),
    Azure(MicrosoftAzure),
}

impl Client {
    pub(super) fn new(
        bucket: String,
        endpoint: Option<&str>,
        provider: ProviderSettings,
    ) -> Result<Self, String> {
        // A signature covers the normalized host, and the library panics if there is none.
        let parse = |endpoint| Url::parse(endpoint).map_err(|error| format!("endpoint {endpoint}: {error}"));
        let endpoint = endpoint.map(parse).transpose()?;
        match provider {
            ProviderSettings::S3(settings) => s3::client(bucket, endpoint, settings).map(Self::S3),
            ProviderSettings::Gcs(credentials) => gcs::client(bucket, endpoint, credentials).map(Self::Gcs),
            ProviderSettings::Azure(settings) => azure::client(bucket, endpoint, settings).map(Self::Azure),
        }
    }

    pub(super) fn objects(&self) -> &dyn ObjectStore {
        match self {
            Self::S3(client) => client,
            Self::Gcs(client) => client,
            Self::Azure(client) => client,
        }
    }

    /// Fetches the credentials, and returns what hides those of them that the store gets to see.
    pub(super) async fn authenticate(&self) -> object_store::Result<Errors> {
        let mut secrets = Vec::new();
        match self {
            Self::S3(client) => secrets.extend(client.credentials().get_credential().await?.token.clone()),
            Self::Gcs(client) => secrets.push(client.credentials().get_credential().await?.bearer.clone()),
            Self::Azure(client) => match &*client.credentials().get_credential().await? {
                AzureCredential::AccessKey(_) => {}
                AzureCredential::BearerToken(token) => secrets.push(token.clone()),
                AzureCredential::SASToken(pairs) => {
                    for (_, signature) in pairs.iter().filter(|(name, _)| name == "sig") {
                        secrets.push(signature.clone());
                        secrets.push(form_urlencoded::byte_serialize(signature.as_bytes()).collect());
                    }
                }
            },
        }
        Ok(Errors::hiding(secrets))
    }

    /// Google's preconditions take an object's generation, and the others its ETag.
    pub(super) fn version(&self, found: UpdateVersion) -> Result<Version, BucketError> {
        let missing = |name| BucketError::Failed(format!("the store's response has no {name}"));
        match self {
            Self::Gcs(_) => found.version.map(Version).ok_or_else(|| missing("generation")),
            Self::S3(_) | Self::Azure(_) => found.e_tag.map(Version).ok_or_else(|| missing("ETag")),
        }
    }

    pub(super) fn precondition(&self, Version(version): Version) -> UpdateVersion {
        match self {
            Self::Gcs(_) => UpdateVersion { e_tag: None, version: Some(version) },
            Self::S3(_) | Self::Azure(_) => UpdateVersion { e_tag: Some(version), version: None },
        }
    }
}
