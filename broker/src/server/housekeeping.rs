//! The periodic tasks of the admin thread.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use alluvium_service::{
    broker::Broker,
    clock::{CORRECTION_INTERVAL, Clock},
    operations::queues,
};
use replication::{Node, supervise};
use tokio::time::Instant;

use super::{repeats, threads::RuntimeThread};

/// Lower bound on the configured retention check interval.
const MIN_RETENTION_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How soon a long wait notices that its interval has changed.
const SETTING_CHECK_INTERVAL: Duration = Duration::from_secs(5);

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

    let (broker, node) = (Arc::downgrade(broker), Arc::downgrade(node));
    thread
        .runtime
        .spawn(supervise("wiping", move || wal_wipe_loop(Weak::clone(&broker), Weak::clone(&node))));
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
    let check_interval = || {
        let config = broker.config();
        config.retention_check_interval.min(config.producer_id_expiration).max(MIN_RETENTION_CHECK_INTERVAL)
    };
    let now_ms = || broker.clock.expiry_ms();
    let mut early = queues::EarlyRetention::default();
    loop {
        let begun = Instant::now();
        while let Some(left) = check_interval().checked_sub(begun.elapsed()) {
            tokio::time::sleep(left.min(queues::EarlyRetention::TICK)).await;
            early.tick(&broker, now_ms()).await;
        }

        let producers = i64::try_from(broker.config().producer_id_expiration.as_millis()).unwrap_or(i64::MAX);
        queues::prepare_retention(&broker).await;
        node.retention(now_ms(), producers).await;
    }
}

/// Periodically overwrites old write-ahead log contents, so that deleted records do not remain on disk.
async fn wal_wipe_loop(broker: Weak<Broker>, node: Weak<Node>) {
    let interval = || {
        let interval_ms = broker.upgrade()?.config().values["wal.wipe.interval.ms"].0.parse().ok()?;
        Some(Duration::from_millis(interval_ms))
    };
    loop {
        let begun = Instant::now();
        while let Some(left) = interval().and_then(|interval| interval.checked_sub(begun.elapsed())) {
            tokio::time::sleep(left.min(SETTING_CHECK_INTERVAL)).await;
        }

        let (Some(_), Some(node)) = (interval(), node.upgrade()) else { return };
        // Any panic has already been logged.
        let _ = tokio::task::spawn_blocking(move || node.wipe_wal()).await;
    }
}
