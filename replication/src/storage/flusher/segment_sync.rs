//! Chooses which batches to "place", and fsyncs their segments. A placed batch is written only to its segment, and the
//! WAL gets just a pointer to it.
//!
//! Writing a batch to both the WAL and its segment costs an extra copy and checksum. In return, one fsync makes the
//! whole group commit durable. Small amounts of data are therefore copied into the WAL, while for large amounts the WAL
//! stores only pointers. The threshold depends on the disk. On a fast disk, writing the data twice is cheaper than the
//! file system journal commits that extra fsyncs cause.

use std::{
    collections::HashMap,
    sync::{
        Arc, Condvar, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
        mpsc::{self, Sender},
    },
    time::{Duration, Instant},
};

use log_store::{LogStoreError, ReplicaId, Segment, Threshold, WalRecord, coverage};

use super::{
    faults::{Fatal, FatalOnPanic},
    round::DeferredRecord,
};
use crate::{lock, wait};

/// For a batch of at least this size, the WAL may store only a pointer into the segment. The batch's WAL record is
/// therefore not encoded until its group commit is written. Smaller batches are encoded earlier, during the previous
/// group commit's fsync.
pub(super) const LARGE_BATCH: Threshold<usize> = Threshold::new("large write", 100..=64 << 10);

/// If a group commit adds at least this many bytes to a segment, the segment can be fsynced directly. The WAL then gets
/// pointers instead of the batches. Each such fsync costs a journal commit or a disk cache flush. A microbenchmark
/// compared syncing six files directly with writing to one shared file first. At 64 KiB per file, direct syncs were
/// slower: 94 and 104 MB/s against 142. At 128 KiB, they were at least as fast: 144 and 161 MB/s against 144.
const MIN_PLACED: Threshold<usize> = Threshold::new("large write", 200..=96 << 10);

/// Replaces `MIN_PLACED` on a fast disk. There the node is CPU-bound, and segment fsyncs can cost more CPU than
/// copying. This was measured with 64 busy segments, each receiving about 128 KiB per group commit. Copying the batches
/// into the WAL cost 0.93 to 0.97 CPU seconds per gigabyte. Fsyncing the segments and writing pointers to the WAL cost
/// 1.10 to 1.32. Throughput was the same.
const MIN_PLACED_FAST: Threshold<usize> = Threshold::new("large write", 200..=256 << 10);

/// The durable write rate, in bytes per second, at which a disk counts as fast.
const FAST_DISK_RATE: u64 = 500 << 20;

/// Minimum size of a group commit for sampling disk throughput. Smaller ones are dominated by fsync latency.
const MIN_SAMPLE_BYTES: u64 = 512 << 10;

/// The number of group commits over which disk throughput is averaged.
const AVERAGED_ROUNDS: u64 = 16;

/// A large group commit can write its batches only to their segments, and put pointers to them in the WAL. This is the
/// minimum total size for that, in bytes. For smaller group commits, copying the batches into the WAL gives a
/// synchronous producer lower latency.
const MIN_ROUND: Threshold<usize> = Threshold::new("large write", 200..=512 << 10);

/// Replaces `MIN_ROUND` if the previous group commit already wrote pointers to the WAL instead of batches. Producers
/// that pipeline requests add fewer bytes to each group commit, so this threshold is lower.
const MIN_NEXT_ROUND: Threshold<usize> = Threshold::new("large write", 200..=256 << 10);

/// Number of helper threads for segment fsyncs. They saved 20% in a microbenchmark with 32 files of 128 KiB each.
const HELPERS: usize = 7;

/// A segment that is worth an fsync of its own.
pub(super) struct Candidate {
    pub(super) replica: ReplicaId,
    pub(super) segment: Arc<Segment>,
}

/// What one group commit adds to a segment.
struct SegmentGrowth<'a> {
    replica: ReplicaId,
    segment: &'a Arc<Segment>,
    bytes: usize,
}

