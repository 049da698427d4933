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
    static CURRENT: Worker;
}

#[derive(Clone, Debug)]
pub struct Worker(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    number: usize,
    own: Handle,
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
        Self(Arc::new(Shared {
            number,
            own: own.clone(),
            first: first.clone(),
            host: AtomicUsize::new(number),
        }))
    }

    /// The worker's own thread. What is spawned there does not move.
    pub fn thread(&self) -> &Handle {
        &self.0.own
    }

    /// The number of the thread that runs the worker now.
    pub fn host(&self) -> usize {
        self.0.host.load(Ordering::Acquire)
    }

    pub(crate) fn shares_thread_with(&self, other: &Self) -> bool {
        self.runtime(self.host()).id() == other.runtime(other.host()).id()
    }

    fn runtime(&self, host: usize) -> &Handle {
        if host == 0 { &self.0.first } else { &self.0.own }
    }

    /// Moves the worker to its own thread or to the first. One call must end before the next begins.
    pub(crate) async fn set_spread(&self, is_spread: bool) {
        let shared = Arc::clone(&self.0);
        let moves =
            async move { shared.host.store(if is_spread { shared.number } else { 0 }, Ordering::Release) };
        // The runtime may be shutting down.
        let _ = self.runtime(self.host()).spawn(moves.boxed()).await;
    }

    /// Spawns a task. Its sockets should follow it, or their events will wake two threads. After a move, an abort takes
    /// effect a little later than its handle reports.
    pub fn spawn<T: Send + 'static>(&self, task: BoxFuture<'static, T>) -> JoinHandle<T> {
        if self.0.number == 0 {
            return self.0.own.spawn(task);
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

async fn run<T: Send + 'static>(host: usize, mut task: BoxFuture<'static, T>) -> T {
    if let Some(output) = poll_fn(|context| poll_on(host, &mut task, context)).await {
        return output;
    }
    let (sender, mut output) = oneshot::channel();
    follow(task.map(|it| _ = sender.send(it)).boxed()).await;
    output.try_recv().expect("the task has ended")
}

/// Runs a task to its end wherever the worker is. Passes a panic on, and cancels the task when it is dropped.
fn follow(mut task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
    let worker = CURRENT.get();
    Box::pin(async move {
        let mut running = JoinSet::new();
        loop {
            let host = worker.host();
            let stay = async move { poll_fn(|context| poll_on(host, &mut task, context)).await.ok_or(task) };
            running.spawn_on(CURRENT.scope(worker.clone(), stay), worker.runtime(host));
            task = match running.join_next().await {
                Some(Ok(Ok(()))) => return,
                Some(Ok(Err(moved))) => moved,
                Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtimes shut down together, so this task is about to be dropped too.
                _ => std::future::pending().await,
            };
        }
    })
}
