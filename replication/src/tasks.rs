//! Type erasure for spawned tasks. Tokio's task machinery is compiled once for each type of future, and without
//! boxes it is a tenth of this crate's code. A task that is spawned for each batch or request is not boxed.

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

pub(crate) fn boxed<T>(task: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(task)
}

pub(crate) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(task))
}

pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    test_hook! {
        if crate::tests::cluster::rare::is_in_lockstep() {
            return spawn(async { work() });
        }
        let work = crate::tests::cluster::rare::for_another_thread(work);
    }
    tokio::task::spawn_blocking::<Box<dyn FnOnce() -> T + Send>, T>(Box::new(work))
}