/// The result of syncing a segment.
pub(super) struct Synced {
    /// The segment's index in the list being synced.
    pub(super) index: usize,
    /// Whether WAL records may point into the segment: `false` if the segment's files are being removed.
    pub(super) still_exists: Result<bool, LogStoreError>,
    pub(super) took: Duration,
}

/// Segments that several threads sync at the same time.
struct Syncs {
    segments: Vec<Arc<Segment>>,
    next: AtomicUsize,
    synced: Mutex<Vec<Synced>>,
    /// Notified when all segments are synced.
    done: Condvar,
}

impl Syncs {
    /// Syncs the next segment; `false` if there was none left.
    fn sync_next(&self) -> bool {
        let index = self.next.fetch_add(1, Ordering::Relaxed);
        let Some(segment) = self.segments.get(index) else { return false };

        let begun = Instant::now();
        let still_exists = segment.sync_placed();

        let mut synced = lock(&self.synced);
        synced.push(Synced { index, still_exists, took: begun.elapsed() });
        if synced.len() == self.segments.len() {
            self.done.notify_one();
        }
        true
    }
}

/// Fsyncs the segments that WAL records will point into, for one group commit at a time. Helper threads start on first
/// use.
pub(super) struct SegmentSyncer {
    fatal: Fatal,
    /// Whether the previous group commit synced any segments.
    has_placed: AtomicBool,
    /// Moving average of durable write throughput, in bytes per second; 0 if unknown.
    rate: AtomicU64,
    helpers: OnceLock<Vec<Sender<Arc<Syncs>>>>,
}

impl SegmentSyncer {
    pub(super) fn new(fatal: Fatal) -> Self {
        Self { fatal, has_placed: AtomicBool::new(false), rate: AtomicU64::new(0), helpers: OnceLock::new() }
    }

    /// Updates the disk throughput estimate after a group commit. `bytes` includes batches that were written to their
    /// segments without a copy in the WAL.
    pub(super) fn note_round(&self, bytes: u64, took: Duration) {
        if bytes < MIN_SAMPLE_BYTES || took.is_zero() {
            return;
        }

        let rate = (bytes as f64 / took.as_secs_f64()) as u64;
        let averaged = match self.rate.load(Ordering::Relaxed) {
            0 => rate,
            before => before - before / AVERAGED_ROUNDS + rate / AVERAGED_ROUNDS,
        };
        // No race: only one group commit is synced at a time.
        self.rate.store(averaged, Ordering::Relaxed);
    }

    /// Whether the last group commit with large batches synced their segments.
    pub(super) fn has_placed(&self) -> bool {
        self.has_placed.load(Ordering::Relaxed)
    }

    /// The current threshold for writing pointers to the WAL. If a group commit adds at least this many bytes to a
    /// segment, the WAL stores pointers to those batches instead of copies.
    fn min_placed_bytes(&self) -> usize {
        if self.rate.load(Ordering::Relaxed) >= FAST_DISK_RATE {
            MIN_PLACED_FAST.get()
        } else {
            MIN_PLACED.get()
        }
    }

    /// Chooses the segments to fsync, so that the WAL can store pointers to their batches instead of copies. A segment
    /// qualifies if the next group commit adds enough bytes to it.
    pub(super) fn choose(&self, records: &[DeferredRecord]) -> Vec<Candidate> {
        let mut by_segment: HashMap<*const Segment, SegmentGrowth<'_>> = HashMap::new();
        for DeferredRecord { record, segment } in records {
            // Skip segments that hold many batches from crash recovery. Those batches must be rewritten before the
            // segment is fsynced, and the rewrite would stall the group commit.
            if let WalRecord::Batch { batch, .. } = record
                && let Some(segment) = segment
                && !segment.needs_rewrite()
            {
                let empty = SegmentGrowth { replica: record.replica(), segment, bytes: 0 };
                by_segment.entry(Arc::as_ptr(segment)).or_insert(empty).bytes += batch.size();
            }
        }

        let min_segment_bytes = self.min_placed_bytes();
        by_segment.retain(|_, growth| growth.bytes >= min_segment_bytes);

        let min_total_bytes = if self.has_placed() { MIN_NEXT_ROUND.get() } else { MIN_ROUND.get() };
        let total_bytes: usize = by_segment.values().map(|growth| growth.bytes).sum();
        let is_enough = total_bytes >= min_total_bytes;
        self.has_placed.store(is_enough, Ordering::Relaxed);
        if !is_enough {
            return Vec::new();
        }

        coverage::mark("batches bypass the write-ahead log");
        by_segment
            .into_values()
            .map(|growth| Candidate { replica: growth.replica, segment: Arc::clone(growth.segment) })
            .collect()
    }

