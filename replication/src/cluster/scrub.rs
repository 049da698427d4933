//! Periodically reads all closed segments under the pacer, to find corruption in data that no consumer reads.
//!
//! A pass over large disks can take hours, so its progress is kept in a file, and a restart continues from there.

mod progress;

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::{ReplicaId, log::AfterScrub};
use tokio::time::{Instant, sleep};

use self::progress::{Position, Progress, ProgressFile};
use super::repair::REPAIR_CHECK_INTERVAL;
use crate::{Partition, context::NodeContext, storage::pacer::PacedThread, tasks};

/// Maximum delay between startup and the first scrub of a data directory.
const FIRST_SCRUB_DELAY: Duration = Duration::from_secs(3600);
/// Maximum delay between startup and a scrub that is due. The disk is busy with catching up at first.
const STARTUP_DELAY: Duration = Duration::from_secs(60);
/// The minimum time between two saves of the progress.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Periodically scrubs closed segments until the node is dropped.
pub(crate) async fn scrub_segments(context: Weak<NodeContext>) {
    run_passes(&context).await;
}

/// Like all functions here, returns `None` once the node is dropped.
async fn run_passes(context: &Weak<NodeContext>) -> Option<()> {
    let started = Instant::now();
    wait_after_start(context, started, STARTUP_DELAY).await?;

    let mut file = ProgressFile::new();
    let mut last = Progress::load(&*context.upgrade()?).await;
    loop {
        let pass = match last {
            Some(unfinished @ Progress { next: Some(Position { replica, offset }), .. }) => {
                tracing::info!(replica = replica.0, offset, "continuing the check of closed segments");
                unfinished
            }
            Some(finished) => {
                wait_for_next_pass(context, finished, &mut file).await?;
                Progress::begin(&*context.upgrade()?)
            }
            None => {
                wait_after_start(context, started, FIRST_SCRUB_DELAY).await?;
                Progress::begin(&*context.upgrade()?)
            }
        };
        finish_pass(context, pass, &mut file).await?;
        last = Some(Progress { next: None, ..pass });
    }
}

/// `log.check.interval.ms`. It is a dynamic setting, so those who wait for it sleep in short steps.
fn interval(context: &NodeContext) -> Duration {
    context.metadata().check_interval(context.node_id())
}

/// Waits for the interval, or for `limit` if that is less.
async fn wait_after_start(context: &Weak<NodeContext>, started: Instant, limit: Duration) -> Option<()> {
    loop {
        let left = interval(&*context.upgrade()?).min(limit).saturating_sub(started.elapsed());
        if left.is_zero() {
            return Some(());
        }
        sleep(left.min(REPAIR_CHECK_INTERVAL)).await;
    }
}

async fn wait_for_next_pass(
    context: &Weak<NodeContext>,
    finished: Progress,
    file: &mut ProgressFile,
) -> Option<()> {
    loop {
        // Reads still find corruption, and repairs remove it.
        file.save(context, finished).await?;

        let age = finished.age(&*context.upgrade()?);
        let left = interval(&*context.upgrade()?).saturating_sub(age);
        if left.is_zero() {
            return Some(());
        }
        sleep(left.min(REPAIR_CHECK_INTERVAL)).await;
    }
}

/// Checks the segments from the position of `pass` on.
async fn finish_pass(context: &Weak<NodeContext>, pass: Progress, file: &mut ProgressFile) -> Option<()> {
    let from = pass.next.unwrap_or(Position::START);
    let mut partitions: BTreeMap<ReplicaId, Weak<Partition>> = BTreeMap::new();
    for partition in context.upgrade()?.replicas.partitions() {
        partitions.insert(partition.replica(), Arc::downgrade(&partition));
    }

    let mut saved = Instant::now();
    for (&replica, partition) in partitions.range(from.replica..) {
        let segments = partition.upgrade().map(|partition| partition.closed_segments()).unwrap_or_default();
        for base_offset in segments {
            let position = Position { replica, offset: base_offset };
            if position < from {
                continue;
            }
            if saved.elapsed() >= SAVE_INTERVAL {
                file.save(context, Progress { next: Some(position), ..pass }).await?;
                saved = Instant::now();
            }

            let Some(partition) = partition.upgrade() else { break };
            let mut thread = PacedThread::new(&context.upgrade()?.flusher.files().pacer);
            let check = move || {
                partition.check_segment(base_offset, AfterScrub::Evict, |_| {
                    thread.give_way();
                    partition.is_online()
                });
            };
            tasks::spawn_blocking(check).await.ok()?;
        }
    }
    Some(())
}
