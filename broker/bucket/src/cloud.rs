//! S3, Google Cloud Storage and Azure Blob Storage, as one `Store`.
//!
//! `s3`, `gcs` and `azure` each build a `client` of `object_store`, which sends its requests through `transport`.

mod azure;
mod client;
mod errors;
mod gcs;
mod gcs_metadata;
mod s3;
mod socket;
mod transport;

use std::{ops::Range, sync::Arc, time::Duration};

use alluvium_config::bucket::CloudSettings;
use bytes::Bytes;
use futures_util::FutureExt;
use object_store::{
    BackoffConfig, GetOptions, ObjectStoreExt, PutMode, PutPayload, RetryConfig, UpdateVersion, path::Path,
};
use replication::bucket::{BucketError, Condition, Listing, Request, Version};

use self::{client::Client, errors::Errors};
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

pub(crate) struct Cloud {
    client: Arc<Client>,
    prefix: String,
}

/// What a request for one key needs.
struct Prepared {
    client: Arc<Client>,
    path: Path,
    errors: Errors,
}

impl Cloud {
    pub(crate) fn new(settings: CloudSettings) -> Result<Self, String> {
        let CloudSettings { bucket, prefix, endpoint, provider } = settings;
        Ok(Self { client: Arc::new(Client::new(bucket, endpoint.as_deref(), provider)?), prefix })
    }

    /// Also fetches the credentials, so that their errors are not mistaken for the store's.
    fn prepare(&self, key: &str) -> Request<Prepared> {
        let client = Arc::clone(&self.client);
        let path = check_key(key).and_then(|()| {
            Path::parse(format!("{}/{key}", self.prefix))
                .map_err(|error| BucketError::Failed(error.to_string()))
        });
        Box::pin(async move {
            let errors = client.authenticate().await.map_err(|error| errors::of_credentials(&error))?;
            Ok(Prepared { client, path: path?, errors })
        })
    }
}

impl Store for Cloud {
    fn create(&self) -> Request<()> {
        std::future::ready(Ok(())).boxed()
    }

    fn put(&self, key: &str, parts: Vec<Bytes>, condition: Condition) -> Request<Version> {
        let prepared = self.prepare(key);
        let mode = match condition {
            Condition::None => PutMode::Overwrite,
            Condition::Absent => PutMode::Create,
            Condition::Matches(version) => PutMode::Update(self.client.precondition(version)),
        };
        Box::pin(async move {
            let Prepared { client, path, errors } = prepared.await?;
            let stored = client.objects().put_opts(&path, PutPayload::from_iter(parts), mode.into()).await;
            client.version(stored.map_err(|error| errors.of_put(&error))?.into())
        })
    }

    fn get(&self, key: &str) -> Request<(Bytes, Version)> {
        let prepared = self.prepare(key);
        Box::pin(async move {
            let Prepared { client, path, errors } = prepared.await?;
            let found = client.objects().get_opts(&path, GetOptions::default()).await;
            let found = found.map_err(|error| errors.of_object(&error))?;

            let meta = found.meta.clone();
            let version = client.version(UpdateVersion { e_tag: meta.e_tag, version: meta.version })?;
            Ok((found.bytes().await.map_err(|error| errors.failed(&error))?, version))
        })
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Request<Bytes> {
        let prepared = self.prepare(key);
        Box::pin(async move {
            let Prepared { client, path, errors } = prepared.await?;
            let options = GetOptions { range: Some(range.into()), ..GetOptions::default() };
            match client.objects().get_opts(&path, options).await {
                Ok(found) => found.bytes().await.map_err(|error| errors.failed(&error)),
                Err(error) if errors::code(&error) == Some("InvalidRange") => Ok(Bytes::new()),
                Err(error) => Err(errors.of_object(&error)),
            }
        })
    }

    fn list(&self, directory: &str) -> Request<Listing> {
        let prepared = self.prepare(directory);
        Box::pin(async move {
            let Prepared { client, path, errors } = prepared.await?;
            let found = client.objects().list_with_delimiter(Some(&path)).await;
            let found = found.map_err(|error| errors.failed(&error))?;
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
        let lookup = self.get_range(key, 0..1);
        Box::pin(async move {
            let Prepared { client, path, errors } = prepared.await?;
            let Err(error) = client.objects().delete(&path).await else { return Ok(()) };

            // Azure deletes in a batch, whose result does not tell a missing blob from a missing container.
            let cause = if errors::is_not_found_in_batch(&error) {
                lookup.await.err().unwrap_or_else(|| errors.failed(&error))
            } else {
                errors.of_object(&error)
            };
            if cause == BucketError::NotFound { Ok(()) } else { Err(cause) }
        })
    }
}