    /// Fsyncs the segments that a group commit's WAL records will point into.
    ///
    /// # Errors
    /// I/O errors, which are fatal like fsync errors (durability rule 6).
    pub(super) fn sync(&self, segments: &[Arc<Segment>]) -> Result<Vec<Synced>, LogStoreError> {
        // Start writeback of all segments, so that the disk works on the others while the first one is fsynced.
        for segment in segments {
            segment.start_write_back()?;
        }

        let syncs = Arc::new(Syncs {
            segments: segments.to_vec(),
            next: AtomicUsize::new(0),
            synced: Mutex::default(),
            done: Condvar::new(),
        });

        // Sync one segment before starting the helpers. That sync also commits the file system's journal for all the
        // other segments. Each remaining sync then only has to flush the disk's cache, and the OS merges concurrent
        // flushes.
        syncs.sync_next();
        for helper in self.helpers().iter().take(segments.len() / 2) {
            // If a helper has exited, the other threads do its share.
            _ = helper.send(Arc::clone(&syncs));
        }
        while syncs.sync_next() {}

        let mut synced = lock(&syncs.synced);
        while synced.len() < segments.len() {
            synced = wait(&syncs.done, synced);
        }
        Ok(std::mem::take(&mut *synced))
    }

    /// Starts the helper threads when first called. They exit when `self` is dropped.
    fn helpers(&self) -> &[Sender<Arc<Syncs>>] {
        self.helpers.get_or_init(|| (0..HELPERS).filter_map(|number| self.start_helper(number)).collect())
    }

    /// Returns `None` if the thread cannot be started. There are then fewer helpers.
    fn start_helper(&self, number: usize) -> Option<Sender<Arc<Syncs>>> {
        let (sender, receiver) = mpsc::channel::<Arc<Syncs>>();
        let panic_guard = FatalOnPanic(Arc::clone(&self.fatal));
        let run = move || {
            let _panic_guard = panic_guard;
            for syncs in receiver {
                while syncs.sync_next() {}
            }
        };

        std::thread::Builder::new().name(format!("segment-sync-{number}")).spawn(run).ok()?;
        Some(sender)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fast_disk_is_detected_from_large_rounds() {
        let syncer = SegmentSyncer::new(Arc::new(|error| panic!("{error}")));
        let millisecond = Duration::from_millis(1);
        assert_eq!(syncer.min_placed_bytes(), MIN_PLACED.get(), "nothing is known");
        syncer.note_round(MIN_SAMPLE_BYTES - 1, millisecond / 100);
        syncer.note_round(8 << 20, Duration::ZERO);
        assert_eq!(syncer.min_placed_bytes(), MIN_PLACED.get(), "neither sample is conclusive");
        syncer.note_round(1 << 20, millisecond);
        assert_eq!(syncer.min_placed_bytes(), MIN_PLACED_FAST.get(), "1 GiB/s");
        syncer.note_round(1 << 20, 100 * millisecond);
        assert_eq!(syncer.min_placed_bytes(), MIN_PLACED_FAST.get(), "one that waited");
        for _ in 0..AVERAGED_ROUNDS / 2 {
            syncer.note_round(1 << 20, 4 * millisecond);
        }
        assert_eq!(syncer.min_placed_bytes(), MIN_PLACED_FAST.get(), "not yet");
        for _ in 0..2 * AVERAGED_ROUNDS {
            syncer.note_round(1 << 20, 4 * millisecond);
        }
        assert_eq!(syncer.min_placed_bytes(), MIN_PLACED.get(), "250 MiB/s");
    }
}
