//! Log compaction: retains the latest record for each key.
//!
//! ```text
//!  [ clean | dirty: not yet compacted | uncleanable: too recent, uncommitted, or the end of the log ]
//!            1  `OffsetMap` maps each key to its latest offset
//!    2  `Filter` scans all batches, oldest first, and removes
//!         records superseded by a later one             records without a key
//!         records of aborted transactions               expired tombstones
//!  3  consecutive emptied batches merge into one empty batch (`BatchHeader::entries`)
//! ```
//! Retained records keep their offsets and timestamps. A tombstone is retained for `delete.retention.ms` after the
//! first compaction that sees it, so a consumer that reads the whole log within that time sees every tombstone. The
//! delete horizon is stored in the batch, as in Kafka (KIP-534). A tombstone is also retained until every other replica
//! has compacted past it. Otherwise a replica that missed it, or a new replica that got the older record from another
//! leader, would keep that record forever.
//!
//! Once a transaction's records are gone from every replica, its commit marker expires after `delete.retention.ms`,
//! like a tombstone. Abort markers are kept, because consumers need them to find the end of an aborted transaction. A
//! consumer that knows of the transaction treats all later records of that producer as aborted until it sees the
//! marker.
//!
//! `OffsetMap` has a fixed size. If it fills up, compaction stops early and the next run resumes from there.

use std::{
    collections::HashSet,
    hash::{BuildHasher, RandomState},
};

use bytes::Bytes;
use siphasher::sip128::SipHasher13;

use crate::{
    BatchHeader, LeaderEpoch, LogId, Marker, RecordBatch,
    batch::{
        BatchError, CODEC_MASK, DELETE_HORIZON_BIT, HEADER_BYTES, LENGTH_OVERHEAD, RecordStream,
        compression::{self, Codec},
        record::{Record, put_record_with},
    },
    coverage,
};

/// Maps the 128-bit hash of each key to its latest offset. The hash seeds are random, so clients cannot craft
/// collisions.
#[derive(Debug)]
pub(crate) struct OffsetMap {
    /// A hash table with linear probing. It is never filled completely, so a search always ends.
    slots: Vec<KeySlot>,
    used: usize,
    hasher: SipHasher13,
}

type KeyHash = [u64; 2];

#[derive(Clone, Copy, Debug)]
struct KeySlot {
    hash: KeyHash,
    offset: i64,
}

impl KeySlot {
    const FREE: Self = Self { hash: [0, 0], offset: -1 };

    fn is_free(&self) -> bool {
        self.offset < 0
    }
}

impl OffsetMap {
    const SLOT_BYTES: usize = size_of::<KeySlot>();
    const MIN_SLOTS: usize = 64;

    /// The size of a map with three slots for every two keys, within `max_bytes` and at least `MIN_SLOTS`.
    pub(crate) fn bytes_for(keys: u64, max_bytes: usize) -> usize {
        let slots = usize::try_from(keys.saturating_mul(3) / 2).unwrap_or(usize::MAX);
        slots.min(max_bytes / Self::SLOT_BYTES).max(Self::MIN_SLOTS) * Self::SLOT_BYTES
    }

    /// Sizes the map for `keys` keys, using at most `max_bytes`.
    pub(crate) fn with_key_capacity(keys: u64, max_bytes: usize) -> Self {
        let slots = Self::bytes_for(keys, max_bytes) / Self::SLOT_BYTES;
        let random = RandomState::new();
        let hasher = SipHasher13::new_with_keys(random.hash_one(0), random.hash_one(1));
        Self { slots: vec![KeySlot::FREE; slots], used: 0, hasher }
    }

    fn hash(&self, key: &[u8]) -> KeyHash {
        self.hasher.hash(key).as_u64().into()
    }

    /// The slot that holds `hash`, or the free slot in which it belongs.
    fn find_slot(&self, hash: KeyHash) -> usize {
        // Scales the first half of the hash to `0..slots.len()`.
        let mut at = ((u128::from(hash[0]) * self.slots.len() as u128) >> 64) as usize;
        loop {
            let slot = &self.slots[at];
            if slot.is_free() || slot.hash == hash {
                return at;
            }
            at = if at + 1 < self.slots.len() { at + 1 } else { 0 };
        }
    }

