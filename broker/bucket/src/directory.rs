//! A directory as a store, with one file for each object. Several processes can share it.

mod files;
mod sweep;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use replication::bucket::{BucketError, Condition, Listing, Request, Version};
use tokio::sync::oneshot;

use self::{files::Files, sweep::Sweeper};
use crate::{
    deadline::Deadline,
    requests::TURN,
    store::{Store, check_key},
};

pub(crate) struct Directory {
    root: Arc<Path>,
    sweeper: Arc<Sweeper>,
}

impl Directory {
    pub(crate) fn new(root: PathBuf) -> Self {
        let root = Arc::from(root);
        Self { sweeper: Arc::new(Sweeper::new(Arc::clone(&root))), root }
    }

    /// `operation` returns `None` for the error `otherwise`.
    fn with_files<T: Send + 'static>(
        &self,
        key: &str,
        otherwise: BucketError,
        operation: impl FnOnce(&Files<'_>, &Path) -> io::Result<Option<T>> + Send + 'static,
    ) -> Request<T> {
        let root = Arc::clone(&self.root);
        let key = key.to_owned();
        blocking(move |deadline| {
            check_key(&key)?;
            let files = Files::open(&root, deadline).map_err(|error| failed(&root, &error))?;
            let result = operation(&files, Path::new(&key));
            files.require_at(&root).map_err(|error| failed(&root, &error))?;
            result.map_err(|error| failed(&root.join(key), &error))?.ok_or(otherwise)
        })
    }
}

impl Store for Directory {
    fn create(&self) -> Request<()> {
        let root = Arc::clone(&self.root);
        blocking(move |_| files::create_root(&root).map_err(|error| failed(&root, &error)))
    }

    fn put(&self, key: &str, parts: Vec<Bytes>, condition: Condition) -> Request<Version> {
        let sweeper = Arc::clone(&self.sweeper);
        self.with_files(key, BucketError::ConditionFailed, move |files, key| {
            if sweeper.claim_if_due() {
                spawn(Box::new(move || sweeper.run()));
            }
            files.put(key, &parts, &condition)
        })
    }

    fn get(&self, key: &str) -> Request<(Bytes, Version)> {
        self.with_files(key, BucketError::NotFound, |files, key| files.get(key))
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Request<Bytes> {
        self.with_files(key, BucketError::NotFound, |files, key| files.get_range(key, range))
    }

    fn list(&self, directory: &str) -> Request<Listing> {
        self.with_files(directory, BucketError::NotFound, |files, directory| files.list(directory).map(Some))
    }

    fn delete(&self, key: &str) -> Request<()> {
        self.with_files(key, BucketError::NotFound, |files, key| files.delete(key).map(Some))
    }
}

/// The thread keeps the request's turn, so a file system that hangs collects only a bounded number of threads and buffers.
fn blocking<T: Send + 'static>(
    work: impl FnOnce(&Deadline) -> Result<T, BucketError> + Send + 'static,
) -> Request<T> {
    Box::pin(async move {
        let turn = TURN.get();
        let (sender, result) = oneshot::channel();
        spawn(Box::new(move || _ = sender.send(work(&turn.deadline))));
        result.await.map_err(|_| BucketError::Failed("the request panicked".to_owned()))?
    })
}

/// Not generic, so that tokio's task is compiled once.
fn spawn(work: Box<dyn FnOnce() + Send>) {
    tokio::task::spawn_blocking(work);
}

fn failed(path: &Path, error: &io::Error) -> BucketError {
    BucketError::Failed(format!("{}: {error}", path.display()))
}
