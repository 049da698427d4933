//! Opens a `Log`. All data that the durable state refers to is located and verified before anything is truncated or
//! deleted.
//!
//! ```text
//!   the .raft summary covers the range, which predates the checkpoint          the summary is trusted
//!   after the summary, before the checkpoint's end                             headers are read
//!   from the checkpoint's end on                                               headers and CRC of every batch are checked
//! ```
//! A summary that covers bytes written since the checkpoint is not trusted, because these bytes may have been
//! truncated and rewritten. It is removed, so that a later startup cannot mistake it for a valid one.

use std::{
    cmp, io,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use super::{Anchor, Log, Place, Slot, late_appends::LateAppends};
use crate::{
    GroupState, LogEnd, LogId, LogStoreError, Threshold,
    batch::HEADER_BYTES,
    config::LogConfig,
    disk::Access,
    leader_epochs,
    mutation::planted,
    partition_files::{is_partition_file, parse_name, remove_file},
    segment::{HeaderWalk, OpenSegment, SegmentIndex, SegmentPool, raft_file::SegmentStats},
    unclaimed::set_segment_aside,
};

/// Read size when verifying whole batches.
const VERIFY_CHUNK_BYTES: Threshold<usize> = Threshold::new("verification read", 128..=1 << 20);
/// Read size when scanning only headers.
const HEADER_SCAN_CHUNK_BYTES: Threshold<usize> = Threshold::new("header scan", 128..=64 << 10);

/// A segment file that begins with this many zeros is taken to hold no records.
const ZERO_CHECK_BYTES: usize = 64;

/// Error reason for a segment file that may have been replaced by another of the same name.
const BATCH_MISMATCH: &str =
    "its batches do not match its .raft file: one of the two files belongs elsewhere";

/// The expected extent of a segment.
#[derive(Clone, Copy)]
struct Target {
    /// The expected end offset (exclusive).
    end_offset: i64,
    /// The expected size in bytes; known only for the last segment.
    bytes: Option<u64>,
    /// The file position from which batch CRCs must be verified; `u64::MAX` if none must be.
    unchecked: u64,
}

impl Target {
    /// Whether another segment of the log follows this one.
    fn is_closed(&self) -> bool {
        self.bytes.is_none()
    }

    /// Whether `stats` describe only bytes that a file of length `len` has, that need no check, and that belong to the
    /// log.
    fn can_trust(&self, stats: &SegmentStats, len: u64) -> bool {
        stats.bytes <= self.unchecked.min(len)
            && self.bytes.is_none_or(|bytes| stats.bytes <= bytes)
            && stats.end_offset <= self.end_offset
    }
}

/// A segment that has been verified against the partition's saved state (`GroupState`).
struct Opened {
    slot: Slot,
    /// File length in bytes.
    len: u64,
    /// The index files may be stale and must be discarded.
    stale_indexes: bool,
}

/// A log whose files were checked, but not changed yet.
struct VerifiedLog {
    log: Log,
    /// All file names in the partition directory.
    names: Vec<String>,
    /// Base offsets of the segments that belong to the log.
    kept: Vec<i64>,
    opened: Vec<Opened>,
}

impl Log {
    /// Opens a log at the durable end recorded in `state`. Truncates the bytes after that end, deletes segments that
    /// have no entry left, and scans the batch headers that are not indexed. Batch CRCs are verified from position
    /// `unchecked` on. If `unchecked` is `None`, the whole active segment is verified. Recovery sets `unchecked` to the
    /// lowest log end since the last checkpoint.
    ///
    /// # Errors
    /// `LogStoreError::Corrupt` if durable data is missing or corrupt (nothing is truncated in that case); I/O errors.
    pub fn open(
        pool: &Arc<SegmentPool>,
        dir: &Path,
        state: &GroupState,
        unchecked: Option<&LogEnd>,
        config: LogConfig,
        now_ms: i64,
    ) -> Result<Arc<Self>, LogStoreError> {
        let VerifiedLog { log, names, kept, opened } =
            Self::verify(pool, dir, state, unchecked, config, now_ms)?;
        log.tidy_directory(&names, &kept, &opened)?;

        let mut inner = log.state();
        inner.segments = opened.into_iter().map(|opened| opened.slot).collect();
        let has_active_segment = kept.last() == Some(&state.end.segment);
        if !has_active_segment || inner.segments.is_empty() {
            let next_offset = inner.next_offset;
            inner.segments.push_back(Slot::new(log.segment(next_offset)));
        }

        let last_append_ms = inner.segments.iter().map(|slot| slot.stats.last_append_ms).max();
        inner.late_appends = LateAppends::opened(inner.next_offset, last_append_ms.unwrap_or(now_ms));
        inner.log_start = inner.log_start.max(inner.segments[0].base_offset());

        // A closed segment whose index is in memory still needs its index files.
        if inner.closed_segments().any(|slot| slot.index.is_some()) {
            log.rolled.store(true, Ordering::SeqCst);
        }
        drop(inner);

        Ok(Arc::new(log))
    }

    /// Runs all checks of `Log::open` without changing anything.
    ///
    /// # Errors
    /// As [`Log::open`].
    pub fn check(
        pool: &Arc<SegmentPool>,
        dir: &Path,
        state: &GroupState,
        unchecked: Option<&LogEnd>,
        config: LogConfig,
        now_ms: i64,
    ) -> Result<(), LogStoreError> {
        Self::verify(pool, dir, state, unchecked, config, now_ms).map(|_| ())
    }

    /// Locates and verifies the segments that `state` refers to.
    fn verify(
        pool: &Arc<SegmentPool>,
        dir: &Path,
        state: &GroupState,
        unchecked: Option<&LogEnd>,
        config: LogConfig,
        now_ms: i64,
    ) -> Result<VerifiedLog, LogStoreError> {
        let log = Self::unopened(pool, dir, state, config);
        let names: Vec<String> = match pool.disk().list(dir) {
            Ok(entries) => entries.iter().map(|entry| entry.name.to_string_lossy().into_owned()).collect(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(LogStoreError::io("list", dir)(error)),
        };

        let mut bases: Vec<i64> = names
            .iter()
            .filter_map(|name| parse_name(name))
            .filter_map(|(base, extension)| (extension == "log").then_some(base))
            .collect();
        bases.sort_unstable();
        let kept = log.required_segments(state, &bases)?;

        let unchecked = match unchecked {
            Some(end) => Place { segment: end.segment, position: end.position },
            None => Place { segment: state.end.segment, position: 0 },
        };
        let mut opened = Vec::with_capacity(kept.len());
        for (number, base) in kept.iter().enumerate() {
            let next_base = kept.get(number + 1);
            let target = Target {
                end_offset: *next_base.unwrap_or(&state.end.next_offset),
                bytes: next_base.is_none().then_some(state.end.position),
                unchecked: match base.cmp(&unchecked.segment) {
                    cmp::Ordering::Less => u64::MAX,
                    cmp::Ordering::Equal => unchecked.position,
                    cmp::Ordering::Greater => 0,
                },
            };
            opened.push(log.open_segment(state, *base, target, now_ms)?);
        }

        log.assign_raft_indexes(state, &mut opened)?;
        Ok(VerifiedLog { log, names, kept, opened })
    }

    /// Base offsets of the segments that hold unpurged batches.
    fn required_segments(&self, state: &GroupState, bases: &[i64]) -> Result<Vec<i64>, LogStoreError> {
        let floor = state.floor.map_or(0, |(_, offset)| offset);
        if state.end.next_offset <= floor {
            return Ok(Vec::new());
        }

        // They reach from the segment that contains the purge point to the one that contains the log end.
        let missing = |base: i64| LogStoreError::lost(&self.segment(base).path());
        let last = state.end.segment;
        let Some(first) = bases.partition_point(|base| *base <= floor).checked_sub(1) else {
            return Err(missing(floor));
        };
        let end = bases.partition_point(|base| *base <= last);
        if end <= first || bases[end - 1] != last {
            return Err(missing(last));
        }
        Ok(bases[first..end].to_vec())
    }

    /// Loads and verifies a segment up to its expected end.
    fn open_segment(
        &self,
        state: &GroupState,
        base_offset: i64,
        target: Target,
        now_ms: i64,
    ) -> Result<Opened, LogStoreError> {
        let segment = self.segment(base_offset);
        let open = segment.handle()?;
        let path = segment.path();
        let len = open.file.len().map_err(LogStoreError::io("measure", &path))?;
        if let Some(required) = target.bytes
            && len < required
        {
            return Err(LogStoreError::cut_short(&path, len, required));
        }

        // Start from the summary in the `.raft` file, if it can be trusted.
        let raft = segment.read_raft_file()?;
        let interval = self.state().interval();
        let always_trusted = planted!(self.pool.mutation(), SummaryTrusted);
        let summary = raft.summary.filter(|summary| always_trusted || target.can_trust(&summary.stats, len));
        let mut stale_indexes = raft.summary.is_some() && summary.is_none();
        let mut stats = SegmentStats::empty(base_offset);
        let mut index = SegmentIndex::default();
        if let Some(summary) = summary {
            // If a closed segment's size and end offset match its `.raft` file, defer further checks until the segment
            // is read.
            if target.is_closed()
                && summary.sealed
                && summary.stats.end_offset == target.end_offset
                && summary.stats.bytes == len
            {
                let first = raft.head.map(|head| head.first);
                let slot = Slot::with(segment, summary.stats, first, None);
                return Ok(Opened { slot, len, stale_indexes: false });
            }
            match segment.read_index(&raft)? {
                Some(stored_index) => {
                    stats = summary.stats;
                    index = stored_index;
                }
                None => stale_indexes = true,
            }
        }
        if stats.batches > 0 {
            check_last_batches(&path, &open, &stats, &index, base_offset)?;
        }

        // Scan the rest: only headers before `target.unchecked`, and whole batches from there on.
        let end = target.bytes.unwrap_or(len);
        let begins_with_headers = stats.bytes < target.unchecked.min(end);
        let chunk_bytes =
            if begins_with_headers { HEADER_SCAN_CHUNK_BYTES.get() } else { VERIFY_CHUNK_BYTES.get() };
        let mut walk = HeaderWalk::new(path.clone(), &open, stats.bytes, stats.batches, end)
            .expecting(stats.end_offset)
            .reading(chunk_bytes);
        while stats.end_offset < target.end_offset {
            let Some(found) = walk.next_waiting()? else { break };
            if found.position >= target.unchecked {
                walk.body(&found)?;
            } else if found.position + found.header.size() as u64 >= target.unchecked {
                walk = walk.reading(VERIFY_CHUNK_BYTES.get());
            }

            let epoch = found.header.leader_epoch();
            let expected = leader_epochs::epoch_of(&state.terms, found.header.base_offset);
            if expected.is_some_and(|expected| expected != epoch) {
                let reason = format!("a batch of epoch {epoch}, expected {expected:?}");
                return Err(LogStoreError::Corrupt { path, position: found.position, reason });
            }
            index.add(&mut stats, base_offset, &found.head, &found.header, interval, now_ms);
        }

        // Check the scan's result against the statistics recorded when the segment was closed. Skip that check if the
        // segment has been rewritten since.
        let sealed = raft.summary.filter(|summary| {
            summary.sealed && target.is_closed() && summary.stats.bytes <= target.unchecked
        });
        self.check_end(&path, len, &stats, target, sealed.map(|summary| summary.stats))?;

        if target.is_closed() {
            index.close(&stats, base_offset);
        }
        let first = if stale_indexes { None } else { raft.head.map(|head| head.first) };
        let slot = Slot::with(segment, stats, first, Some(Arc::new(index)));
        Ok(Opened { slot, len, stale_indexes })
    }

    /// Checks that the scanned batches end at `target` and match `sealed`, the statistics recorded when the segment was
    /// closed.
    fn check_end(
        &self,
        path: &Path,
        len: u64,
        found: &SegmentStats,
        target: Target,
        sealed: Option<SegmentStats>,
    ) -> Result<(), LogStoreError> {
        let corrupt =
            |reason| LogStoreError::Corrupt { path: path.to_owned(), position: found.bytes, reason };

        if let Some(sealed) = sealed
            && sealed.bytes > len
        {
            return Err(LogStoreError::cut_short(path, len, sealed.bytes));
        }
        if target.is_closed() && found.bytes == len && found.end_offset < target.end_offset {
            // This segment is complete, but the next segment does not start where it ends. A segment between the two is
            // missing.
            return Err(LogStoreError::lost(&self.segment(found.end_offset).path()));
        }
        if found.end_offset != target.end_offset || target.bytes.is_some_and(|bytes| bytes != found.bytes) {
            let bytes = target.bytes.map_or_else(String::new, |bytes| format!(" and byte {bytes}"));
            return Err(corrupt(format!(
                "its batches end there, at offset {}, and should end at {}{bytes}",
                found.end_offset, target.end_offset
            )));
        }
        if sealed.is_some_and(|sealed| sealed.content() != found.content()) {
            return Err(corrupt(BATCH_MISMATCH.to_owned()));
        }
        Ok(())
    }

    /// Computes the Raft index of each segment's first batch, counting from the last purged entry. Batches and
    /// non-batch entries together must account for every index from there to the end of the log.
    fn assign_raft_indexes(&self, state: &GroupState, opened: &mut [Opened]) -> Result<(), LogStoreError> {
        let Some(last) = state.end.last else { return Ok(()) };
        if opened.is_empty() {
            return Ok(());
        }
        let first_index = match state.floor {
            Some((floor, _)) => floor.index + 1,
            None => state.terms.first().map_or(0, |row| row.first_index),
        };
        let floor_offset = state.floor.map_or(0, |(_, offset)| offset);

        let mut controls = state.controls.iter().map(|control| control.log_id.index).peekable();
        let mut skip_controls = |mut index: u64| {
            while controls.next_if(|control_index| *control_index <= index).is_some() {
                index += 1;
            }
            index
        };

        let mut next_index = first_index;
        let mut batches = 0;
        for Opened { slot, .. } in opened.iter_mut() {
            let purged = self.count_purged_and_measure_hole(slot, floor_offset)?;
            next_index = skip_controls(next_index);
            slot.anchor = Anchor { ordinal: purged, index: next_index };

            let unpurged = u64::from(slot.stats.batches - purged);
            batches += unpurged;
            for _ in 0..unpurged {
                next_index = skip_controls(next_index) + 1;
            }

            if purged == 0 && unpurged > 0 {
                slot.first = Some(log_id_at(state, slot.anchor.index));
            } else if slot.first.is_none() {
                // The `.raft` file is lost, and the first entry is purged. Without an ID, the segment would never get
                // index files again. An estimate will do, because entries are numbered from the anchor.
                slot.first = Some(log_id_at(state, slot.anchor.index.saturating_sub(purged.into())));
            }
        }

        let control_entries = state.controls.len() as u64;
        let required = last.index + 1 - first_index;
        if batches + control_entries != required {
            let slot = &opened[0].slot;
            return Err(LogStoreError::Corrupt {
                path: slot.segment.path(),
                position: 0,
                reason: format!(
                    "{batches} batches and {control_entries} control entries do not add up to the {required} entries up to {last:?}"
                ),
            });
        }
        Ok(())
    }

    /// Counts a segment's purged batches: those below `floor_offset`. Also sets `slot.hole`, so that the batches whose
    /// space was freed do not count towards the log's size.
    fn count_purged_and_measure_hole(
        &self,
        slot: &mut Slot,
        floor_offset: i64,
    ) -> Result<u32, LogStoreError> {
        if floor_offset <= slot.base_offset() {
            return Ok(0);
        }

        let open = slot.segment.handle()?;
        let mut walk = HeaderWalk::new(slot.segment.path(), &open, 0, 0, slot.stats.bytes)
            .reading(HEADER_SCAN_CHUNK_BYTES.get());
        while let Some(found) = walk.next_waiting()? {
            if found.header.last_offset() >= floor_offset {
                // A batch merged by compaction stands for several Raft entries, one per offset; see
                // `BatchHeader::part`.
                let within = u32::try_from(floor_offset - found.header.base_offset).unwrap_or(0);
                return Ok(found.ordinal + within.min(found.header.entries() - 1));
            }

            let is_hollowed = found.header.record_count == 0 && found.header.size() > HEADER_BYTES;
            if is_hollowed {
                slot.hole = walk.position();
            }
        }
        Ok(slot.stats.batches)
    }

    /// Checks a segment file that is not part of the log, and returns whether it may hold the only copy of some
    /// records. There are two such cases. In the first, the segment has not been purged and is not marked as belonging
    /// to this replica. In the second, the segment lies past the log's `end`, for example because a backup was restored
    /// over newer files. The second case excludes a segment that starts exactly at `end` and has no statistics in its
    /// `.raft` file. Such a segment is assumed to hold only unacknowledged writes.
    fn may_hold_only_copy(&self, base: i64, end: i64) -> Result<bool, LogStoreError> {
        let segment = self.segment(base);
        let is_purged = self.purged().is_some_and(|(_, offset)| base < offset);
        match segment.read_raft_file() {
            Ok(raft) if base > end || (base == end && raft.summary.is_some()) => {}
            Ok(raft) if is_purged || raft.head.is_some() => return Ok(false),
            Ok(_) | Err(LogStoreError::Corrupt { .. } | LogStoreError::Rejected(_)) => {}
            Err(error) => return Err(error),
        }

        // After a power failure, an unsynced segment may contain only zeros. Such a file holds no records to preserve.
        let path = segment.path();
        let mut head = [0; ZERO_CHECK_BYTES];
        let file = self.pool.disk().open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        file.read_at(&mut head, 0).map_err(LogStoreError::io("read", &path))?;
        Ok(head.iter().any(|byte| *byte != 0))
    }

    /// Deletes files that are not part of the durable log, and moves unknown segments aside. Cuts the log's
    /// segments to their verified size.
    fn tidy_directory(&self, names: &[String], kept: &[i64], opened: &[Opened]) -> Result<(), LogStoreError> {
        let disk = &**self.pool.disk();
        let purged = self.purged().map(|(_, offset)| offset);
        let end = self.next_offset();

        // Move unknown segments aside first, because the check reads `.raft` files that the next loop may delete.
        for name in names {
            if let Some((base, "log")) = parse_name(name)
                && kept.binary_search(&base).is_err()
                && self.may_hold_only_copy(base, end)?
            {
                set_segment_aside(disk, &self.dir, name)?;
            }
        }

        let first_segment_offsets = purged.unwrap_or(0)..*kept.get(1).unwrap_or(&end);
        for name in names {
            let obsolete = match parse_name(name) {
                // Keep this snapshot, because it is the only source of producer state for the purged batches.
                Some((base, "snapshot")) if Some(base) == purged => false,
                // A purge up to a Raft snapshot within the first segment may still be to come.
                Some((base, "snapshot")) if first_segment_offsets.contains(&base) => false,
                Some((base, _)) => kept.binary_search(&base).is_err(),
                None => name.strip_suffix(".tmp").is_some_and(is_partition_file),
            };
            if obsolete {
                remove_file(disk, &self.dir.join(name))?;
            }
        }

        for Opened { slot, len, stale_indexes } in opened {
            if *stale_indexes {
                slot.segment.discard_indexes()?;
            }
            if *len > slot.stats.bytes {
                slot.segment.shorten(slot.stats.bytes)?;
            }
        }
        Ok(())
    }
}

/// The ID of the entry at `index`, with term 0 if that precedes the term table.
fn log_id_at(state: &GroupState, index: u64) -> LogId {
    let row = state.terms.iter().rev().find(|row| row.first_index <= index);
    LogId { term: row.map_or(0, |row| row.term), index }
}

/// Checks that the `.log` file has the batches that its `.raft` file describes. This detects a `.log` file that was
/// replaced by another file of the same name. Only the batch headers after the last index entry are checked. That is
/// enough, because another file is very unlikely to have headers at the same positions.
fn check_last_batches(
    path: &Path,
    open: &OpenSegment,
    stats: &SegmentStats,
    index: &SegmentIndex,
    base_offset: i64,
) -> Result<(), LogStoreError> {
    let last_indexed = index.offsets.last();
    let position = last_indexed.map_or(0, |entry| u64::from(entry.position));
    let ordinal = last_indexed.map_or(0, |entry| entry.ordinal);
    let mut walk = HeaderWalk::new(path.to_owned(), open, position, ordinal, stats.bytes)
        .reading(HEADER_SCAN_CHUNK_BYTES.get());
    if position == 0 {
        walk = walk.expecting(base_offset);
    }

    let mut last = None;
    while let Some(found) = walk.next_waiting()? {
        last = Some(found);
    }

    let ends_as_described = last.is_some_and(|last| {
        last.header.next_offset() == stats.end_offset && last.ordinal + last.header.entries() == stats.batches
    });
    if ends_as_described { Ok(()) } else { Err(walk.corrupt(BATCH_MISMATCH)) }
}