    /// Whether four fifths of the slots are used.
    fn is_full(&self) -> bool {
        self.used >= self.slots.len() / 5 * 4
    }

    /// Records the offset of a key. Offsets must be inserted in increasing order. Returns `false` if the map is full.
    fn insert(&mut self, hash: KeyHash, offset: i64) -> bool {
        let at = self.find_slot(hash);
        if self.slots[at].is_free() {
            if self.is_full() {
                return false;
            }
            self.used += 1;
        }

        self.slots[at] = KeySlot { hash, offset };
        true
    }

    /// The latest offset of a key.
    fn last(&self, hash: KeyHash) -> Option<i64> {
        let slot = &self.slots[self.find_slot(hash)];
        if slot.is_free() { None } else { Some(slot.offset) }
    }

    /// Inserts the batch's records at or after offset `from`. Returns `false` if the map fills up.
    pub(crate) fn insert_batch(&mut self, batch: &RecordBatch, from: i64) -> Result<bool, BatchError> {
        let mut records = batch.stream()?;
        let mut keyed = Vec::new();
        while self.hash_keys(&mut records, &mut keyed)? {
            for record in keyed.iter().filter(|record| record.offset >= from) {
                if !self.insert(record.hash, record.offset) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Replaces `keyed` with the next records that have a key. Returns whether there were any. A slot is rarely in the
    /// CPU's cache, and only a loop that does nothing else waits for several of them at once.
    fn hash_keys(
        &self,
        records: &mut RecordStream<'_>,
        keyed: &mut Vec<KeyedRecord>,
    ) -> Result<bool, BatchError> {
        const RECORDS: usize = 256;

        keyed.clear();
        while keyed.len() < RECORDS
            && let Some(record) = records.next_record()
        {
            let Record { offset, key, value, .. } = record?;
            if let Some(key) = key {
                keyed.push(KeyedRecord { hash: self.hash(key), offset, is_tombstone: value.is_none() });
            }
        }
        Ok(!keyed.is_empty())
    }
}

struct KeyedRecord {
    hash: KeyHash,
    offset: i64,
    is_tombstone: bool,
}

/// Inputs other than the offset map that decide whether compaction retains a record.
pub struct Rules<'a> {
    /// Wall clock, milliseconds.
    pub now_ms: i64,
    /// `delete.retention.ms`.
    pub delete_retention_ms: i64,
    /// Every other replica has compacted its log up to this offset (exclusive).
    pub peers_compacted_upto: i64,
    /// Whether a batch of a transaction was aborted.
    pub is_aborted: &'a dyn Fn(&BatchHeader) -> bool,
    /// Whether the batch is the last one of a producer that may still be active, so its sequence number must be
    /// retained.
    pub is_last_of_active_producer: &'a dyn Fn(&BatchHeader) -> bool,
    /// The transactions that are open in the log's producer snapshots, sorted. Their markers are retained, because state
    /// that is rebuilt from such a snapshot would hold them open for ever.
    pub open_in_snapshots: &'a [OpenInSnapshot],
}

/// A transaction that is open in a producer snapshot. Ordered by the snapshot's offset first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OpenInSnapshot {
    pub snapshot_offset: i64,
    pub producer_id: i64,
}

/// The part of a batch that compaction retains.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Retained {
    All,
    Some(RecordBatch),
    Nothing,
}

/// Decides which records to retain. Batches must be passed in offset order.
pub(crate) struct Filter<'a> {
    pub(crate) keys: &'a OffsetMap,
    pub(crate) rules: &'a Rules<'a>,
    pub(crate) log_start: i64,
    /// The exclusive end of the offset range that `keys` covers. For a tombstone beyond that range, older records with
    /// the same key are still in the log. Such a tombstone must therefore not get a delete horizon.
    pub(crate) upto: i64,
    /// The previous compaction's offset map ended at this offset.
    pub(crate) compacted_before: i64,
    /// The producers whose next transaction marker must be retained. A producer is added when this compaction pass sees
    /// a transactional batch that still needs its marker. A batch needs its marker if it has records, or if it
    /// preserves the producer's last sequence number. See also `Rules::open_in_snapshots`.
    pub(crate) in_transactions: HashSet<i64>,
}

