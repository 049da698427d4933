//! Decides which batches of a round are synced in their segments, so that the round only refers to them, and does these
//! syncs.
//!
//! A batch that is contained in a round goes to the disk twice, with the round and with its segment, and has to be copied
//! and checksummed once more. In return, one sync is enough for the whole round. So a round contains small amounts, and
//! refers to large ones in their segments. The limit depends on the disk: on a fast one, writing a batch twice costs less
//! than more commits of the file system's journal.

use std::{
    collections::HashMap,
    sync::{
        Arc, Condvar, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
        mpsc::{self, Sender},
    },
    time::{Duration, Instant},
};

use log_store::{LogStoreError, Segment, WalRecord};

use super::faults::{Fatal, Indispensable};
use crate::{lock, wait};

/// A batch of this size or more is encoded only when its round is written, because the round may refer to it instead.
/// Smaller ones are encoded while the previous round is synced.
pub(super) const LARGE_BATCH: usize = 64 << 10;

/// A segment is synced for a round if the round has at least so many bytes for it. Each such sync costs a commit of the
/// file system's journal or a flush of the disk's cache. Measured with a bare loop over six files: with 64 KiB for each
/// file, 94 and 104 MB/s became durable, against 142 where all bytes went to one file first; with 128 KiB, 144 and 161,
/// against 144.
const LEAST_PLACED: usize = 96 << 10;

/// The same on a fast disk, where the processor limits a node. Measured with 64 busy segments and about 128 KiB for each in
/// a round: a gigabyte took 0.93 to 0.97 s of processor time when rounds contained the batches, and 1.10 to 1.32 s when
/// they referred to them, at the same MB/s.
const LEAST_PLACED_FAST: usize = 256 << 10;

/// A disk counts as fast if rounds make at least so many bytes durable per second.
const FAST: u64 = 500 << 20;

/// Only rounds of at least this size are used to measure the disk's speed: smaller ones spend most of the time waiting for
/// the disk's answer, not writing.
const TELLING: u64 = 512 << 10;

/// Number of rounds over which the speed is averaged.
const AVERAGED: u64 = 16;

/// Segments are synced for a round only if they have at least so many bytes together. For less, a producer that waits for
/// each answer gets it sooner if the round contains its batch.
const LEAST_ROUND: usize = 512 << 10;

/// The same if segments were synced for the previous round, too: producers that send several batches at once bring less
/// with each round.
const LEAST_NEXT_ROUND: usize = 256 << 10;

/// Number of threads that help to sync the segments of a round. A bare loop over 32 files with 128 KiB each took a fifth
/// less time with them.
const HELPERS: usize = 7;

/// The result of syncing a segment.
pub(super) struct Synced {
    /// Its index among the segments of the round.
    pub(super) at: usize,
    /// Whether the round may refer to its batches: `false` if the segment's files are being removed.
    pub(super) stays: Result<bool, LogStoreError>,
    pub(super) took: Duration,
}

/// Segments that several threads sync at the same time.
struct Syncs {
    segments: Vec<Arc<Segment>>,
    next: AtomicUsize,
    synced: Mutex<Vec<Synced>>,
    /// Notified when all of them are synced.
    done: Condvar,
}

impl Syncs {
    /// Syncs the next segment; `false` if there was none left.
    fn sync_next(&self) -> bool {
        let at = self.next.fetch_add(1, Ordering::Relaxed);
        let Some(segment) = self.segments.get(at) else { return false };
        let begun = Instant::now();
        let stays = segment.sync_placed();
        let mut synced = lock(&self.synced);
        synced.push(Synced { at, stays, took: begun.elapsed() });
        if synced.len() == self.segments.len() {
            self.done.notify_one();
        }
        true
    }
}

/// Syncs segments for rounds, one round at a time. Its helper threads are started when they are first needed.
pub(super) struct SegmentSyncer {
    fatal: Fatal,
    /// Whether segments were synced for the previous round.
    placed: AtomicBool,
    /// Average number of bytes per second that rounds make durable; 0 while it is unknown.
    rate: AtomicU64,
    helpers: OnceLock<Vec<Sender<Arc<Syncs>>>>,
}

impl SegmentSyncer {
    pub(super) fn new(fatal: Fatal) -> Self {
        Self { fatal, placed: AtomicBool::new(false), rate: AtomicU64::new(0), helpers: OnceLock::new() }
    }

    /// Notes how long a round took to become durable. `bytes` includes the batches that it refers to.
    pub(super) fn note_round(&self, bytes: u64, took: Duration) {
        if bytes < TELLING || took.is_zero() {
            return;
        }
        let rate = (bytes as f64 / took.as_secs_f64()) as u64;
        let averaged = match self.rate.load(Ordering::Relaxed) {
            0 => rate,
            before => before - before / AVERAGED + rate / AVERAGED,
        };
        // one round is synced at a time
        self.rate.store(averaged, Ordering::Relaxed);
    }

