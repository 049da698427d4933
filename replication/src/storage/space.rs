//! Tracks free space on the data disk, and rejects appends while it is nearly full.
//!
//! The node reserves free space equal to 9/8 of the WAL's full size. When free space falls below this reserve, produce
//! requests are rejected. The reserve remains available for reads, offset commits and checkpoints, and for replicating
//! records that a commit depends on. To avoid flapping, produce requests are accepted again only when free space
//! exceeds the reserve by an eighth.

use std::{
    fmt, io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
};

use log_store::{disk::Disk, sys};

use super::freeing::Freeing;
use crate::{ReplicationError, partition::reclaim::ReclaimQueue};

/// How often free space is checked under light load.
const INTERVAL_MS: i64 = 1_000;
/// The WAL may grow beyond its minimum size if the free disk space is at least this many times the reserved disk space.
const WAL_GROWTH_RESERVES: u64 = 8;
/// Removed files are freed at once unless the free disk space is at least this many times the reserved disk space.
const PACED_RESERVES: u64 = 2;
/// Segment writes may be delayed if the free disk space is at least this many times the reserved disk space.
const DELAYED_WRITE_RESERVES: u64 = 2;
/// Under heavy load, free space is checked each time this many bytes have been written.
const INTERVAL_BYTES: u64 = 16 << 20;

/// The bytes that a node with a disk target must free.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskExcess {
    pub above_target: u64,
    /// The part of `above_target` that keeps the node from rejecting appends soon.
    pub for_writes: u64,
}

impl DiskExcess {
    /// What remains once `bytes` that are in use only for a moment are free again.
    pub(crate) fn without(self, bytes: u64) -> Self {
        Self {
            above_target: self.above_target.saturating_sub(bytes),
            for_writes: self.for_writes.saturating_sub(bytes),
        }
    }
}

/// The free space of the data disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that can still be written, including those of removed files that wait to be freed.
    pub free_bytes: u64,
    /// Bytes in use, by any program. With `free_bytes`, this is the size by which `df` computes percentages.
    pub used_bytes: u64,
    /// If fewer bytes are free, appends are rejected.
    pub reserve_bytes: u64,
    /// Whether appends are currently rejected.
    pub full: bool,
}

impl DiskSpace {
    /// The free bytes at which a full disk accepts appends again.
    pub fn required_bytes(&self) -> u64 {
        with_hysteresis(self.reserve_bytes)
    }
}

fn with_hysteresis(reserve: u64) -> u64 {
    reserve.saturating_add(reserve / 8)
}

/// Keeps track of the free space.
pub(crate) struct Space {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    reserve: u64,
    now: Arc<dyn Fn() -> i64 + Send + Sync>,
    full: AtomicBool,
    ample: AtomicBool,
    checked_ms: AtomicI64,
    /// The total bytes that the flusher has reported.
    written: AtomicU64,
    is_above_target: AtomicBool,
    /// Like `is_above_target`, but counts the files in `freeing` as used.
    needs_freeing: AtomicBool,
    pub(crate) freeing: Arc<Freeing>,
    pub(crate) reclaim_queue: ReclaimQueue,
}

impl fmt::Debug for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Space")
            .field("reserve", &self.reserve)
            .field("full", &self.full)
            .finish_non_exhaustive()
    }
}

