//! The loop that feeds a queue with records from the log. It also keeps the queue's timers and wakes its other loops.

use std::{convert::Infallible, ops::Range, sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
};
use consumer_groups::share::queue::{Queue, jobs::Outcome};
use tokio::time::{Instant, sleep, timeout};

use super::{HostedQueue, STORE_DELAY, SentChange, State, stopped_error, will_scan};
use crate::queues::{
    Queues,
    drops::{self, DropReason},
    reading::{Scan, Scanned},
    settings::Settings,
};

/// How often a queue asks the group coordinator whether this node still owns the queue (holds its lease). Applies while
/// the queue has no changes to persist.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A queue is unloaded after this long without a consumer request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to postpone a range of records that could not be re-read. Other records are delivered in the meantime.
const READ_RETRY_MS: i64 = 10_000;

/// What the loop does next.
struct Step {
    scan: Option<Scan>,
    /// How long the loop may sleep if there is nothing to scan.
    max_sleep: Duration,
    is_paused: bool,
}

impl HostedQueue {
    /// Reads record metadata from the log into the queue. Wakes waiting consumers, and this queue's other background
    /// tasks, when they have work.
    pub(super) async fn feed(self: &Arc<Self>, broker: &Arc<Broker>) -> Result<Infallible, ServiceError> {
        self.partition.wait(&self.feeding);
        let mut log_start = 0;
        // Set at first, so that the consumers that waited for the queue to load are woken.
        let mut has_read = true;

        loop {
            let offsets = self.offsets()?;
            let has_just_read = std::mem::take(&mut has_read);
            let State { used, last_sent, .. } = *lock(&self.state);
            let version = broker.node().metadata().next_offset;

            let step = self.with(broker, |queue, settings, now_ms| {
                let is_paused = self.is_paused(settings, now_ms);
                let log_end = offsets.visible_to(settings.isolation);

                if offsets.log_start > log_start {
                    let removed = queue.discard(log_start..offsets.log_start);
                    drops::report(broker, self, DropReason::Retention, removed);
                    log_start = offsets.log_start;
                }
                self.drop_overflow(broker, queue, settings, offsets.log_start..log_end, now_ms);
                for (cause, records) in queue.take_dropped() {
                    drops::report(broker, self, cause.into(), records);
                }

                if has_just_read || (queue.has_ready() && !is_paused) {
                    self.readers.notify_waiters();
                }
                if queue.dead().next().is_some() {
                    self.dead_lettering.notify_one();
                }
                let store_in = self.schedule_store(queue, last_sent);

                let max_sleep = store_in.min(next_timer(queue, settings, now_ms));
                let scan = self.next_scan(broker, queue, settings, log_end, now_ms);
                let is_in_use = used.elapsed() < IDLE_TIMEOUT || queue.is_busy() || queue.is_changed();
                is_in_use.then_some(Step { scan, max_sleep, is_paused })
            });
            let Step { scan, max_sleep, is_paused } = step?.flatten().ok_or_else(stopped_error)?;

            match scan {
                None => tokio::select! {
                    _ = timeout(max_sleep, self.feeding.wake.notified()) => {}
                    () = broker.state::<Queues>().metadata_watch.changed(broker, version), if is_paused => {}
                },
                // A read may complete without yielding, and other tasks share this thread.
                Some(_) if has_just_read => tokio::task::yield_now().await,
                Some(scan) => {
                    lock(&self.state).scans_released =
                        scan.range.start.max(offsets.log_start) < offsets.local_start;
                    self.read(broker, scan).await?;
                    has_read = true;
                }
            }
        }
    }

    /// Drops the oldest records of a queue that is longer than `Settings::max_ready`.
    fn drop_overflow(
        &self,
        broker: &Broker,
        queue: &mut Queue,
        settings: &Settings,
        log: Range<i64>,
        now_ms: i64,
    ) {
        let Some(max) = settings.max_ready else { return };

        // Records that are about to be read may turn out to be delayed, and then do not count.
        if !will_scan(broker, (&*queue, settings), log.end, now_ms) {
            let length = queue.ready_length(log, |offset| self.partition.size_from(offset), now_ms);
            queue.drop_head(length, max);
        }
    }