impl Filter<'_> {
    pub(crate) fn apply(&mut self, batch: &RecordBatch) -> Result<Retained, BatchError> {
        let header = batch.header();
        if header.base_offset >= self.upto {
            return Ok(Retained::All);
        }

        self.note_open_transactions(&header);
        if header.is_control() {
            return self.apply_to_marker(batch, &header);
        }

        let is_last_of_active_producer =
            header.has_producer() && (self.rules.is_last_of_active_producer)(&header);
        if header.is_transactional() && (header.record_count > 0 || is_last_of_active_producer) {
            self.in_transactions.insert(header.producer_id);
        }

        if header.record_count != 0 {
            return self.apply_to_records(batch, &header, is_last_of_active_producer);
        }
        if !is_last_of_active_producer {
            return Ok(Retained::Nothing);
        }
        // Older Alluvium versions left the codec bits set in batches that compaction emptied. Rewriting clears the
        // bits.
        if header.codec()? != Codec::None {
            return Ok(Retained::Some(without_records(batch)?));
        }
        Ok(Retained::All)
    }

    /// Adds the transactions that are open in a producer snapshot at one of the batch's offsets to `in_transactions`.
    fn note_open_transactions(&mut self, header: &BatchHeader) {
        let open = self.rules.open_in_snapshots;
        let first = open.partition_point(|transaction| transaction.snapshot_offset < header.base_offset);
        for &OpenInSnapshot { snapshot_offset, producer_id } in &open[first..] {
            if snapshot_offset > header.last_offset() {
                break;
            }
            self.in_transactions.insert(producer_id);
        }
    }

    fn apply_to_records(
        &self,
        batch: &RecordBatch,
        header: &BatchHeader,
        is_last_of_active_producer: bool,
    ) -> Result<Retained, BatchError> {
        // The offsets of the records to retain, in order.
        let mut retained = Vec::new();
        let mut has_tombstones = false;
        let is_aborted = header.is_transactional() && (self.rules.is_aborted)(header);
        if !is_aborted {
            let mut records = batch.stream()?;
            let mut keyed = Vec::new();
            while self.keys.hash_keys(&mut records, &mut keyed)? {
                for record in keyed.iter().filter(|record| self.should_retain(header, record)) {
                    retained.push(record.offset);
                    has_tombstones |= record.is_tombstone;
                }
            }
        }
        coverage::mark_if("compaction removes a tombstone", || self.is_past_delete_horizon(header));

        if retained.is_empty() {
            if !is_last_of_active_producer {
                return Ok(Retained::Nothing);
            }
            coverage::mark("compaction empties the last batch of a producer");
            return Ok(Retained::Some(without_records(batch)?));
        }

        let new_horizon = if has_tombstones { self.new_delete_horizon(header) } else { None };
        if retained.len() == header.record_count as usize && new_horizon.is_none() {
            return Ok(Retained::All);
        }
        let is_retained = |record: &Record<'_>| retained.binary_search(&record.offset).is_ok();
        Ok(Retained::Some(rewrite(batch, header.base_offset, new_horizon, is_retained)?))
    }

    fn should_retain(&self, header: &BatchHeader, record: &KeyedRecord) -> bool {
        record.offset >= self.log_start
            && self.keys.last(record.hash).is_none_or(|last| last <= record.offset)
            && !(record.is_tombstone && self.is_past_delete_horizon(header))
    }

    /// The delete horizon to assign to the batch; `None` if it already has one.
    fn new_delete_horizon(&self, header: &BatchHeader) -> Option<i64> {
        let horizon = self.rules.now_ms.saturating_add(self.rules.delete_retention_ms);
        (header.attributes & DELETE_HORIZON_BIT == 0).then_some(horizon)
    }

    /// Whether the batch's delete horizon has passed and all replicas have compacted the batch.
    fn is_past_delete_horizon(&self, header: &BatchHeader) -> bool {
        header.attributes & DELETE_HORIZON_BIT != 0
            && header.base_timestamp <= self.rules.now_ms
            && header.last_offset() < self.rules.peers_compacted_upto
    }

    fn apply_to_marker(&mut self, batch: &RecordBatch, header: &BatchHeader) -> Result<Retained, BatchError> {
        let ends_retained_transaction = self.in_transactions.remove(&header.producer_id);
        let is_needed = ends_retained_transaction
            || !Marker::read(batch).is_ok_and(|marker| marker.commits)
            || (self.rules.is_last_of_active_producer)(header);
        if is_needed {
            return Ok(Retained::All);
        }

        if let Some(horizon) = self.new_delete_horizon(header) {
            return Ok(Retained::Some(rewrite(batch, header.base_offset, Some(horizon), |_| true)?));
        }

        // Compaction has removed the transaction's records from this log, but another replica may still have them. A
        // new replica could copy those records from there and, after a leader change, copy the rest from this log. The
        // new replica would then need the marker. So keep the marker until all replicas have compacted as far as this
        // one.
        let is_gone_everywhere = header.last_offset() < self.compacted_before
            && self.compacted_before <= self.rules.peers_compacted_upto;
        if self.is_past_delete_horizon(header) && is_gone_everywhere {
            coverage::mark("compaction removes a commit marker");
            return Ok(Retained::Nothing);
        }
        Ok(Retained::All)
    }
}