    /// A segment is synced for a round if the round has at least so many bytes for it.
    fn least_placed(&self) -> usize {
        if self.rate.load(Ordering::Relaxed) >= FAST { LEAST_PLACED_FAST } else { LEAST_PLACED }
    }

    /// Chooses the segments to sync for the next round: those for which it has enough bytes. `records` are the round's
    /// deferred records, each with the segment of its batch.
    pub(super) fn choose(&self, records: &[(WalRecord, Option<Arc<Segment>>)]) -> Vec<Arc<Segment>> {
        let mut bytes: HashMap<*const Segment, (usize, &Arc<Segment>)> = HashMap::new();
        for (record, segment) in records {
            // leave out segments with many batches from recovery: these would have to be written again first, while the
            // round waits
            if let (WalRecord::Batch { batch, .. }, Some(segment)) = (record, segment)
                && !segment.has_found()
            {
                bytes.entry(Arc::as_ptr(segment)).or_insert((0, segment)).0 += batch.size();
            }
        }
        let least_placed = self.least_placed();
        bytes.retain(|_, (bytes, _)| *bytes >= least_placed);
        let least = if self.placed.load(Ordering::Relaxed) { LEAST_NEXT_ROUND } else { LEAST_ROUND };
        let is_enough = bytes.values().map(|(bytes, _)| bytes).sum::<usize>() >= least;
        self.placed.store(is_enough, Ordering::Relaxed);
        if !is_enough {
            return Vec::new();
        }
        bytes.into_values().map(|(_, segment)| Arc::clone(segment)).collect()
    }

    /// Syncs segments whose batches the round is going to refer to.
    ///
    /// # Errors
    /// Those of the system, final as those of the syncs (durability rule 6).
    pub(super) fn sync(&self, segments: &[Arc<Segment>]) -> Result<Vec<Synced>, LogStoreError> {
        // start writing all of them, so that the disk works on the others while the first one is synced
        segments.iter().try_for_each(|segment| segment.start_write_back())?;
        let syncs = Arc::new(Syncs {
            segments: segments.to_vec(),
            next: AtomicUsize::new(0),
            synced: Mutex::default(),
            done: Condvar::new(),
        });
        // The first sync also commits the file system's journal for all others. Each of the others then needs only a flush
        // of the disk's cache, and the system merges flushes that are requested at the same time.
        syncs.sync_next();
        for helper in self.helpers().iter().take(segments.len() / 2) {
            // if a helper has ended, the other threads do its part
            _ = helper.send(Arc::clone(&syncs));
        }
        while syncs.sync_next() {}
        let mut synced = lock(&syncs.synced);
        while synced.len() < segments.len() {
            synced = wait(&syncs.done, synced);
        }
        Ok(std::mem::take(&mut *synced))
    }

    /// Starts the helper threads when first called. They end when `self` is dropped.
    fn helpers(&self) -> &[Sender<Arc<Syncs>>] {
        self.helpers.get_or_init(|| {
            (0..HELPERS)
                .filter_map(|number| {
                    let (sender, receiver) = mpsc::channel::<Arc<Syncs>>();
                    let indispensable = Indispensable(Arc::clone(&self.fatal));
                    let run = move || {
                        let _indispensable = indispensable;
                        for syncs in receiver {
                            while syncs.sync_next() {}
                        }
                    };
                    let thread = std::thread::Builder::new().name(format!("segment-sync-{number}"));
                    // if a thread cannot be started, there are fewer helpers
                    thread.spawn(run).ok().map(|_| sender)
                })
                .collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fast_disk_is_told_by_large_rounds() {
        let syncer = SegmentSyncer::new(Arc::new(|error| panic!("{error}")));
        let millisecond = Duration::from_millis(1);
        assert_eq!(syncer.least_placed(), LEAST_PLACED, "nothing is known");
        syncer.note_round(TELLING - 1, millisecond / 100);
        syncer.note_round(8 << 20, Duration::ZERO);
        assert_eq!(syncer.least_placed(), LEAST_PLACED, "neither tells");
        syncer.note_round(1 << 20, millisecond);
        assert_eq!(syncer.least_placed(), LEAST_PLACED_FAST, "1 GiB/s");
        syncer.note_round(1 << 20, 100 * millisecond);
        assert_eq!(syncer.least_placed(), LEAST_PLACED_FAST, "one that waited");
        for _ in 0..AVERAGED / 2 {
            syncer.note_round(1 << 20, 4 * millisecond);
        }
        assert_eq!(syncer.least_placed(), LEAST_PLACED_FAST, "not yet");
        for _ in 0..2 * AVERAGED {
            syncer.note_round(1 << 20, 4 * millisecond);
        }
        assert_eq!(syncer.least_placed(), LEAST_PLACED, "250 MiB/s");
    }
}