    /// Wakes the `storing` loop if a write is due. Returns the time until the next one is.
    fn schedule_store(&self, queue: &Queue, last_sent: SentChange) -> Duration {
        let interval = if queue.is_changed() { STORE_DELAY } else { LEASE_CHECK_INTERVAL };
        if let Some(remaining) = interval.checked_sub(last_sent.at.elapsed()) {
            return remaining;
        }

        self.storing.notify_one();
        interval
    }

    /// The scan that the queue wants, as far as memory allows it. Updates the queue's memory charge.
    fn next_scan(
        &self,
        broker: &Broker,
        queue: &Queue,
        settings: &Settings,
        log_end: i64,
        now_ms: i64,
    ) -> Option<Scan> {
        let wanted = queue.wanted(log_end, now_ms);
        let memory = &broker.state::<Queues>().memory;
        let range = memory.allow(broker, &mut lock(&self.charged_bytes), (queue, settings), wanted)?;

        Some(Scan {
            unfinished: queue.unfinished(&range),
            range,
            group: self.group.clone(),
            settings: settings.clone(),
            // `read` sets this.
            hash_below: 0,
        })
    }

    /// Runs a scan, and gives its records to the queue.
    async fn read(self: &Arc<Self>, broker: &Arc<Broker>, mut scan: Scan) -> Result<(), ServiceError> {
        scan.hash_below = self.driver.as_ref().map_or(0, |driver| driver.begin_scan());
        let scan_settings = scan.settings.clone();
        // A rescan reads records again that the queue has evicted from memory.
        let is_rescan = scan.unfinished.is_some();
        let start = scan.range.start;

        let read = scan.complete(&self.partition).await;
        lock(&self.state).active = Instant::now();
        lock(&self.state).unreadable =
            read.as_ref().err().filter(|error| !is_rescan && !error.is_downloading).cloned();

        match read {
            Ok(Scanned { range, mut records, key_hashes, cancelled, .. }) => {
                if let Some(driver) = &self.driver {
                    // After an error, the records are checked when a consumer acquires them.
                    let _ = driver.check_scanned(broker, self, &mut records, &key_hashes).await;
                }

                self.with(broker, |queue, settings, now_ms| {
                    // A purge may have moved the queue's end past the range.
                    if settings.scans_like(&scan_settings) && queue.is_new(range.start) != is_rescan {
                        queue.seen(range, &records, now_ms);
                    }
                    if let Some(max) = settings.max_ready {
                        queue.drop_head(queue.known_length(), max);
                    }

                    // An earlier leader may not have stored that a delayed job is finished.
                    for job in cancelled {
                        queue.resolve(job, Outcome::Finished, now_ms);
                    }
                })?;
            }
            // The object store's own deadlines end a download that hangs.
            Err(error) if error.is_downloading => {}
            Err(error) if is_rescan => self.postpone_rescan(broker, start, &error)?,
            Err(_) => sleep(STORE_DELAY).await,
        }

        if let Some(driver) = &self.driver {
            driver.end_scan(broker, self);
        }
        Ok(())
    }

    /// Logs that the records from `offset` on could not be read again, and postpones them.
    fn postpone_rescan(
        &self,
        broker: &Broker,
        offset: i64,
        error: &ServiceError,
    ) -> Result<(), ServiceError> {
        let reason = &error.reason;
        let topic = &**self.partition.topic();
        let partition = self.partition.index();
        tracing::warn!(
            group = self.group,
            topic,
            partition,
            offset,
            "failed to read queue records: {reason}"
        );

        self.with(broker, |queue, _, now_ms| queue.postpone(offset, now_ms + READ_RETRY_MS))?;
        let mut state = lock(&self.state);
        if state.scans_released {
            state.postponed_until_ms = broker.clock.now_ms() + READ_RETRY_MS;
        }
        Ok(())
    }
}

/// The time until a lock, a delay or a pause ends, or the queue has to look at its backlog again.
fn next_timer(queue: &Queue, settings: &Settings, now_ms: i64) -> Duration {
    let due_ms = queue.next_deadline().min(settings.pauses.next_expiry(now_ms).unwrap_or(i64::MAX));
    let due_in = Duration::from_millis((due_ms - now_ms).max(1).unsigned_abs());

    // A queue that orders its whole backlog by priority checks regularly: records that it has evicted from memory may
    // expire, and delayed ones may have a higher priority.
    if settings.policy.reads_backlog && queue.has_ready() { due_in.min(STORE_DELAY) } else { due_in }
}
