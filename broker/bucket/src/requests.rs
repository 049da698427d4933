//! Runs requests on a runtime of their own, so that a store that hangs occupies no thread of the broker.

use std::sync::{Arc, Mutex, PoisonError};

use futures_util::{FutureExt, future::BoxFuture};
use replication::bucket::{BucketError, Request};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::{OwnedSemaphorePermit, Semaphore, oneshot},
    task::AbortHandle,
};

use crate::deadline::Deadline;

/// Checksums and TLS get the CPU after the write path.
const NICE: i32 = 10;
const SMALL_WRITE_BYTES: usize = 1 << 20;

/// Requests wait only for others of their class. Small and large writes count separately.
#[derive(Clone, Copy)]
pub(crate) enum Class {
    /// Has its size in bytes.
    Write(usize),
    /// Reads records.
    Download,
    /// Reads a manifest, the metadata or a listing.
    Lookup,
}

/// A running request. It counts against the limit of its class until the last reference is dropped.
pub(crate) struct Turn {
    pub(crate) deadline: Arc<Deadline>,
    _permit: OwnedSemaphorePermit,
}

tokio::task_local! {
    /// `object_store` has no argument that reaches the transport in all of its calls.
    pub(crate) static TURN: Arc<Turn>;
}

pub(crate) struct Requests {
    runtime: Mutex<Option<Runtime>>,
    large_writes: Arc<Semaphore>,
    small_writes: Arc<Semaphore>,
    downloads: Arc<Semaphore>,
    lookups: Arc<Semaphore>,
}

impl Requests {
    pub(crate) fn new() -> Self {
        let limit = |requests| Arc::new(Semaphore::new(requests));
        Self {
            runtime: Mutex::new(None),
            large_writes: limit(12),
            small_writes: limit(16),
            downloads: limit(32),
            lookups: limit(16),
        }
    }

    pub(crate) fn run<T: Send + 'static>(self: &Arc<Self>, class: Class, request: Request<T>) -> Request<T> {
        let requests = Arc::clone(self);
        Box::pin(async move {
            let (sender, result) = oneshot::channel();
            let deadline = Arc::new(Deadline::new());
            let _task = requests.start(
                class,
                Arc::clone(&deadline),
                request.map(|it| _ = sender.send(it)).boxed(),
            )?;
            result.await.map_err(|_| unanswered(&deadline))?
        })
    }

    fn start(
        &self,
        class: Class,
        deadline: Arc<Deadline>,
        work: BoxFuture<'static, ()>,
    ) -> Result<Task, BucketError> {
        let limit = Arc::clone(match class {
            Class::Write(bytes) => {
                deadline.allow_bytes(bytes);
                if bytes > SMALL_WRITE_BYTES { &self.large_writes } else { &self.small_writes }
            }
            Class::Download => &self.downloads,
            Class::Lookup => &self.lookups,
        });
        let bounded = async move {
            let in_turn = async {
                let Ok(permit) = limit.acquire_owned().await else { unreachable!("no semaphore is closed") };
                TURN.scope(Arc::new(Turn { deadline: Arc::clone(&deadline), _permit: permit }), work).await;
            };
            tokio::select! {
                biased;
                () = deadline.passed() => {}
                () = in_turn => {}
            }
        };
        Ok(Task::spawn(&self.runtime()?, bounded.boxed()))
    }

    fn runtime(&self) -> Result<Handle, BucketError> {
        let mut runtime = self.runtime.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(running) = &*runtime {
            return Ok(running.handle().clone());
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let started = Builder::new_multi_thread()
            // The checksum of an upload blocks a thread, so even a small machine needs several.
            .worker_threads((cores / 2).clamp(3, 8))
            .thread_name("bucket")
            .on_thread_start(|| log_store::sys::lower_thread_priority(NICE))
            .enable_all()
            .build()
            .map_err(|error| BucketError::Failed(format!("could not start the bucket's threads: {error}")))?;
        Ok(runtime.insert(started).handle().clone())
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.get_mut().unwrap_or_else(PoisonError::into_inner).take() {
            runtime.shutdown_background();
        }
    }
}

fn unanswered(deadline: &Deadline) -> BucketError {
    let reason = if deadline.has_passed() {
        format!("the request timed out after {} s", deadline.allowed().as_secs())
    } else {
        "the request panicked".to_owned()
    };
    BucketError::Failed(reason)
}

/// A task that is cancelled when this is dropped.
#[derive(Debug)]
pub(crate) struct Task(AbortHandle);

impl Task {
    pub(crate) fn spawn(runtime: &Handle, work: BoxFuture<'static, ()>) -> Self {
        Self(runtime.spawn(work).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}
