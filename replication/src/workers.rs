//! Workers: groups of tasks that never run at the same time, such as those of some partitions and connections.
//!
//! Each worker has a thread. But passing a batch between threads costs more than the work on it, so while one thread is
//! enough, all workers run on the first. `load` decides that. A task moves when it is next woken.

mod load;
#[cfg(test)]
mod tests;

use std::{
    future::poll_fn,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::{Context, Poll},
};

use futures_util::{FutureExt, future::BoxFuture};
use tokio::{
    runtime::Handle,
    sync::oneshot,
    task::{JoinHandle, JoinSet},
};

pub use self::load::follow_load;

tokio::task_local! {
    /// The worker of the running task. It is not set for the tasks of worker 0, which never move.
    static CURRENT: Worker;
}

/// A handle to a worker.
#[derive(Clone, Debug)]
pub struct Worker {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    /// The number of the worker and of its own thread.
    number: usize,
    /// The runtime of its own thread.
    own: Handle,
    /// The runtime of thread 0, which all workers share under low load.
    first: Handle,
    /// The number of the thread that runs the tasks: `number` or 0. Only that thread changes it, between two polls.
    host: AtomicUsize,
}

impl Worker {
    /// A worker that stays on a single-threaded runtime.
    pub fn on(runtime: &Handle) -> Self {
        Self::new(0, runtime, runtime)
    }

    /// One worker for each single-threaded runtime.
    pub(crate) fn all_on(runtimes: &[Handle]) -> Vec<Self> {
        runtimes.iter().enumerate().map(|(number, own)| Self::new(number, own, &runtimes[0])).collect()
    }

    fn new(number: usize, own: &Handle, first: &Handle) -> Self {
        let shared =
            Shared { number, own: own.clone(), first: first.clone(), host: AtomicUsize::new(number) };
        Self { shared: Arc::new(shared) }
    }

    /// The worker's own thread. What is spawned there does not move.
    pub fn thread(&self) -> &Handle {
        &self.shared.own
    }

    /// The number of the thread that runs the worker now.
    pub fn host(&self) -> usize {
        self.shared.host.load(Ordering::Acquire)
    }

    pub(crate) fn shares_thread_with(&self, other: &Self) -> bool {
        self.runtime(self.host()).id() == other.runtime(other.host()).id()
    }

    fn runtime(&self, host: usize) -> &Handle {
        if host == 0 { &self.shared.first } else { &self.shared.own }
    }

    /// Moves the worker to its own thread or to the first. One call must end before the next begins.
    pub(crate) async fn set_spread(&self, is_spread: bool) {
        let shared = Arc::clone(&self.shared);
        let new_host = if is_spread { shared.number } else { 0 };

        // The current host makes the change, so none of the worker's tasks is being polled at that moment.
        let change_host = async move { shared.host.store(new_host, Ordering::Release) };
        // The runtime may be shutting down.
        let _ = self.runtime(self.host()).spawn(change_host.boxed()).await;
    }

    /// Spawns a task. Its sockets should follow it, or their events will wake two threads. After a move, an abort takes
    /// effect a little later than its handle reports.
    pub fn spawn<T: Send + 'static>(&self, task: BoxFuture<'static, T>) -> JoinHandle<T> {
        if self.shared.number == 0 {
            return self.shared.own.spawn(task);
        }

        let host = self.host();
        self.runtime(host).spawn(CURRENT.scope(self.clone(), run(host, task)).boxed())
    }
}

/// Spawns a task on the calling task's worker, or else on its runtime.
pub fn spawn<T: Send + 'static>(task: BoxFuture<'static, T>) -> JoinHandle<T> {
    match CURRENT.try_with(Worker::clone) {
        Ok(worker) => worker.spawn(task),
        Err(_) => tokio::spawn(task),
    }
}

/// Polls a task on the thread `host`. `None` if its worker has left that thread.
fn poll_on<T>(host: usize, task: &mut BoxFuture<'static, T>, context: &mut Context<'_>) -> Poll<Option<T>> {
    if CURRENT.with(Worker::host) == host { task.poll_unpin(context).map(Some) } else { Poll::Ready(None) }
}

/// Runs a task in place for as long as its worker stays on the thread `host`, and follows the worker after that.
async fn run<T: Send + 'static>(host: usize, mut task: BoxFuture<'static, T>) -> T {
    if let Some(output) = poll_fn(|context| poll_on(host, &mut task, context)).await {
        return output;
    }

    // The output goes through a channel, so that `follow` is compiled only once.
    let (sender, mut receiver) = oneshot::channel();
    let task = task.map(|output| {
        let _ = sender.send(output);
    });
    follow(task.boxed()).await;
    receiver.try_recv().expect("the task has ended")
}

/// Why a task stopped running on one thread.
enum Departure {
    Finished,
    /// The worker has moved, and the task must continue on its new thread.
    Moved(BoxFuture<'static, ()>),
}

/// Runs a task to its end wherever the worker is. Passes a panic on, and cancels the task when it is dropped.
fn follow(mut task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    let worker = CURRENT.get();
    Box::pin(async move {
        let mut running = JoinSet::new();
        loop {
            let host = worker.host();
            let run_on_host = async move {
                match poll_fn(|context| poll_on(host, &mut task, context)).await {
                    Some(()) => Departure::Finished,
                    None => Departure::Moved(task),
                }
            };
            running.spawn_on(CURRENT.scope(worker.clone(), run_on_host), worker.runtime(host));

            task = match running.join_next().await {
                Some(Ok(Departure::Finished)) => return,
                Some(Ok(Departure::Moved(task))) => task,
                Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtimes shut down together, so this task is about to be dropped too.
                _ => std::future::pending().await,
            };
        }
    })
}
