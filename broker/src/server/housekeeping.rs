//! The periodic tasks of the admin thread.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_service::{
    broker::Broker,
    clock::{CORRECTION_INTERVAL, Clock},
    operations::{queues, tier},
};
use replication::{Node, supervise};

use super::{repeats, threads::RuntimeThread};

/// Lower bound on the configured retention check interval.
const MIN_RETENTION_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Starts clock correction, retention and the wiping of the write-ahead log.
pub(super) fn start_housekeeping(
    broker: &Arc<Broker>,
    node: &Arc<Node>,
    clock: Clock,
    thread: &RuntimeThread,
) {
    thread.runtime.spawn(clock_correction_loop(Arc::downgrade(node), clock));

    let retention = {
        let broker = Arc::clone(broker);
        let node = Arc::clone(node);
        move || retention_loop(Arc::clone(&broker), Arc::clone(&node))
    };
    thread.runtime.spawn(supervise("retention", retention));

    let node = Arc::downgrade(node);
    let interval_ms = broker.config.values["wal.wipe.interval.ms"].0.trim().parse().ok();
    thread.runtime.spawn(supervise("wiping", move || wal_wipe_loop(Weak::clone(&node), interval_ms)));
}

/// Periodically corrects the clock by those of the other nodes, and reports the log lines that were suppressed.
async fn clock_correction_loop(node: Weak<Node>, clock: Clock) {
    loop {
        tokio::time::sleep(CORRECTION_INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        clock.correct(node.median_time(), node.is_clock_confirmed());
        repeats::report();
    }
}

/// Periodically enforces retention and expires idle producers.
async fn retention_loop(broker: Arc<Broker>, node: Arc<Node>) {
    let producers = i64::try_from(broker.config.producer_id_expiration.as_millis()).unwrap_or(i64::MAX);
    let check_interval = broker.config.retention_check_interval.min(broker.config.producer_id_expiration);
    let now_ms = || broker.clock.expiry_ms();
    let mut early = queues::EarlyRetention::default();
    loop {
        let due = tokio::time::Instant::now() + check_interval.max(MIN_RETENTION_CHECK_INTERVAL);
        while let Some(left) = due.checked_duration_since(tokio::time::Instant::now()) {
            tokio::time::sleep(left.min(queues::EarlyRetention::TICK)).await;
            early.tick(&broker, now_ms()).await;
        }
        queues::prepare_retention(&broker).await;
        node.retention(now_ms(), producers).await;
        tier::allow_long_histories(&broker).await;
    }
}

/// Periodically overwrites old write-ahead log contents, so that deleted records do not remain on disk.
async fn wal_wipe_loop(node: Weak<Node>, interval_ms: Option<u64>) {
    while let Some(interval) = interval_ms.map(Duration::from_millis) {
        tokio::time::sleep(interval).await;
        let Some(node) = node.upgrade() else { return };
        // Any panic has already been logged.
        let _ = tokio::task::spawn_blocking(move || node.wipe_wal()).await;
    }
}
