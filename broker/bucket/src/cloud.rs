//! S3, and the stores that are compatible with it.

mod errors;
mod socket;
mod transport;

use std::{ops::Range, sync::Arc, time::Duration};

use alluvium_config::bucket::{Credentials, S3Settings};
use bytes::Bytes;
use futures_util::FutureExt;
use object_store::{
    BackoffConfig, GetOptions, ObjectStore, ObjectStoreExt, PutMode, PutPayload, RetryConfig, UpdateVersion,
    aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum},
    path::Path,
};
use replication::bucket::{BucketError, Condition, Listing, Request, Version};

use self::transport::Transport;
use crate::store::{Store, check_key};

/// Enough for a closed connection or a single SlowDown. The callers retry through an outage.
const RETRIES: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(50),
        max_backoff: Duration::from_secs(1),
        base: 3.0,
    },
    max_retries: 2,
    retry_timeout: Duration::from_secs(5),
};

pub(crate) struct S3 {
    client: Arc<AmazonS3>,
    prefix: String,
}

impl S3 {
    pub(crate) fn new(settings: S3Settings) -> Result<Self, String> {
        let S3Settings { bucket, prefix, endpoint, region, credentials, ca_bundle } = settings;
        let mut builder = match endpoint {
            // The signature covers the normalized host, and the library panics if there is none.
            Some(endpoint) => AmazonS3Builder::new().with_endpoint(
                url::Url::parse(&endpoint).map_err(|error| format!("endpoint {endpoint}: {error}"))?,
            ),
            // The certificates of AWS cover only a name that is one DNS label.
            None => AmazonS3Builder::new().with_virtual_hosted_style_request(
                bucket.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-')),
            ),
        };
        for (key, value) in options_for(credentials) {
            if let Some(value) = value {
                builder = builder.with_config(key, value);
            }
        }
        let builder = builder
            .with_bucket_name(bucket)
            .with_region(region)
            // The signature needs this digest anyway.
            .with_checksum_algorithm(Checksum::SHA256)
            .with_disable_bulk_delete(true)
            .with_retry(RETRIES)
            .with_http_connector(Transport::new(ca_bundle));
        Ok(Self { client: Arc::new(builder.build().map_err(|error| error.to_string())?), prefix })
    }

    /// Also fetches the credentials, so that their errors are not mistaken for the store's.
    fn prepare(&self, key: &str) -> Request<(Arc<AmazonS3>, Path)> {
        let client = Arc::clone(&self.client);
        let path = check_key(key).and_then(|()| {
            Path::parse(format!("{}/{key}", self.prefix))
                .map_err(|error| BucketError::Failed(error.to_string()))
        });
        Box::pin(async move {
            client.credentials().get_credential().await.map_err(errors::of_credentials)?;
            Ok((client, path?))
        })
    }
}

impl Store for S3 {
    fn create(&self) -> Request<()> {
        std::future::ready(Ok(())).boxed()
    }

    fn put(&self, key: &str, parts: Vec<Bytes>, condition: Condition) -> Request<Version> {
        let prepared = self.prepare(key);
        let mode = match condition {
            Condition::None => PutMode::Overwrite,
            Condition::Absent => PutMode::Create,
            Condition::Matches(Version(tag)) => {
                PutMode::Update(UpdateVersion { e_tag: Some(tag), version: None })
            }
        };
        Box::pin(async move {
            let (client, path) = prepared.await?;
            let stored = client.put_opts(&path, PutPayload::from_iter(parts), mode.into()).await;
            version(stored.map_err(errors::of_put)?.e_tag)
        })
    }

    fn get(&self, key: &str) -> Request<(Bytes, Version)> {
        let prepared = self.prepare(key);
        Box::pin(async move {
            let (client, path) = prepared.await?;
            let found = client.get_opts(&path, GetOptions::default()).await.map_err(errors::of_object)?;
            let version = version(found.meta.e_tag.clone())?;
            Ok((found.bytes().await.map_err(errors::failed)?, version))
        })
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Request<Bytes> {
        let prepared = self.prepare(key);
        Box::pin(async move {
            let (client, path) = prepared.await?;
            match client
                .get_opts(&path, GetOptions { range: Some(range.into()), ..GetOptions::default() })
                .await
            {
                Ok(found) => found.bytes().await.map_err(errors::failed),
                Err(error) if errors::code(&error) == Some("InvalidRange") => Ok(Bytes::new()),
                Err(error) => Err(errors::of_object(error)),
            }
        })
    }

    fn list(&self, directory: &str) -> Request<Listing> {
        let prepared = self.prepare(directory);
        Box::pin(async move {
            let (client, path) = prepared.await?;
            let found = client.list_with_delimiter(Some(&path)).await.map_err(errors::failed)?;
            // A folder that was made in a store's console is an empty object, which is listed within itself.
            let name = |entry: &Path| if *entry == path { None } else { entry.filename().map(str::to_owned) };
            Ok(Listing {
                objects: found.objects.iter().filter_map(|it| name(&it.location)).collect(),
                directories: found.common_prefixes.iter().filter_map(name).collect(),
            })
        })
    }

    fn delete(&self, key: &str) -> Request<()> {
        let prepared = self.prepare(key);
        Box::pin(async move {
            let (client, path) = prepared.await?;
            match client.delete(&path).await.map_err(errors::of_object) {
                Err(BucketError::NotFound) => Ok(()),
                result => result,
            }
        })
    }
}

fn version(tag: Option<String>) -> Result<Version, BucketError> {
    tag.map(Version).ok_or_else(|| BucketError::Failed("the store's response has no ETag".to_owned()))
}

fn options_for(credentials: Credentials) -> Vec<(AmazonS3ConfigKey, Option<String>)> {
    use AmazonS3ConfigKey::*;
    let mut options = match credentials {
        Credentials::Keys { id, secret, session_token } => {
            vec![(AccessKeyId, Some(id)), (SecretAccessKey, Some(secret)), (Token, session_token)]
        }
        Credentials::WebIdentity { token_file, role, session_name, endpoint } => vec![
            (WebIdentityTokenFile, Some(token_file)),
            (RoleArn, Some(role)),
            (RoleSessionName, session_name),
            (StsEndpoint, endpoint),
        ],
        Credentials::Task { relative_uri } => vec![(ContainerCredentialsRelativeUri, Some(relative_uri))],
        Credentials::Pod { uri, token_file } => {
            vec![
                (ContainerCredentialsFullUri, Some(uri)),
                (ContainerAuthorizationTokenFile, Some(token_file)),
            ]
        }
        Credentials::Instance { endpoint } => {
            return vec![(MetadataEndpoint, endpoint.map(|it| it.trim_end_matches('/').to_owned()))];
        }
    };
    // The library falls back to the instance metadata service if it finds the options incomplete. This leaves it no host.
    options.push((MetadataEndpoint, Some(String::new())));
    options
}
