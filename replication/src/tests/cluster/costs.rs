//! What a batch costs, in counts that do not depend on timing. A simulated cluster runs on one thread, so that thread's
//! counts are those of all nodes. They include the simulated network and disk.
//!
//! On a real node, a group commit costs one wake-up of the flusher and one of the worker, a WAL write, a sync, and a write
//! of `last-round`. A batch is copied three times: from the socket, into the WAL's buffer, and into the page cache. A
//! leader adds a copy for each follower's socket, and a batch under 8 KiB one more.

use std::{
    alloc::{GlobalAlloc, Layout},
    cell::Cell,
    future::poll_fn,
    sync::Arc,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use mimalloc::MiMalloc;
use openraft::RaftLogReader;

use super::{Cluster, Mutation, on_virtual_time, sleep_ms};
use crate::{
    metadata::{Configs, MetadataError},
    partition::adapters::log::RaftLog,
    tests::batch,
};

const BATCH_BYTES: usize = 16 << 10;

thread_local! {
    static ALLOCATIONS: Cell<usize> = const { Cell::new(0) };
    static ALLOCATED_BYTES: Cell<usize> = const { Cell::new(0) };
    static POLLS: Cell<usize> = const { Cell::new(0) };
}

/// Wraps the allocator of the program, so that the times of `large` are not those of another one.
struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[expect(unsafe_code, reason = "an allocator cannot be written without it")]
// SAFETY: every call is passed on unchanged, and counting does not allocate.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        ALLOCATED_BYTES.set(ALLOCATED_BYTES.get() + layout.size());
        // SAFETY: see above.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        // SAFETY: see above.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: see above.
        unsafe { MiMalloc.dealloc(pointer, layout) }
    }
}

/// Counts how often a task is woken.
pub(crate) fn counted<T>(name: &'static str, mut task: BoxFuture<'static, T>) -> impl Future<Output = T> {
    poll_fn(move |context| {
        POLLS.set(POLLS.get() + 1);
        super::large::timed(name, || task.poll_unpin(context))
    })
}

async fn use_large_segments(cluster: &Cluster) {
    let large = Configs::from([("segment.bytes".to_owned(), (50 << 20).to_string())]);
    let topic = cluster.topics[0].id;
    cluster.elected().await.alter_topic(topic, |_| Ok::<_, MetadataError>(large)).await.unwrap();
    sleep_ms(1000).await;
}

/// The task wakeups, allocations and allocated bytes per batch, if a producer sends `together` batches at a time.
fn costs(nodes: i32, together: usize) -> [usize; 3] {
    const TURNS: usize = 40;
    let mut costs = [0; 3];
    on_virtual_time(async {
        let cluster = Cluster::found(1, nodes, Mutation::None).await;
        cluster.network.corrupt_no_frames();
        use_large_segments(&cluster).await;
        let leader = cluster.wait_for_leader(0).await;
        let batch = batch(&[&"x".repeat(BATCH_BYTES)]);
        // The first pass warms up.
        for _ in 0..2 {
            for _ in 0..TURNS {
                let results = join_all((0..together).map(|_| leader.append_committed(batch.clone()))).await;
                assert!(results.iter().all(Result::is_ok), "{results:?}");
            }
            costs = [&POLLS, &ALLOCATIONS, &ALLOCATED_BYTES].map(|it| it.take().div_ceil(TURNS * together));
        }
        cluster.end().await;
    });
    costs
}

#[test]
fn a_batch_needs_few_wakeups_allocations_and_copies() {
    for (nodes, together, limits) in [
        (1, 1, [11, 45, 36_000]),
        (1, 5, [4, 21, 26_000]),
        (3, 1, [55, 185, 150_000]),
        (3, 5, [14, 70, 115_000]),
    ] {
        let costs = costs(nodes, together);
        let is_within = costs.iter().zip(limits).all(|(cost, limit)| *cost <= limit);
        assert!(is_within, "{nodes} nodes, {together} batches at a time: {costs:?} exceeds {limits:?}");
    }
}

#[test]
fn a_follower_gets_tiny_batches_a_few_hundred_at_a_time() {
    on_virtual_time(async {
        let cluster = Cluster::found(1, 1, Mutation::None).await;
        use_large_segments(&cluster).await;
        let leader = cluster.wait_for_leader(0).await;
        let mut next = leader.log().last_log_id().unwrap().index + 1;
        let end = next + 2000;
        // The first batch says nothing about the size of the others.
        leader.append_committed(batch(&[&"x".repeat(BATCH_BYTES)])).await.unwrap();
        let results = join_all((next + 1..end).map(|_| leader.append_committed(batch(&["x"])))).await;
        assert!(results.iter().all(Result::is_ok));

        let mut log = RaftLog::new(Arc::clone(&leader));
        let mut counts = Vec::new();
        while next < end {
            let entries = log.limited_get_log_entries(next, end).await.unwrap();
            next = entries.last().unwrap().log_id.index + 1;
            counts.push(entries.len());
        }
        let most = counts.iter().max().unwrap();
        assert!((300..500).contains(most), "{counts:?}");
        cluster.end().await;
    });
}
