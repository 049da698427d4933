//! Type erasure for spawned tasks. Tokio's task machinery is compiled once for each type of future, and without
//! boxes it is a tenth of this crate's code.

use futures_util::future::BoxFuture;
use tokio::task::JoinHandle;

pub(crate) fn boxed<T: 'static>(task: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    test_hook! { let task = crate::tests::cluster::costs::counted(std::any::type_name_of_val(&task), Box::pin(task)); }
    Box::pin(task)
}

pub(crate) fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    crate::workers::spawn(boxed(task))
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

/// Runs a long calculation on another thread. A simulation keeps it on its own, so that a seed repeats its history.
pub(crate) fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    if cfg!(test) { spawn(async { work() }) } else { spawn_blocking(work) }
}

/// Aborts a task when dropped. A `JoinHandle` alone would detach it.
pub(crate) struct AbortOnDrop<T = ()>(pub(crate) JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}
