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

use log_store::LogStoreError;
use tokio::time::Instant;

use super::{Partition, storage::background::Check};
use crate::{ReplicationError, lock, raft::invariants::Violation};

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
        lock(&self.unreadable).values().any(|it| it.is_lost)
    }
}

/// Detects repeated fetches of the same offset. Holds the lowest offset that was fetched recently, and the time since
/// which that offset has been tracked.
#[derive(Default)]
struct RepeatedReads(Option<(i64, Instant)>);

impl RepeatedReads {
    /// Records a fetch at `offset`. Returns `true` if that offset keeps being fetched, in which case the CRCs of the
    /// fetched batches should be verified.
    fn note(&mut self, offset: i64, now: Instant) -> bool {
        match self.0 {
            Some((watched, since)) if offset == watched && now - since < REPEATED_AFTER => false,
            Some((watched, since)) if offset > watched && now - since < TRACKING_WINDOW => false,
            _ => self.0.replace((offset, now)).is_some_and(|(watched, _)| watched == offset),
        }
    }
}

impl Partition {
    /// Queues a background CRC check of a range that a consumer could not decode. If the range is corrupt, the replica
    /// gives up leadership and is replaced.
    pub fn check_read(self: &Arc<Self>, offset: i64, bytes: usize) {
        self.host.files.check(self, Check::Read { offset, bytes });
    }

    pub(super) fn check_if_repeated(self: &Arc<Self>, offset: i64, bytes: usize) {
        if bytes > 0 && lock(&self.damage.repeated_reads).note(offset, Instant::now()) {
            self.check_read(offset, bytes);
        }
    }

    /// Describes the read errors and corruption found since startup, if any.
    pub fn corruption(&self) -> Option<String> {
        let unreadable = lock(&self.damage.unreadable);
        (!unreadable.is_empty())
            .then(|| unreadable.values().map(|it| it.reason.as_str()).collect::<Vec<_>>().join("; "))
    }

    /// Verifies the batch CRCs of a segment; later reads of a corrupt batch fail. The callback receives each batch's
    /// size and returns `false` to stop early.
    pub(crate) fn check_segment(&self, segment: i64, should_continue: impl FnMut(usize) -> bool) {
        let Some(log) = self.log.load_full() else { return };
        if let Err(error) = log.scrub(segment, should_continue) {
            self.read_failed(error);
        }
    }

    /// Converts the error of a read that found a corrupt or unreadable file. Logs it once for each file.
    pub(crate) fn read_failed(&self, error: LogStoreError) -> ReplicationError {
        if let LogStoreError::Corrupt { path, .. } | LogStoreError::Io { path, .. } = &error {
            let reason = error.to_string();
            let is_lost = match &error {
                LogStoreError::Io { source, .. } => {
                    source.kind() == std::io::ErrorKind::NotFound || source.raw_os_error() == Some(EIO)
                }
                _ => true,
            };
            let unreadable = Unreadable { reason: reason.clone(), is_lost };
            let before = lock(&self.damage.unreadable).insert(path.clone(), unreadable);
            if before.is_none_or(|before| is_lost && !before.is_lost) {
                self.note_change();
                self.host.files.corruption.notify_one();
                tracing::error!(
                    partition = ?self,
                    reason,
                    "records cannot be read: fetches of these records will fail; other records are still served"
                );
            }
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