/// An empty batch with the offsets and sequence numbers of `batch`.
fn without_records(batch: &RecordBatch) -> Result<RecordBatch, BatchError> {
    rewrite(batch, batch.base_offset(), None, |_| false)
}

/// The batch without its records outside `offsets`. It keeps its own offsets and sequence numbers.
///
/// # Errors
/// The records cannot be read.
pub fn only_offsets(batch: &RecordBatch, offsets: &std::ops::Range<i64>) -> Result<RecordBatch, BatchError> {
    rewrite(batch, batch.base_offset(), None, |record| offsets.contains(&record.offset))
}

/// Rebuilds a batch with the records selected by `should_retain` and a new base offset. Sets `delete_horizon`, if it is
/// given.
pub(crate) fn rewrite(
    batch: &RecordBatch,
    base_offset: i64,
    delete_horizon: Option<i64>,
    should_retain: impl Fn(&Record<'_>) -> bool,
) -> Result<RecordBatch, BatchError> {
    let mut header = batch.header();
    let codec = header.codec()?;

    let last_offset = header.next_offset() - 1;
    let lowered_by = (header.base_offset - base_offset) as i32;
    header.base_offset = base_offset;
    let too_far = BatchError::OffsetRange {
        last_offset_delta: header.last_offset_delta,
        record_count: header.record_count,
    };
    header.last_offset_delta = i32::try_from(last_offset - base_offset).map_err(|_| too_far)?;
    if header.base_sequence >= 0 {
        // Lower the base sequence as far as the base offset, so that the batch's last sequence number stays the same.
        header.base_sequence = header.base_sequence.wrapping_sub(lowered_by) & i32::MAX;
    }
    if let Some(horizon) = delete_horizon {
        header.base_timestamp = horizon;
        header.attributes |= DELETE_HORIZON_BIT;
    }

    let mut bytes = Vec::new();
    let mut largest_timestamp = -1;
    header.record_count = 0;
    let mut records = batch.stream()?;
    while let Some(record) = records.next_record() {
        let record = record?;
        if !should_retain(&record) {
            continue;
        }

        let timestamp_delta = if header.is_log_append_time() {
            0
        } else {
            record.timestamp.wrapping_sub(header.base_timestamp)
        };
        let offset_delta = (record.offset - base_offset) as i32;
        put_record_with(&mut bytes, offset_delta, timestamp_delta, record.key, record.value, record.headers);
        header.record_count += 1;
        largest_timestamp = largest_timestamp.max(record.timestamp);
    }
    if !header.is_log_append_time() && header.record_count > 0 {
        header.max_timestamp = largest_timestamp;
    }

    if header.record_count == 0 {
        // Clear the codec: some clients fail when they try to decompress an empty payload.
        header.attributes &= !CODEC_MASK;
        return Ok(finish(header, Vec::new()));
    }
    let records = match codec {
        Codec::None => bytes,
        codec => compression::compress(codec, None, &bytes),
    };
    Ok(finish(header, records))
}

/// Sets length and CRC.
fn finish(mut header: BatchHeader, records: Vec<u8>) -> RecordBatch {
    header.batch_length = i32::try_from(HEADER_BYTES - LENGTH_OVERHEAD + records.len())
        .expect("a part of a batch is not larger than the batch");
    let mut batch = RecordBatch { head: header.encode(), records: Bytes::from(records) };
    batch.refresh_crc();
    batch
}

/// See [`BatchHeader::is_loss`]. Clients ignore the base timestamp of a batch without records.
const LOSS_TIMESTAMP: i64 = -2;

/// See [`roll_marker`].
const ROLL_TIMESTAMP: i64 = -3;

/// An empty batch that begins a new segment on every replica. Only a segment that a committed batch follows can be
/// compacted, and an idle partition gets no other.
pub fn roll_marker() -> RecordBatch {
    let header = Gap::between(0, 1).into_batch().header();
    finish(BatchHeader { base_timestamp: ROLL_TIMESTAMP, ..header }, Vec::new())
}

/// A run of consecutive batches that compaction emptied, or that are lost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gap {
    base_offset: i64,
    next_offset: i64,
    epoch: LeaderEpoch,
    entries: u32,
    is_loss: bool,
}

