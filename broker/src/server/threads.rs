//! The server's threads, each with a runtime of its own.
//!
//! One work-stealing runtime would cost about the same CPU time as workers on all threads, but a partition's tasks
//! could then run at the same time.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread::JoinHandle,
    time::Duration,
};

use futures_util::{FutureExt, future::BoxFuture};
use log_store::sys;
use replication::Worker;
use tokio::{
    runtime::{Builder, Handle},
    sync::oneshot,
};

/// Niceness of the blocking threads, which read from the disk for consumers and followers. Their priority is lowered so
/// that the write path gets the CPU first.
pub(super) const READER_NICE: i32 = 10;
/// The workers share this many blocking threads, but each has at least `MIN_BLOCKING_THREADS`. The first thread has the
/// full number, because it may run all workers.
pub(super) const BLOCKING_THREADS: usize = 16;
const MIN_BLOCKING_THREADS: usize = 4;
/// How long shutdown waits for threads that are blocked on a slow disk.
pub(super) const DISK_TIMEOUT: Duration = Duration::from_secs(1);

/// A thread with its own single-threaded runtime.
pub(super) struct RuntimeThread {
    pub(super) runtime: Handle,
    stop: oneshot::Sender<()>,
    thread: JoinHandle<()>,
}

impl RuntimeThread {
    /// Starts a thread for work, such as metrics scrapes or authentication, that must not delay client requests or be
    /// delayed by them.
    pub(super) fn start(name: &str, blocking_nice: i32) -> io::Result<Self> {
        let mut builder = Builder::new_current_thread();
        builder.on_thread_start(move || sys::lower_thread_priority(blocking_nice));
        Self::start_with(name.to_owned(), builder, Duration::from_millis(100))
    }

    /// Starts the threads that share the client connections and the partitions.
    pub(super) fn start_workers(count: usize) -> io::Result<Vec<Self>> {
        let share = (BLOCKING_THREADS / count).max(MIN_BLOCKING_THREADS);
        let start = |number| {
            let blocking_threads = if number == 0 { BLOCKING_THREADS } else { share };
            Self::start_with(format!("worker-{number}"), reader_runtime(blocking_threads), DISK_TIMEOUT)
        };
        (0..count).map(start).collect()
    }

    fn start_with(name: String, mut builder: Builder, shutdown_timeout: Duration) -> io::Result<Self> {
        let (handle_sender, handle) = mpsc::channel();
        let (stop, stopped) = oneshot::channel();
        // As large as a main thread's usual stack. Only the part that is used takes memory.
        let thread = std::thread::Builder::new().name(name).stack_size(8 << 20);
        let thread = thread.spawn(move || match builder.enable_all().build() {
            Ok(runtime) => {
                let _ = handle_sender.send(Ok(runtime.handle().clone()));
                // Dropping the sender also stops the thread.
                let _ = runtime.block_on(stopped);
                runtime.shutdown_timeout(shutdown_timeout);
            }
            Err(error) => {
                let _ = handle_sender.send(Err(error));
            }
        })?;
        let runtime = handle.recv().map_err(io::Error::other)??;
        Ok(Self { runtime, stop, thread })
    }

    /// Stops the threads at the same time, and waits for them.
    pub(super) fn stop_all(threads: impl IntoIterator<Item = Self>) {
        let stop = |Self { stop, thread, .. }| {
            let _ = stop.send(());
            thread
        };
        for thread in threads.into_iter().map(stop).collect::<Vec<_>>() {
            // A panic has already been logged.
            let _ = thread.join();
        }
    }
}

/// A single-threaded runtime whose blocking threads read from the disk.
pub(super) fn reader_runtime(blocking_threads: usize) -> Builder {
    let mut builder = Builder::new_current_thread();
    builder.max_blocking_threads(blocking_threads).thread_name("blocking");
    builder.on_thread_start(|| sys::lower_thread_priority(READER_NICE));
    builder
}

/// Assigns each new client connection to the worker that has the fewest. Workers with equally many take turns.
pub(super) struct Balancer {
    /// Each worker, and a reference count that is one higher than its number of connections.
    workers: Vec<(Worker, Arc<()>)>,
    turn: AtomicUsize,
}

impl Balancer {
    pub(super) fn new(workers: Vec<Worker>) -> Self {
        Self {
            workers: workers.into_iter().map(|worker| (worker, Arc::default())).collect(),
            turn: AtomicUsize::new(0),
        }
    }

    pub(super) fn spawn(&self, connection: impl Future<Output = ()> + Send + 'static) {
        let (worker, counted) = self.next();
        worker.spawn(connection.map(|()| drop(counted)).boxed());
    }

    /// Keeps a connection on its worker's own thread, because it has sockets and tasks that cannot follow the worker.
    pub(super) fn spawn_pinned(&self, connection: BoxFuture<'static, ()>) {
        let (worker, counted) = self.next();
        worker.thread().spawn(connection.map(|()| drop(counted)).boxed());
    }

    fn next(&self) -> (Worker, Arc<()>) {
        let turn = self.turn.load(Ordering::Relaxed);
        let count = self.workers.len();
        let indexes = (turn..turn + count).map(|index| index % count);
        let index = indexes.min_by_key(|index| Arc::strong_count(&self.workers[*index].1)).unwrap_or(0);
        self.turn.store(index + 1, Ordering::Relaxed);
        self.workers[index].clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_goes_to_the_worker_with_the_fewest() {
        let workers = RuntimeThread::start_workers(3).unwrap();
        let balancer = Balancer::new(workers.iter().map(|it| Worker::on(&it.runtime)).collect());
        let connect = || {
            let ((close, closed), (sender, thread)) = (oneshot::channel::<()>(), mpsc::channel());
            balancer.spawn(async move {
                sender.send(std::thread::current().name().unwrap().to_owned()).unwrap();
                let _ = closed.await;
            });
            (thread.recv().unwrap(), close)
        };
        let mut open: Vec<_> = (0..4).map(|_| connect()).collect();
        let threads: Vec<_> = open.iter().map(|(thread, _)| thread.as_str()).collect();
        assert_eq!(threads, ["worker-0", "worker-1", "worker-2", "worker-0"]);
        drop(open.remove(2));
        while Arc::strong_count(&balancer.workers[2].1) > 1 {
            std::thread::yield_now();
        }
        assert_eq!(connect().0, "worker-2");
        RuntimeThread::stop_all(workers);
    }
}
