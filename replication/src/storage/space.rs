//! Free space on the data disk: refuses appends before the disk is full, and accepts them again when there is space.
//!
//! The reserve is the size of the write-ahead log's ring, which the node may still need, plus an eighth. If less is free,
//! produces are refused. Reads, offset commits, checkpoints and records that a commit waits for may use the reserve. Produces are
//! accepted again when an eighth more than the reserve is free, so that the state does not flip back and forth.

use std::{
    fmt, io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
};

use log_store::disk::Disk;

use crate::ReplicationError;

/// How often the free space is checked while little is written, milliseconds.
const INTERVAL_MS: i64 = 1_000;
/// There is ample space if so many times the reserve is free.
const AMPLE: u64 = 8;
/// Number of bytes written between two checks while much is written.
const INTERVAL_BYTES: u64 = 16 << 20;

/// The free space of the data disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Bytes that can still be written.
    pub free_bytes: u64,
    /// If fewer bytes are free, appends are refused.
    pub reserve_bytes: u64,
    /// Whether appends are refused now.
    pub full: bool,
}

/// Keeps track of the free space.
pub(crate) struct Space {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    reserve: u64,
    now: Arc<dyn Fn() -> i64 + Send + Sync>,
    full: AtomicBool,
    asked_ms: AtomicI64,
    written: AtomicU64,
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
    /// `ring_bytes`: size of all files of the write-ahead log together.
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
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
            asked_ms: AtomicI64::new(i64::MIN),
            written: AtomicU64::new(0),
        };
        space.ask();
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
        self.ask_again();
        match self.full.load(Ordering::Relaxed) {
            true => Err(ReplicationError::DiskFull { wanted: self.wanted(true) }),
            false => Ok(()),
        }
    }

    /// Checks that a follower may use the reserve for so many bytes that its leader has accepted. The last eighth stays free.
    pub(crate) fn admit_from_reserve(&self, bytes: u64) -> Result<(), ReplicationError> {
        let wanted = self.reserve / 8 + bytes;
        match self.disk.free_bytes(&self.dir).is_ok_and(|free| free >= wanted) {
            true => Ok(()),
            false => Err(ReplicationError::DiskFull { wanted }),
        }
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
            self.ask();
        } else {
            self.ask_again();
        }
    }

    /// Refuses appends from now on, because a write failed on a full disk although the reserve seemed free: a quota, or
    /// another process.
    pub(crate) fn met_full_disk(&self) {
        self.asked_ms.store((self.now)(), Ordering::Relaxed);
        self.set(true, 0);
    }

    /// Whether so much more than the reserve is free that the write-ahead log may grow beyond its smallest size.
    pub(crate) fn is_ample(&self) -> bool {
        self.disk.free_bytes(&self.dir).is_ok_and(|free| free / AMPLE >= self.reserve)
    }

    /// Checks the free space now.
    ///
    /// # Errors
    /// Those of the system.
    pub(crate) fn state(&self) -> io::Result<DiskSpace> {
        self.ask();
        Ok(DiskSpace {
            free_bytes: self.disk.free_bytes(&self.dir)?,
            reserve_bytes: self.reserve,
            full: self.full.load(Ordering::Relaxed),
        })
    }

    /// Makes the free space be checked now.
    #[cfg(test)]
    pub(crate) fn forget(&self) {
        self.ask();
    }

    fn ask_again(&self) {
        let now = (self.now)();
        let asked = self.asked_ms.load(Ordering::Relaxed);
        if now.saturating_sub(asked) >= INTERVAL_MS || now < asked {
            self.ask();
        }
    }

    fn ask(&self) {
        self.asked_ms.store((self.now)(), Ordering::Relaxed);
        // if the disk does not answer, writes will report the error
        let Ok(free) = self.disk.free_bytes(&self.dir) else { return };
        self.set(free < self.wanted(self.full.load(Ordering::Relaxed)), free);
    }

    /// Bytes that must be free for appends to be accepted.
    fn wanted(&self, full: bool) -> u64 {
        if full { self.reserve + self.reserve / 8 } else { self.reserve }
    }

    fn set(&self, full: bool, free: u64) {
        if self.full.swap(full, Ordering::Relaxed) == full {
            return;
        }
        let dir = self.dir.display();
        if full {
            let wanted = self.wanted(true);
            tracing::error!(
                free, wanted, to_free = wanted.saturating_sub(free), %dir,
                "disk nearly full: produce is refused (error 56), fetch goes on; free `to_free` bytes more on this disk (lower \
                 retention, delete topics), and writing begins again by itself"
            );
        } else {
            tracing::info!(free, %dir, "enough space on the disk: produce is taken again");
        }
    }
}