impl Gap {
    /// One entry without records, which covers at most `i32::MAX` offsets.
    pub(crate) fn between(base_offset: i64, next_offset: i64) -> Self {
        Self { base_offset, next_offset, epoch: LeaderEpoch::NONE, entries: 1, is_loss: false }
    }

    /// Like `between`, for records that a repair did not find.
    pub(crate) fn loss(base_offset: i64, next_offset: i64, epoch: LeaderEpoch) -> Self {
        Self { base_offset, next_offset, epoch, entries: 1, is_loss: true }
    }

    pub(crate) fn of(header: &BatchHeader) -> Self {
        Self {
            base_offset: header.base_offset,
            next_offset: header.next_offset(),
            epoch: header.leader_epoch(),
            entries: header.entries(),
            is_loss: header.is_loss(),
        }
    }

    /// Merges two adjacent ranges of emptied batches, if a single empty batch can represent both.
    pub(crate) fn merged_with(self, next: Self) -> Option<Self> {
        let entries = self.entries.checked_add(next.entries)?;
        let is_short = next.next_offset - self.base_offset <= i64::from(i32::MAX);
        let is_alike = self.epoch == next.epoch && self.is_loss == next.is_loss;
        let can_merge = is_alike && i32::try_from(entries).is_ok() && is_short;
        can_merge.then_some(Self { next_offset: next.next_offset, entries, ..self })
    }

    /// The single empty batch that replaces this range of emptied batches.
    pub(crate) fn into_batch(self) -> RecordBatch {
        self.padded_to(HEADER_BYTES)
    }

    /// Like `into_batch`, with zeros after the header up to a total of `size` bytes.
    pub(crate) fn padded_to(self, size: usize) -> RecordBatch {
        let header = BatchHeader {
            base_offset: self.base_offset,
            batch_length: 0,
            partition_leader_epoch: self.epoch.get(),
            crc: 0,
            attributes: 0,
            last_offset_delta: (self.next_offset - self.base_offset - 1) as i32,
            base_timestamp: if self.is_loss { LOSS_TIMESTAMP } else { -1 },
            max_timestamp: -1,
            producer_id: -1,
            producer_epoch: -1,
            // See `BatchHeader::entries`.
            base_sequence: -(self.entries as i32),
            record_count: 0,
        };
        finish(header, vec![0; size - HEADER_BYTES])
    }
}

/// Adjusts a batch received from another replica so that it starts at the local log end offset, `next_offset`.
///
/// Compaction merges emptied batches and loses the boundaries between them. Replicas compact independently, so they may
/// assign different offsets to the same emptied Raft entry (see `BatchHeader::part`). Each original entry had at least
/// one offset. After receiving emptied entries, a follower's log end offset may therefore be lower than in the original
/// log, but never higher. This holds even if the entries came from several leaders. To close the gap, the base offset
/// of the next retained batch is lowered to `next_offset`.
///
/// # Errors
/// The records cannot be read.
pub fn follow(batch: RecordBatch, next_offset: i64) -> Result<RecordBatch, BatchError> {
    let header = batch.header();
    if header.base_offset == next_offset {
        return Ok(batch);
    }
    coverage::mark("a follower copies logs that were compacted differently");

    if header.record_count == 0 && !header.has_producer() {
        let gap = Gap::of(&header);
        let end = gap.next_offset.max(next_offset + i64::from(gap.entries));
        return Ok(Gap { base_offset: next_offset, next_offset: end, ..gap }.into_batch());
    }

    if header.base_offset < next_offset {
        // The batch overlaps earlier offsets. Return it unchanged, and the caller will detect the offset mismatch.
        return Ok(batch);
    }
    rewrite(&batch, next_offset, None, |_| true)
}

