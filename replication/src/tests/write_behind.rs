//! Batches that are acknowledged before they are written to their segment.

use std::{io::ErrorKind, sync::Arc, time::Instant};

use super::{
    Clock, batch,
    disk::{Event, TestDisk},
    memory_dir, new_topic, options_on, reopened, until, values,
};
use crate::{Node, Partition};

/// The writes to the partition's segment since the last call.
fn segment_writes(disk: &TestDisk) -> usize {
    let segments = ["orders-0/00000000000000000000.log", "__consumer_offsets-0/00000000000000000000.log"];
    let is_segment =
        |event: &Event| matches!(event, Event::Wrote(path) if segments.iter().any(|end| path.ends_with(end)));
    disk.take_events().into_iter().filter(is_segment).count()
}

struct Busy {
    node: Arc<Node>,
    orders: Arc<Partition>,
    disk: TestDisk,
    clock: Clock,
    dir: tempfile::TempDir,
}

impl Busy {
    async fn start() -> Self {
        Self::start_with("orders").await
    }

    /// A partition with 20 written batches, whose next ones are delayed.
    async fn start_with(topic: &str) -> Self {
        let dir = memory_dir();
        let disk = TestDisk::default();
        let clock = Clock::new();
        disk.set_free(1 << 40);
        let node = Node::start(options_on(Arc::new(disk.clone()), dir.path(), &clock)).await.unwrap();
        node.create_topics(vec![new_topic(topic, 1)], false).await.remove(0).unwrap();
        let busy = Self { orders: reopened(&node, topic), node, disk, clock, dir };
        busy.append(20).await;
        assert!(busy.orders.flushed().await);
        busy.disk.take_events();
        busy
    }

    async fn append(&self, batches: usize) {
        for _ in 0..batches {
            self.orders.append_committed(batch(&["a"])).await.unwrap();
        }
    }

    /// Acknowledges a batch whose write then fails.
    async fn fail_a_write(&self) {
        self.disk.fail_writes(".log", ErrorKind::PermissionDenied);
        self.append(1).await;
        until("the partition stops", || self.orders.is_broken()).await;
    }

    fn checkpoint(&self) {
        self.node.context.flusher.checkpoint_now();
    }

    fn is_rescued(&self) -> bool {
        self.dir.path().join(format!("{}.rescued", self.orders.replica())).exists()
    }

    async fn records_after_a_kill(self) -> usize {
        let Self { node, orders, disk, clock, dir } = self;
        let topic = orders.topic().to_string();
        node.abandon();
        drop((orders, node));
        disk.heal_writes();
        let node = Node::start(options_on(Arc::new(disk), dir.path(), &clock)).await.unwrap();
        let records = values(&reopened(&node, &topic), 0).len();
        node.shutdown().await;
        records
    }
}

#[tokio::test]
async fn a_busy_partition_is_written_once_per_sweep_and_read_from_memory() {
    let busy = Busy::start().await;
    let begun = Instant::now();
    for offset in 20..320 {
        busy.append(1).await;
        assert_eq!(values(&busy.orders, offset).len(), 1);
    }
    let writes = segment_writes(&busy.disk);
    assert!(writes as u128 <= 2 + begun.elapsed().as_millis() / 50, "{writes} writes");
    assert_eq!(busy.records_after_a_kill().await, 320);
}

#[tokio::test]
async fn committed_offsets_are_written_once_per_sweep_and_survive_a_kill() {
    let busy = Busy::start_with("__consumer_offsets").await;
    let begun = Instant::now();
    busy.append(300).await;
    let writes = segment_writes(&busy.disk);
    assert!(writes as u128 <= 2 + begun.elapsed().as_millis() / 50, "{writes} writes");
    assert_eq!(busy.records_after_a_kill().await, 320);
}

#[tokio::test]
async fn a_checkpoint_includes_delayed_batches() {
    let busy = Busy::start().await;
    busy.append(3).await;
    busy.checkpoint();
    assert_eq!(busy.records_after_a_kill().await, 23);
}

#[tokio::test]
async fn no_write_is_delayed_on_a_disk_that_is_short_of_space() {
    let busy = Busy::start().await;
    busy.disk.set_free(50 << 20);
    busy.node.context.space.forget();
    busy.append(5).await;
    assert_eq!(segment_writes(&busy.disk), 5);
    busy.node.abandon();
}

#[tokio::test]
async fn a_batch_whose_delayed_write_fails_survives_a_checkpoint() {
    let busy = Busy::start().await;
    busy.fail_a_write().await;
    busy.checkpoint();
    assert!(busy.is_rescued());
    assert_eq!(busy.records_after_a_kill().await, 21);
}

#[tokio::test]
async fn a_batch_that_a_full_disk_rejects_stays_in_the_wal() {
    let busy = Busy::start().await;
    busy.disk.fail_writes(".log", ErrorKind::StorageFull);
    busy.append(1).await;
    busy.disk.fail_writes("", ErrorKind::StorageFull);
    busy.checkpoint();
    assert_eq!(busy.records_after_a_kill().await, 21);
}

#[tokio::test]
async fn recovery_writes_only_the_end_of_a_segment() {
    let busy = Busy::start().await;
    busy.disk.fail_writes(".log", ErrorKind::PermissionDenied);
    busy.append(1).await;
    let disk = busy.disk.clone();
    assert_eq!(busy.records_after_a_kill().await, 21);
    let writes = segment_writes(&disk);
    assert!(writes <= 4, "{writes} writes");
}

#[tokio::test]
async fn a_partition_restarts_only_after_its_delayed_write() {
    let busy = Busy::start().await;
    busy.fail_a_write().await;
    busy.orders.reject();
    until("a restart fails", || busy.orders.failed_restarts() > 0).await;
    assert!(busy.is_rescued());
    busy.disk.heal_writes();
    busy.clock.advance(2000);
    until("the partition serves", || busy.orders.is_leader()).await;
    assert!(!busy.is_rescued(), "recovery would write it over later batches");
    busy.append(1).await;
    assert_eq!(values(&busy.orders, 0).len(), 22);
    assert_eq!(busy.records_after_a_kill().await, 22);
}
