//! Write caching on the real threads of one node, with a disk that hangs or fails. `cluster::caching` has the crashes.

use std::{io::ErrorKind, sync::Arc, time::Duration};

use tokio::time::timeout;

use super::{
    Clock, batch, disk::TestDisk, memory_dir, new_topic, options_on, partition, reopened, until, values,
};
use crate::{
    Node, Partition,
    metadata::{Configs, MetadataError, NewTopic},
    partition::hibernation::StayAwake,
    tasks,
};

struct Caching {
    node: Arc<Node>,
    metrics: Arc<Partition>,
    disk: TestDisk,
    /// Hibernation would sync the tail.
    _awake: StayAwake,
    _dir: tempfile::TempDir,
}

impl Caching {
    /// A partition with one synced record, and one that is cached.
    async fn start(settings: &[(&str, &str)]) -> Self {
        let dir = memory_dir();
        let disk = TestDisk::default();
        disk.set_free(1 << 40);
        let node = Node::start(options_on(Arc::new(disk.clone()), dir.path(), &Clock::new())).await.unwrap();

        let all = [("write.caching", "true")].iter().chain(settings);
        let configs = all.map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        node.create_topics(vec![NewTopic { configs, ..new_topic("metrics", 1) }], false)
            .await
            .remove(0)
            .unwrap();

        let metrics = reopened(&node, "metrics");
        let caching = Self { _awake: metrics.stay_awake(), metrics, node, disk, _dir: dir };
        caching.append(2).await;
        caching
    }

    async fn append(&self, batches: usize) {
        for _ in 0..batches {
            self.metrics.append_committed(batch(&["a"])).await.unwrap();
        }
    }

    fn synced_end(&self) -> i64 {
        self.metrics.offsets().unwrap().durable_end
    }
}

const AN_HOUR: (&str, &str) = ("flush.ms", "3600000");

#[tokio::test]
async fn a_cached_append_does_not_wait_for_the_sync_of_another_topic() {
    let caching = Caching::start(&[AN_HOUR]).await;
    let orders = partition(&caching.node, "orders").await;

    caching.disk.hold_syncs(".wal");
    let synced = tasks::spawn(async move { orders.append_committed(batch(&["a"])).await });
    until("a group commit is queued", || caching.node.flusher_stats().queued_bytes > 0).await;
    caching.append(10).await;
    assert!(!synced.is_finished());
    assert_eq!(caching.synced_end(), 1);

    caching.disk.release_syncs();
    synced.await.unwrap().unwrap();
    caching.node.shutdown().await;
}

#[tokio::test]
async fn cached_appends_wait_for_a_disk_that_has_fallen_behind() {
    let caching = Caching::start(&[("flush.ms", "10")]).await;

    caching.disk.hold_syncs(".wal");
    while timeout(Duration::from_millis(500), caching.append(1)).await.is_ok() {
        assert!(
            caching.metrics.offsets().unwrap().high_watermark < 2000,
            "the tail grows for twenty seconds"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert!(caching.node.flusher_stats().queued_bytes > 0, "the watchdog sees the stall");

    caching.disk.release_syncs();
    caching.append(1).await;
    let end = caching.metrics.offsets().unwrap().high_watermark;
    until("all is synced", || caching.synced_end() == end).await;
    caching.node.shutdown().await;
}

#[tokio::test]
async fn flush_messages_starts_a_sync() {
    let caching = Caching::start(&[AN_HOUR, ("flush.messages", "5")]).await;

    caching.append(3).await;
    assert_eq!(caching.synced_end(), 1);
    caching.append(1).await;
    until("the five records are synced", || caching.synced_end() == 6).await;
    caching.node.shutdown().await;
}

#[tokio::test]
async fn turning_the_setting_off_ends_caching_without_another_append() {
    let caching = Caching::start(&[AN_HOUR]).await;
    let state = || caching.node.context.flusher.durable_state(caching.metrics.replica()).unwrap();
    assert_ne!(state().caching, log_store::Caching::Off);

    let no_settings = |_: &Configs| Ok::<_, MetadataError>(Configs::new());
    caching.node.alter_topic(caching.metrics.topic_id(), no_settings).await.unwrap();
    until("caching ends", || state().caching == log_store::Caching::Off).await;
    assert_eq!(state().end.next_offset, 2);
    caching.node.shutdown().await;
}

#[tokio::test]
async fn the_lowest_flush_settings_sync_each_batch() {
    for settings in [[AN_HOUR, ("flush.messages", "1")], [("flush.ms", "0"), ("flush.messages", "100")]] {
        let caching = Caching::start(&settings).await;
        assert_eq!(caching.synced_end(), 2);
        caching.node.shutdown().await;
    }
}

#[tokio::test]
async fn a_failed_write_loses_no_cached_batch_before_it() {
    let caching = Caching::start(&[AN_HOUR]).await;
    caching.append(3).await;

    caching.disk.fail_writes(".log", ErrorKind::PermissionDenied);
    assert!(caching.metrics.append_committed(batch(&["lost"])).await.is_err());
    caching.disk.heal_writes();
    until("the partition is back", || caching.metrics.is_leader()).await;

    assert_eq!(caching.synced_end(), 5);
    caching.append(1).await;
    assert_eq!(values(&caching.metrics, 0).len(), 6);
    caching.node.shutdown().await;
}