impl BatchHeader {
    /// Whether a repair has put this empty batch in the place of lost records. Compaction and replication keep the mark.
    pub fn is_loss(&self) -> bool {
        self.record_count == 0 && !self.has_producer() && self.base_timestamp == LOSS_TIMESTAMP
    }

    pub(crate) fn is_roll_marker(&self) -> bool {
        self.record_count == 0 && !self.has_producer() && self.base_timestamp == ROLL_TIMESTAMP
    }

    /// The number of Raft log entries that this batch represents. Compaction can replace several consecutive batches
    /// with one empty batch. It stores the number of replaced batches, negated, as the empty batch's base sequence. In
    /// a batch without a producer ID, the base sequence is normally -1 and clients ignore it.
    pub fn entries(&self) -> u32 {
        let is_merged = self.record_count == 0 && self.producer_id < 0 && self.base_sequence < -1;
        if is_merged { self.base_sequence.unsigned_abs() } else { 1 }
    }

    /// Builds an empty batch for `count` of the emptied Raft entries that compaction merged into this batch, beginning
    /// with the entry at position `at`. Their original offset ranges are lost, so each entry gets one offset, except
    /// that the last entry of this batch gets all remaining offsets.
    pub fn part(&self, at: u32, count: u32) -> RecordBatch {
        let first = self.base_offset + i64::from(at);
        let next_offset =
            if at + count == self.entries() { self.next_offset() } else { first + i64::from(count) };
        Gap { base_offset: first, next_offset, entries: count, ..Gap::of(self) }.into_batch()
    }

    /// The ID of this batch's last Raft entry, given the ID of its first.
    pub fn last_entry(&self, first: LogId) -> LogId {
        LogId { index: first.index + u64::from(self.entries() - 1), ..first }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, TRANSACTIONAL_BIT};

