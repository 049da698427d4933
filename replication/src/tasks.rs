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
            let seed = log_store::threshold::seed();
            let bug = crate::tests::planted::current();
    let work = move || {
    crate::tests::planted::plant(bug);
                log_store::threshold::draw_for_thread(seed);
                work()
            };
        }
    tokio::task::spawn_blocking::<Box<dyn FnOnce() -> T + Send>, T>(Box::new(work))
}
