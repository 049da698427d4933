//! Type erasure for spawned tasks. Tokio's task machinery, about 150 functions, is compiled once for each type of future
//! and of result.

pub mod blocking;

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::FutureExt;
use replication::{Worker, workers};
use tokio::{sync::oneshot, task::JoinHandle};

pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    workers::spawn(task.boxed())
}

pub fn spawn_on<T: Send + 'static>(
    runtime: &Worker,
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    runtime.spawn(task.boxed())
}

/// Starts `task` on `runtime`. Dropping the returned future cancels it. The result is `None` if it panics or the broker is
/// shutting down.
pub fn run_on<T: Send + 'static>(
    runtime: &Worker,
    task: impl Future<Output = T> + Send + 'static,
) -> Cancellable<T> {
    let (sender, result) = oneshot::channel();
    let task = task.map(|output| {
        // Sending fails only if the caller no longer waits.
        let _ = sender.send(output);
    });
    Cancellable { task: spawn_on(runtime, task), result }
}

/// Like `run_on`, on a blocking thread. Work that has started cannot be cancelled.
pub fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Cancellable<T> {
    let (sender, result) = oneshot::channel();
    let work: Box<dyn FnOnce() + Send> = Box::new(|| {
        let _ = sender.send(work());
    });
    Cancellable { task: tokio::task::spawn_blocking(work), result }
}

#[must_use]
pub struct Cancellable<T> {
    task: JoinHandle<()>,
    result: oneshot::Receiver<T>,
}

impl<T> Future for Cancellable<T> {
    type Output = Option<T>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<T>> {
        self.result.poll_unpin(context).map(Result::ok)
    }
}

impl<T> Drop for Cancellable<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}