impl Space {
    /// `ring_bytes` is the total size of all WAL files.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        freeing: Arc<Freeing>,
        dir: PathBuf,
        ring_bytes: u64,
        now: Arc<dyn Fn() -> i64 + Send + Sync>,
    ) -> Self {
        let space = Self {
            disk,
            dir,
            reserve: ring_bytes + ring_bytes / 8,
            now,
            full: AtomicBool::new(false),
            ample: AtomicBool::new(false),
            checked_ms: AtomicI64::new(i64::MIN),
            written: AtomicU64::new(0),
            is_above_target: AtomicBool::new(false),
            needs_freeing: AtomicBool::new(false),
            freeing,
            reclaim_queue: ReclaimQueue::default(),
        };
        space.refresh();
        space
    }

    /// Checks that there is enough space for an append.
    ///
    /// # Errors
    /// [`ReplicationError::DiskFull`].
    pub(crate) fn admit(&self) -> Result<(), ReplicationError> {
        if !self.full.load(Ordering::Relaxed) {
            return Ok(());
        }

        self.refresh_if_due();
        if self.full.load(Ordering::Relaxed) {
            return Err(ReplicationError::DiskFull { wanted: self.required_free_bytes(true) });
        }
        Ok(())
    }

    /// Checks that a follower may use reserved disk space for `bytes` of replicated data. An eighth of the reserve
    /// always stays free.
    pub(crate) fn admit_from_reserve(&self, bytes: u64) -> Result<(), ReplicationError> {
        let wanted = self.reserve / 8 + bytes;
        let has_space = self.disk.free_bytes(&self.dir).is_ok_and(|free| free >= wanted);
        if has_space { Ok(()) } else { Err(ReplicationError::DiskFull { wanted }) }
    }

    /// Waits for the next check that finds enough space.
    pub(crate) async fn freed(&self) {
        loop {
            tokio::time::sleep(std::time::Duration::from_millis(INTERVAL_MS.unsigned_abs())).await;
            if self.admit().is_ok() {
                return;
            }
        }
    }

    /// Notes that the flusher wrote `bytes`.
    pub(crate) fn wrote(&self, bytes: u64) {
        let before = self.written.fetch_add(bytes, Ordering::Relaxed);
        if before / INTERVAL_BYTES != (before + bytes) / INTERVAL_BYTES {
            self.refresh();
        } else {
            self.refresh_if_due();
        }
    }

    /// Marks the disk full after a write ran out of space despite the reserve, for example because of a quota or
    /// another process.
    pub(crate) fn mark_full(&self) {
        self.checked_ms.store((self.now)(), Ordering::Relaxed);
        self.update(true, 0);
    }

    /// Whether there is enough free space for the WAL to grow beyond its minimum size.
    pub(crate) fn has_space_for_wal_growth(&self) -> bool {
        self.disk.free_bytes(&self.dir).is_ok_and(|free| free / WAL_GROWTH_RESERVES >= self.reserve)
    }

    /// Whether a write that is made a little later can be expected to find space.
    pub(crate) fn is_ample(&self) -> bool {
        self.ample.load(Ordering::Relaxed)
    }

    /// Checks the free space now.
    ///
    /// # Errors
    /// I/O errors.
    pub(crate) fn state(&self) -> io::Result<DiskSpace> {
        self.refresh();

        // Read this first, so that bytes that are freed meanwhile never count as used.
        let waiting_bytes = self.freeing.bytes();
        Ok(DiskSpace {
            free_bytes: self.disk.free_bytes(&self.dir)?.saturating_add(waiting_bytes),
            used_bytes: self.disk.used_bytes(&self.dir)?.saturating_sub(waiting_bytes),
            reserve_bytes: self.reserve,
            full: self.full.load(Ordering::Relaxed),
        })
    }

    /// Measures how many bytes must be freed to reach a disk target. The target is at least a quarter of the reserve
    /// away from rejecting appends.
    pub(crate) fn excess(&self, target_percent: Option<u64>) -> DiskExcess {
        // The copy of a segment takes space only for a moment. It may begin or end during the measurement.
        let copying_before = self.reclaim_queue.copying();
        let disk = if target_percent.is_some() { self.state().ok() } else { None };
        let (Some(percent), Some(DiskSpace { free_bytes, used_bytes, .. })) = (target_percent, disk) else {
            self.is_above_target.store(false, Ordering::Relaxed);
            self.needs_freeing.store(false, Ordering::Relaxed);
            return DiskExcess::default();
        };

        let free_for_writes = self.reserve / 4 * 5;
        let free_at_target = free_bytes.saturating_add(used_bytes) / 100 * (100 - percent);
        let excess = DiskExcess {
            above_target: free_at_target.max(free_for_writes).saturating_sub(free_bytes),
            for_writes: free_for_writes.saturating_sub(free_bytes),
        };
        self.is_above_target.store(excess.above_target > 0, Ordering::Relaxed);

        let free_now = free_bytes.saturating_sub(self.freeing.bytes());
        self.needs_freeing.store(free_now < free_at_target, Ordering::Relaxed);
        self.set_pace(self.full.load(Ordering::Relaxed));

        excess.without(copying_before.max(self.reclaim_queue.copying()))
    }

    /// The space for the copy of a segment, once a running one has ended. It includes most of the reserve only if
    /// space is short, because appends are rejected while the reserve is in use.
    pub(crate) fn room_for_copy(&self) -> u64 {
        let kept_bytes = if self.is_short() { self.reserve / 8 } else { self.reserve };
        let free_bytes = self.disk.free_bytes(&self.dir).unwrap_or(0);
        free_bytes.saturating_add(self.reclaim_queue.copying()).saturating_sub(kept_bytes)
    }

    /// Whether the disk was full or above its target at the last check.
    pub(crate) fn is_short(&self) -> bool {
        self.full.load(Ordering::Relaxed) || self.is_above_target.load(Ordering::Relaxed)
    }

    /// Forces a free space check.
    #[cfg(test)]
    pub(crate) fn forget(&self) {
        self.refresh();
    }

    fn refresh_if_due(&self) {
        let now = (self.now)();
        let checked = self.checked_ms.load(Ordering::Relaxed);
        let clock_went_back = now < checked;
        if now.saturating_sub(checked) >= INTERVAL_MS || clock_went_back {
            self.refresh();
        }
    }

    fn refresh(&self) {
        self.checked_ms.store((self.now)(), Ordering::Relaxed);
        // Ignore errors: a failing disk is reported by the next write.
        let Ok(free) = self.disk.free_bytes(&self.dir) else { return };

        let was_full = self.full.load(Ordering::Relaxed);
        let is_full = free < self.required_free_bytes(was_full);
        self.update(is_full, free);
    }

    /// Bytes that must be free for appends to be accepted.
    fn required_free_bytes(&self, full: bool) -> u64 {
        if full { with_hysteresis(self.reserve) } else { self.reserve }
    }

    /// Tells `freeing` whether removed files may wait.
    fn set_pace(&self, full: bool) {
        if full || self.needs_freeing.load(Ordering::Relaxed) {
            self.freeing.hurry();
        } else {
            self.freeing.pace_above(self.reserve.saturating_mul(PACED_RESERVES));
        }
    }

    /// Records the result of a check, and logs if appends are rejected or accepted from now on.
    fn update(&self, full: bool, free: u64) {
        self.set_pace(full);
        self.ample.store(
            free / DELAYED_WRITE_RESERVES >= self.reserve && !sys::limits_file_size(),
            Ordering::Relaxed,
        );

        let was_full = self.full.swap(full, Ordering::Relaxed);
        if was_full == full {
            return;
        }

        let dir = self.dir.display();
        if full {
            let wanted = self.required_free_bytes(true);
            tracing::error!(
                free, wanted, to_free = wanted.saturating_sub(free), %dir,
                "disk nearly full: produce is rejected with KAFKA_STORAGE_ERROR, fetch still works; writes resume \
                 automatically once `to_free` more bytes are free (lower retention or delete topics)"
            );
        } else {
            tracing::info!(free, %dir, "enough space on the disk: accepting produce again");
        }
    }
}
