//! Threads for work on schemas, which can be slow and needs a large stack. One starts when none is idle, and all end with the
//! broker.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use alluvium_protocol::ErrorCode;
use alluvium_schemas::{Cancellation, limits::STACK_BYTES};
use tokio::{sync::oneshot, time::timeout};

use super::turns::Turns;
use crate::{error::ServiceError, lock};

/// The jobs of one kind that run at once. No user gets the last slot.
const SLOTS: usize = 3;
/// The time limit of one job. Loops over records and versions have shorter limits of their own.
const TIME_LIMIT: Duration = Duration::from_secs(20);

type Job = Box<dyn FnOnce() + Send>;

/// Each kind has its own slots, so that a slow comparison of schemas delays neither producers nor loading.
#[derive(Clone, Copy)]
pub(super) enum Work {
    Loading,
    Parsing,
    Validating,
    Decoding,
}

pub(super) struct Threads {
    turns: [Turns; 4],
    idle: Arc<Mutex<Vec<mpsc::Sender<Job>>>>,
    time_limit: Duration,
}

impl Default for Threads {
    fn default() -> Self {
        let turns = std::array::from_fn(|_| Turns::new(SLOTS, SLOTS - 1));
        Self { turns, idle: Arc::default(), time_limit: TIME_LIMIT }
    }
}

struct CancelOnDrop(Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.cancel();
    }
}

impl Threads {
    /// `user` is empty for the broker's own work. Dropping the future stops `work`, at any call into `alluvium_schemas`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        kind: Work,
        user: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        let turn = self.turns[kind as usize].take(user).await;
        let thread = lock(&self.idle).pop();
        let thread = thread.map_or_else(start, Ok)?;
        let cancellation = Cancellation::default();
        let _guard = CancelOnDrop(cancellation.clone());

        let idle = Arc::clone(&self.idle);
        let (sender, result) = oneshot::channel();
        let _ = thread.clone().send(Box::new(move || {
            let result = catch_unwind(AssertUnwindSafe(|| cancellation.run(work)));
            lock(&idle).push(thread);
            drop(turn);
            let _ = sender.send(result.ok().flatten());
        }));

        let result = match kind {
            Work::Loading => result.await,
            _ => timeout(self.time_limit, result).await.map_err(|_| too_slow())?,
        };
        result.ok().flatten().ok_or_else(|| {
            ServiceError::new(
                ErrorCode::UnknownServerError,
                "the work on a schema failed; see the broker log",
            )
        })
    }
}

/// Retriable, because the time includes waiting for other users' large operations.
fn too_slow() -> ServiceError {
    let reason = format!("the work on a schema did not finish within {} s", TIME_LIMIT.as_secs());
    ServiceError::new(ErrorCode::RequestTimedOut, reason)
}

fn start() -> Result<mpsc::Sender<Job>, ServiceError> {
    let (sender, jobs) = mpsc::channel::<Job>();
    let thread = std::thread::Builder::new().name("schemas".to_owned()).stack_size(STACK_BYTES);
    let run_jobs = move || {
        for job in jobs {
            job();
        }
    };
    thread.spawn(run_jobs).map_err(|error| {
        ServiceError::new(
            ErrorCode::RequestTimedOut,
            format!("could not start a thread for schemas: {error}"),
        )
    })?;
    Ok(sender)
}

#[cfg(test)]
mod tests {
    use alluvium_schemas::{Schema, Source};
    use futures_util::FutureExt;

    use super::*;

    fn endless() {
        let source = Arc::new(Source { text: "int".to_owned(), ..Source::default() });
        while Schema::parse(Arc::clone(&source), &|_| None).is_ok() {}
    }

    #[tokio::test]
    async fn one_user_leaves_a_thread_to_others_and_abandoned_work_stops() {
        let threads = Threads::default();
        let mut jobs =
            (0..10).map(|_| threads.run(Work::Parsing, "ann", endless).boxed()).collect::<Vec<_>>();
        assert!(jobs.iter_mut().all(|job| job.now_or_never().is_none()));
        timeout(TIME_LIMIT, threads.run(Work::Parsing, "bob", || ())).await.unwrap().unwrap();
        drop(jobs);
        timeout(TIME_LIMIT, threads.run(Work::Parsing, "ann", || ())).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn work_stops_at_the_time_limit() {
        let threads = Threads { time_limit: Duration::from_millis(5), ..Threads::default() };
        for _ in 0..=SLOTS {
            let stopped = timeout(TIME_LIMIT, threads.run(Work::Validating, "ann", endless)).await.unwrap();
            assert_eq!(stopped.unwrap_err().error, ErrorCode::RequestTimedOut);
        }
    }
}
