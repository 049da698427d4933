//! Threads for work on schemas, which can be slow and needs a large stack. They start on first use, and end with the broker.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, OnceLock, mpsc},
};

use alluvium_protocol::ErrorCode;
use alluvium_schemas::limits::STACK_BYTES;
use tokio::sync::{Semaphore, oneshot};

use crate::{error::ServiceError, lock};

/// Two, so that one slow job does not hold up all others.
const THREADS: usize = 2;

type Job = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(crate) struct Threads(OnceLock<(mpsc::Sender<Job>, Arc<Semaphore>)>);

impl Threads {
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        let (jobs, idle) = self.0.get_or_init(start);
        // Work waits here instead of in the channel, so that a cancelled request frees its memory and never runs.
        let (permit, (sender, result)) = (Arc::clone(idle).acquire_owned().await, oneshot::channel());
        let _ = jobs.send(Box::new(move || drop((sender.send(work()), permit))));
        result.await.map_err(|_| {
            ServiceError::new(
                ErrorCode::UnknownServerError,
                "the work on a schema failed; see the broker log",
            )
        })
    }
}

fn start() -> (mpsc::Sender<Job>, Arc<Semaphore>) {
    let (sender, jobs) = mpsc::channel::<Job>();
    let jobs = Arc::new(Mutex::new(jobs));
    for _ in 0..THREADS {
        let jobs = Arc::clone(&jobs);
        let serve = move || {
            let next = || lock(&jobs).recv().ok();
            std::iter::from_fn(next).for_each(|job| drop(catch_unwind(AssertUnwindSafe(job))));
        };
        if let Err(error) =
            std::thread::Builder::new().name("schemas".to_owned()).stack_size(STACK_BYTES).spawn(serve)
        {
            tracing::error!("could not start a thread for schemas: {error}");
        }
    }
    (sender, Arc::new(Semaphore::new(THREADS)))
}