    const RULES: Rules<'static> = Rules {
        open_in_snapshots: &[],
        now_ms: 1000,
        delete_retention_ms: 100,
        peers_compacted_upto: i64::MAX,
        is_aborted: &|_| false,
        is_last_of_active_producer: &|_| false,
    };

    fn batch(base: i64, codec: Codec, records: &[(&str, Option<&str>)]) -> RecordBatch {
        let mut builder = BatchBuilder::new(codec);
        for (at, (key, value)) in (0..).zip(records) {
            builder.append(500 + at, Some(key.as_bytes()), value.map(str::as_bytes), &[(b"h", Some(b"x"))]);
        }
        let mut batch = builder.build();
        batch.set_base_offset(base);
        batch.set_leader_epoch(LeaderEpoch::new(3));
        batch
    }

    fn records(batch: &RecordBatch) -> Vec<(i64, i64, String)> {
        let mut records = Vec::new();
        let mut stream = batch.stream().unwrap();
        while let Some(record) = stream.next_record() {
            let record = record.unwrap();
            assert_eq!(record.headers.len(), 1);
            records.push((
                record.offset,
                record.timestamp,
                String::from_utf8(record.key.unwrap().to_vec()).unwrap(),
            ));
        }
        records
    }

    fn filtered(keys: &OffsetMap, rules: &Rules<'_>, batch: &RecordBatch) -> Retained {
        Filter {
            keys,
            rules,
            upto: i64::MAX,
            compacted_before: 100,
            log_start: 0,
            in_transactions: HashSet::new(),
        }
        .apply(batch)
        .unwrap()
    }

    #[test]
    fn the_newest_record_of_each_key_stays_as_it_is() {
        for codec in [Codec::None, Codec::Gzip, Codec::Zstd] {
            let old = batch(10, codec, &[("a", Some("1")), ("b", Some("1")), ("c", Some("1"))]);
            let new = batch(20, codec, &[("a", Some("2")), ("b", None)]);
            let mut keys = OffsetMap::with_key_capacity(5, 1 << 20);
            assert!(keys.insert_batch(&old, 0).unwrap() && keys.insert_batch(&new, 0).unwrap());
            let Retained::Some(left) = filtered(&keys, &RULES, &old) else { panic!("one record is left") };
            assert!(left.is_crc_valid());
            assert_eq!(records(&left), [(12, 502, "c".to_owned())]);
            let (before, after) = (old.header(), left.header());
            assert_eq!((after.base_offset, after.last_offset_delta), (10, 2));
            assert_eq!((after.record_count, after.max_timestamp), (1, 502));
            assert_eq!(after.partition_leader_epoch, before.partition_leader_epoch);

            // The tombstone gets a delete horizon and is removed once that has passed.
            let Retained::Some(left) = filtered(&keys, &RULES, &new) else {
                panic!("the delete horizon is set")
            };
            assert_eq!(left.header().base_timestamp, 1100);
            assert_eq!(records(&left), records(&new));
            assert_eq!(filtered(&keys, &Rules { now_ms: 1099, ..RULES }, &left), Retained::All);
            assert_eq!(
                filtered(&keys, &Rules { now_ms: 1100, peers_compacted_upto: 21, ..RULES }, &left),
                Retained::All
            );
            let Retained::Some(left) = filtered(&keys, &Rules { now_ms: 1100, ..RULES }, &left) else {
                panic!("the tombstone is removed")
            };
            assert_eq!(records(&left), [(20, 500, "a".to_owned())]);
        }
    }

    #[test]
    fn transactions_and_sequences_stay_as_long_as_they_are_needed() {
        let mut builder = BatchBuilder::default().producer(7, 1, 40).attributes(TRANSACTIONAL_BIT);
        builder.append(0, Some(b"a"), Some(b"1"), &[]).append(0, None, Some(b"without a key"), &[]);
        let data = builder.build();
        let mut marker = Marker { commits: true, coordinator_epoch: 1 }.into_batch(7, 1, 0);
        marker.set_base_offset(2);
        let mut later = batch(3, Codec::None, &[("a", Some("2"))]);
        later.set_leader_epoch(LeaderEpoch::new(0));
        let mut keys = OffsetMap::with_key_capacity(5, 1 << 20);
        assert!(keys.insert_batch(&later, 0).unwrap());

        let aborted = Rules { is_aborted: &|_| true, ..RULES };
        assert_eq!(filtered(&OffsetMap::with_key_capacity(1, 0), &aborted, &data), Retained::Nothing);
        let Retained::Some(left) = filtered(&OffsetMap::with_key_capacity(1, 0), &RULES, &data) else {
            panic!("the key")
        };
        assert_eq!(left.header().record_count, 1);

        // The first pass removes the transaction's records. Only the next pass gives the marker a delete horizon.
        let mut filter = Filter {
            keys: &keys,
            rules: &RULES,
            upto: i64::MAX,
            compacted_before: 100,
            log_start: 0,
            in_transactions: HashSet::new(),
        };
        assert_eq!(filter.apply(&data), Ok(Retained::Nothing));
        assert_eq!(filter.apply(&marker), Ok(Retained::All));
        let Ok(Retained::Some(dated)) = filter.apply(&marker) else { panic!("the delete horizon is set") };
        assert_eq!(Marker::read(&dated), Marker::read(&marker));
        assert_eq!(filter.apply(&dated), Ok(Retained::All));
        assert_eq!(filtered(&keys, &Rules { now_ms: 1100, ..RULES }, &dated), Retained::Nothing);
        let open = OpenInSnapshot { snapshot_offset: dated.base_offset(), producer_id: 7 };
        let in_snapshot = Rules { now_ms: 1100, open_in_snapshots: &[open], ..RULES };
        assert_eq!(filtered(&keys, &in_snapshot, &dated), Retained::All);
        let lagging = Rules { now_ms: 1100, peers_compacted_upto: 3, ..RULES };
        assert_eq!(
            filtered(&keys, &lagging, &dated),
            Retained::All,
            "a replica has compacted the marker, but not the later record"
        );
        let abort = Marker { commits: false, coordinator_epoch: 1 }.into_batch(7, 1, 0);
        assert_eq!(filtered(&keys, &RULES, &abort), Retained::All);

        // An empty batch preserves the last sequence number of an active producer.
        let live = Rules { is_last_of_active_producer: &|_| true, ..RULES };
        let Retained::Some(left) = filtered(&keys, &live, &data) else { panic!("the sequence stays") };
        let header = left.header();
        assert_eq!((header.record_count, header.last_sequence(), left.size()), (0, 41, HEADER_BYTES));
        assert_eq!(filtered(&keys, &live, &left), Retained::All);
        assert_eq!(filtered(&keys, &RULES, &left), Retained::Nothing);
    }

    #[test]
    fn an_emptied_batch_names_no_codec() {
        let mut keys = OffsetMap::with_key_capacity(5, 1 << 20);
        assert!(keys.insert_batch(&batch(9, Codec::None, &[("a", Some("2"))]), 0).unwrap());
        let live = Rules { is_last_of_active_producer: &|_| true, ..RULES };
        for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
            let mut builder = BatchBuilder::new(codec).producer(7, 1, 40);
            builder.append(0, Some(b"a"), Some(b"1"), &[]);
            let data = builder.build();
            let Retained::Some(emptied) = filtered(&keys, &live, &data) else { panic!("the sequence stays") };
            assert_eq!((emptied.header().codec(), emptied.size()), (Ok(Codec::None), HEADER_BYTES));
            let older =
                finish(BatchHeader { attributes: data.header().attributes, ..emptied.header() }, Vec::new());
            assert!(keys.insert_batch(&older, 0).unwrap());
            assert_eq!(older.records_in(&mut compression::RecordDecompressor::default()).unwrap().count(), 0);
            assert_eq!(filtered(&keys, &live, &older), Retained::Some(emptied));
        }
    }

    #[test]
    fn the_offset_map_is_bounded() {
        let mut keys = OffsetMap::with_key_capacity(1_000_000, 24 * 1000);
        let taken = (0..2000)
            .take_while(|number: &i64| keys.insert(keys.hash(&number.to_be_bytes()), *number))
            .count();
        assert_eq!(taken, 800);
        assert!(keys.insert(keys.hash(&0_i64.to_be_bytes()), 5000), "a known key needs no new slot");
        assert_eq!(keys.last(keys.hash(&0_i64.to_be_bytes())), Some(5000));
        assert_eq!(keys.last(keys.hash(&900_i64.to_be_bytes())), None);
    }

    #[test]
    fn one_batch_stands_for_many() {
        let first = Gap::of(&batch(10, Codec::None, &[("a", None), ("b", None)]).header());
        let second = Gap::of(&batch(12, Codec::None, &[("a", None), ("b", None), ("c", None)]).header());
        let both = first.merged_with(second).unwrap().into_batch();
        assert!(both.is_crc_valid());
        let header = both.header();
        assert_eq!((header.entries(), header.base_offset, header.next_offset()), (2, 10, 15));
        let entries = [0, 1].map(|at| header.part(at, 1).header());
        assert_eq!(
            entries.map(|it| (it.entries(), it.base_offset, it.next_offset())),
            [(1, 10, 11), (1, 11, 15)]
        );
        assert!(
            first.merged_with(Gap { epoch: LeaderEpoch::new(4), ..second }).is_none(),
            "batches of different terms are not merged"
        );
    }

    #[test]
    fn a_loss_stays_apart_from_emptied_batches() {
        let loss = Gap::of(&Gap::loss(10, 20, LeaderEpoch::NONE).into_batch().header());
        assert!(Gap::between(5, 10).merged_with(loss).or(loss.merged_with(Gap::between(20, 25))).is_none());
        let merged = loss.merged_with(Gap::loss(20, 25, LeaderEpoch::NONE)).unwrap().into_batch();
        assert!(merged.header().part(1, 1).header().is_loss());
        assert!(follow(merged, 8).unwrap().header().is_loss());
        assert!(!Gap::between(5, 10).into_batch().header().is_loss());
    }
}
