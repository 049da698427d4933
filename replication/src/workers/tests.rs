use std::{collections::HashSet, sync::Mutex, thread, time::Duration};

use tokio::runtime::{Builder, Runtime};

use super::{load::Load, *};

/// Runs a test with the second of two workers.
fn with_a_worker(test: impl AsyncFnOnce(Worker)) {
    let runtimes =
        [(); 2].map(|()| Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap());
    let mut workers = Worker::all_on(&runtimes.each_ref().map(Runtime::handle).map(Handle::clone));
    runtimes[0].block_on(test(workers.remove(1)));
}

#[test]
fn tasks_and_their_children_move_together_and_never_overlap() {
    with_a_worker(async |worker| {
        let exclusive = Arc::new(Mutex::new(()));
        let work = |exclusive: Arc<Mutex<()>>| async move {
            let mut threads = Vec::new();
            while threads.len() < 50 {
                let alone =
                    exclusive.try_lock().map(|_held| thread::sleep(Duration::from_micros(50))).is_ok();
                assert!(alone, "two tasks of a worker run at the same time");
                threads.push(thread::current().id());
                threads.dedup();
                tokio::task::yield_now().await;
            }
            HashSet::<_>::from_iter(threads).len()
        };
        let parent = worker.spawn(Box::pin(async move {
            let child = spawn(work(Arc::clone(&exclusive)).boxed());
            [work(exclusive).await, child.await.unwrap()]
        }));
        while !parent.is_finished() {
            worker.set_spread(worker.host() == 0).await;
            thread::sleep(Duration::from_micros(200));
        }
        assert_eq!(parent.await.unwrap(), [2, 2]);
    });
}

#[test]
fn a_task_that_has_moved_can_panic_and_be_aborted() {
    with_a_worker(async |worker| {
        for panics in [false, true] {
            let (resume, resumed) = oneshot::channel::<()>();
            let (report, mut reports) = tokio::sync::mpsc::unbounded_channel();
            let task = worker.spawn(Box::pin(async move {
                resumed.await.unwrap();
                report.send(()).unwrap();
                assert!(!panics, "planted");
                std::future::pending::<()>().await;
            }));
            worker.set_spread(worker.host() == 0).await;
            resume.send(()).unwrap();
            assert_eq!(reports.recv().await, Some(()));
            if !panics {
                task.abort();
            }
            assert_eq!(task.await.unwrap_err().is_panic(), panics);
            assert_eq!(reports.recv().await, None, "the task is dropped");
        }
    });
}

#[test]
fn workers_spread_at_once_and_gather_after_a_calm_second() {
    let mut load = Load::default();
    let mut sample = |busy_ms| load.sample(Duration::from_millis(busy_ms), Duration::from_millis(100));
    assert_eq!([0, 60, 95, 10, 300].map(&mut sample), [false, false, true, true, true]);
    assert_eq!((1..).find(|_| !sample(60)), Some(10));
}
