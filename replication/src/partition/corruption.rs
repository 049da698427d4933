//! Records what is wrong with a replica's data.
//!
//! It also detects corruption that consumers run into. The broker serves fetches without checking CRCs, and Kafka's protocol
//! gives consumers no way to report a bad CRC. However, a consumer that is stuck on a corrupt batch fetches that batch
//! again. The broker therefore checks the CRCs when a read is repeated.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use log_store::{LogStoreError, log::AfterScrub};
use tokio::time::Instant;

use super::Partition;
use crate::{ReplicationError, lock, raft::invariants::Violation, storage::background::Check};

/// If an offset is read again after at least this long, the CRCs of the second read are checked. Quicker repeats are
/// normal when several consumers tail the log.
const REPEATED_AFTER: Duration = Duration::from_secs(1);
/// How long an offset stays tracked before a read at a higher offset replaces it.
const TRACKING_WINDOW: Duration = Duration::from_secs(3);

/// The errno for a disk I/O error.
const EIO: i32 = 5;

/// A file that could not be read.
#[derive(Debug)]
struct Unreadable {
    reason: String,
    /// Whether the data is lost, as opposed to a transient error.
    is_lost: bool,
}

/// What is known to be wrong with a replica's data.
#[derive(Default)]
pub(super) struct Damage {
    /// Files that failed to read, with their errors.
    unreadable: Mutex<BTreeMap<PathBuf, Unreadable>>,
    repeated_reads: Mutex<RepeatedReads>,
    /// Set if this replica's log conflicts with the leader's log. This replica may then hold acknowledged records that
    /// no other replica has.
    has_diverged: AtomicBool,
}

impl Damage {
    pub(super) fn has_lost_data(&self) -> bool {
        lock(&self.unreadable).values().any(|file| file.is_lost)
    }
}

/// Detects repeated fetches of the same offset.
#[derive(Default)]
struct RepeatedReads {
    /// The lowest offset that was fetched recently. A stuck consumer soon has the lowest one.
    tracked: Option<Tracked>,
}

#[derive(Clone, Copy)]
struct Tracked {
    offset: i64,
    since: Instant,
}

impl RepeatedReads {
    /// Records a fetch at `offset`. Returns `true` if that offset keeps being fetched, in which case the CRCs of the
    /// fetched batches should be verified.
    fn note(&mut self, offset: i64, now: Instant) -> bool {
        let mut is_repeated = false;
        if let Some(tracked) = self.tracked {
            let age = now - tracked.since;
            is_repeated = offset == tracked.offset;
            if is_repeated && age < REPEATED_AFTER {
                return false;
            }
            if offset > tracked.offset && age < TRACKING_WINDOW {
                return false;
            }
        }

        self.tracked = Some(Tracked { offset, since: now });
        is_repeated
    }
}

impl Partition {
    /// Queues a background CRC check of a range that a consumer could not decode. If the range is corrupt, the replica
    /// gives up leadership and is replaced.
    pub fn check_read(self: &Arc<Self>, offset: i64, bytes: usize) {
        self.host.files.check(self, Check::Read { offset, bytes });
    }

    pub(super) fn check_if_repeated(self: &Arc<Self>, offset: i64, bytes: usize) {
        if bytes == 0 {
            return;
        }

        let is_repeated = lock(&self.damage.repeated_reads).note(offset, Instant::now());
        if is_repeated {
            self.check_read(offset, bytes);
        }
    }

    /// Describes the read errors and corruption found since startup, if any.
    pub fn corruption(&self) -> Option<String> {
        let unreadable = lock(&self.damage.unreadable);
        if unreadable.is_empty() {
            return None;
        }

        let reasons: Vec<&str> = unreadable.values().map(|file| file.reason.as_str()).collect();
        Some(reasons.join("; "))
    }

    /// The base offset of the first segment in which a read has found lost data.
    pub(crate) fn first_lost_segment(&self) -> Option<i64> {
        let unreadable = lock(&self.damage.unreadable);
        let lost = unreadable.iter().filter(|(_, file)| file.is_lost);
        lost.filter_map(|(path, _)| path.file_stem()?.to_str()?.parse().ok()).min()
    }

    /// Verifies the batch CRCs of a segment; later reads of a corrupt batch fail. The callback receives each batch's
    /// size and returns `false` to stop early.
    pub(crate) fn check_segment(
        &self,
        segment: i64,
        after: AfterScrub,
        should_continue: impl FnMut(usize) -> bool,
    ) {
        let Some(log) = self.log.load_full() else { return };
        if let Err(error) = log.scrub(segment, after, should_continue) {
            self.read_failed(error);
        }
    }

    /// Converts the error of a read, and records the file if it is corrupt or unreadable. Logs a file's first error, and
    /// logs again if its data then turns out to be lost.
    pub(crate) fn read_failed(&self, error: LogStoreError) -> ReplicationError {
        let (path, is_lost) = match &error {
            LogStoreError::Corrupt { path, .. } => (path, true),
            LogStoreError::Io { path, source, .. } => {
                (path, source.kind() == std::io::ErrorKind::NotFound || source.raw_os_error() == Some(EIO))
            }
            _ => return error.into(),
        };

        let reason = error.to_string();
        let unreadable = Unreadable { reason: reason.clone(), is_lost };
        let before = lock(&self.damage.unreadable).insert(path.clone(), unreadable);

        let is_news = before.is_none_or(|before| is_lost && !before.is_lost);
        if is_news {
            self.note_change();
            self.host.files.corruption.notify_one();
            tracing::error!(
                partition = ?self,
                reason,
                "records cannot be read: fetches of these records will fail; other records are still served"
            );
        }
        error.into()
    }

    /// Takes the replica offline because its log contradicts the leader's log or violates an invariant. The replica's
    /// files are never deleted automatically.
    pub(crate) fn diverge(&self, violation: &Violation) {
        self.damage.has_diverged.store(true, Ordering::Release);
        self.fail(&violation.to_string());
    }

    pub(crate) fn has_diverged(&self) -> bool {
        self.damage.has_diverged.load(Ordering::Acquire)
    }

    /// Queues a background CRC check of a segment. Reads of a corrupt batch then fail, and `Partition::corruption` reports
    /// it.
    pub(crate) fn schedule_segment_check(self: &Arc<Self>, segment: i64) {
        self.host.files.check(self, Check::Segment(segment));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_reads_of_a_stuck_consumer_are_checked() {
        let (mut reads, begun, mut checked) = (RepeatedReads::default(), Instant::now(), Vec::new());
        for tenths in 0..60 {
            // two consumers follow the log, and a third is stuck at offset 5
            let now = begun + Duration::from_millis(100) * tenths;
            let offsets = [tenths, tenths, tenths.min(5)].map(i64::from);
            checked.extend(offsets.into_iter().filter(|offset| reads.note(*offset, now)));
        }
        assert_eq!(checked, [5, 5]);
    }
}
