//! The object stores of tiered storage: [`Bucket`] for `s3://`, `gs://`, `az://` and `file://`.
//!
//! ```text
//! Bucket ─▶ requests (threads, limits, deadlines) ─▶ store ─┬▶ cloud ─▶ object_store ─▶ cloud::transport
//!                                                           └▶ directory
//! ```
//! - A request starts when it is first polled, runs on this crate's threads, and is cancelled when it is dropped.
//! - No object is stored before `probe` has shown that the store enforces conditions. Reads never write.
//! - Only a store that is there can say that an object is not.
//! - A range that exceeds its object returns the part that exists.

mod cloud;
mod deadline;
mod directory;
mod probe;
mod requests;
mod store;

use std::{fmt, ops::Range, sync::Arc};

use alluvium_config::bucket::{BucketSettings, StoreSettings};
use bytes::Bytes;
use futures_util::FutureExt;
use replication::bucket::{Bucket, Condition, Listing, Request, Version};

use self::{
    cloud::Cloud,
    directory::Directory,
    probe::Probe,
    requests::{Class, Requests},
    store::{Store, TEMPORARY},
};

/// Neither contacts the store nor starts a thread.
///
/// # Errors
/// The store's client rejects the settings or the keys.
pub fn open(settings: BucketSettings) -> Result<Arc<dyn Bucket>, String> {
    let BucketSettings { url, store } = settings;
    let store: Arc<dyn Store> = match store {
        StoreSettings::Directory(root) => Arc::new(Directory::new(root)),
        StoreSettings::Cloud(settings) => {
            Arc::new(Cloud::new(*settings).map_err(|reason| format!("{url}: {reason}"))?)
        }
    };
    Ok(Arc::new(Client { url, store, probe: Arc::new(Probe::new()), requests: Arc::new(Requests::new()) }))
}

struct Client {
    url: String,
    store: Arc<dyn Store>,
    probe: Arc<Probe>,
    requests: Arc<Requests>,
}

impl Bucket for Client {
    fn check(&self) -> Request<()> {
        let store = Arc::clone(&self.store);
        let probe = Arc::clone(&self.probe);
        let check = async move {
            store.create().await?;
            probe.run(&*store).await
        };
        self.requests.run(Class::Write(0), check.boxed())
    }

    fn put(&self, key: &str, parts: Vec<Bytes>, condition: Condition) -> Request<Version> {
        let class = Class::Write(parts.iter().map(Bytes::len).sum());
        let store = Arc::clone(&self.store);
        let probe = Arc::clone(&self.probe);
        let key = key.to_owned();
        let checked_put = async move {
            let tag_form = probe.run_unless_passed(&*store).await?;
            store.put(&key, parts, tag_form.apply(condition)).await
        };
        self.requests.run(class, checked_put.boxed())
    }

    fn get(&self, key: &str) -> Request<(Bytes, Version)> {
        self.requests.run(Class::Lookup, self.store.get(key))
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Request<Bytes> {
        if range.is_empty() {
            return std::future::ready(Ok(Bytes::new())).boxed();
        }
        self.requests.run(Class::Download, self.store.get_range(key, range))
    }

    fn list(&self, directory: &str) -> Request<Listing> {
        let list = self.store.list(directory);
        let sorted = async move {
            let mut listing = list.await?;
            listing.objects.retain(|it| !it.starts_with(TEMPORARY));
            listing.objects.sort_unstable();
            listing.directories.sort_unstable();
            Ok(listing)
        };
        self.requests.run(Class::Lookup, sorted.boxed())
    }

    fn delete(&self, key: &str) -> Request<()> {
        self.requests.run(Class::Write(0), self.store.delete(key))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.url)
    }
}
