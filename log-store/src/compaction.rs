//! Compaction: which records of a log stay, because they are the newest ones of their keys.
//!
//! ```text
//!  [ compacted before | dirty: not looked at yet | too young, or not committed, or the end of the log ]
//!                       1  `Keys` takes in the last offset of each key
//!    2  `Filter` goes through all batches, oldest first, and leaves out
//!         a record with a later one of its key          a record without key
//!         a record of an aborted transaction            a deletion whose time is over
//!  3  batches that lost all records become one batch without records (`BatchHeader::entries`)
//! ```
//! Offsets and timestamps of what stays never change. A *deletion* (a record without value) stays for `delete.retention.ms` after the
//! first compaction that meets it, so that a reader which takes less time for the whole log hears of each. Its deadline stands in the
//! batch, as in Kafka (KIP-534). It also stays until every other replica has compacted its own log that far. Else a replica that missed it, or a new one that got
//! the older record from another leader, would keep that record for ever.
//!
//! Markers of committed transactions go in the same way, once their records are gone on every replica. Those of aborted ones stay: a reader that was told of
//! an aborted transaction takes all later records of its producer for aborted until it meets the marker.
//!
//! `Keys` has a fixed size. If it has no room for all keys, it ends earlier, and the next compaction goes on there.

use std::{
    collections::HashSet,
    hash::{BuildHasher, RandomState},
};

use bytes::Bytes;

use crate::{
    BatchHeader, Marker, RecordBatch,
    batch::{
        BatchError, CODEC_MASK, DELETE_HORIZON_BIT, HEADER_BYTES, LENGTH_OVERHEAD,
        compression::{self, Codec},
        record::{Header, Record, put_record},
    },
};

/// The last offset of each key, by hashes of 128 bits. Their seeds are random, so that nobody can choose two keys with the same hash.
#[derive(Debug)]
pub(crate) struct Keys {
    /// (hash, hash, offset); -1 = free.
    slots: Vec<(u64, u64, i64)>,
    used: usize,
    hashers: [RandomState; 2],
}

impl Keys {
    /// Room for so many keys, in at most `max_bytes`.
    pub(crate) fn with_room_for(keys: u64, max_bytes: usize) -> Self {
        let most = max_bytes / size_of::<(u64, u64, i64)>();
        let slots = usize::try_from(keys.saturating_mul(3) / 2).unwrap_or(usize::MAX).clamp(64, most.max(64));
        Self { slots: vec![(0, 0, -1); slots], used: 0, hashers: [RandomState::new(), RandomState::new()] }
    }

    fn place(&self, key: &[u8]) -> (usize, (u64, u64)) {
        let hash = (self.hashers[0].hash_one(key), self.hashers[1].hash_one(key));
        let mut at = ((u128::from(hash.0) * self.slots.len() as u128) >> 64) as usize;
        loop {
            let (first, second, offset) = self.slots[at];
            if offset < 0 || (first, second) == hash {
                return (at, hash);
            }
            at = (at + 1) % self.slots.len();
        }
    }

    /// Takes in a record, which must be later than all before; `false`: there is no room.
    fn insert(&mut self, key: &[u8], offset: i64) -> bool {
        let (at, hash) = self.place(key);
        if self.slots[at].2 < 0 {
            if self.used >= self.slots.len() / 5 * 4 {
                return false;
            }
            self.used += 1;
        }
        self.slots[at] = (hash.0, hash.1, offset);
        true
    }

    fn last(&self, key: &[u8]) -> Option<i64> {
        let (at, _) = self.place(key);
        Some(self.slots[at].2).filter(|offset| *offset >= 0)
    }

    /// Takes in the records of a batch from `from` on; `false`: there is no room for all.
    pub(crate) fn take_in(&mut self, batch: &RecordBatch, from: i64) -> Result<bool, BatchError> {
        let mut records = batch.stream()?;
        while let Some(record) = records.next_record() {
            let Record { offset, key, .. } = record?;
            if offset >= from
                && let Some(key) = key
                && !self.insert(key, offset)
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// What decides, besides the keys, whether a record stays.
pub struct Rules<'a> {
    /// Wall clock, milliseconds.
    pub now_ms: i64,
    /// `delete.retention.ms`.
    pub delete_retention_ms: i64,
    /// Every other replica has compacted what is before this offset.
    pub copied_upto: i64,
    /// Whether a batch of a transaction was aborted.
    pub is_aborted: &'a dyn Fn(&BatchHeader) -> bool,
    /// Whether it is the last that the log has of a producer which may go on: its sequence has to stay.
    pub is_last_trace: &'a dyn Fn(&BatchHeader) -> bool,
}

/// What is left of a batch.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Left {
    All,
    Some(RecordBatch),
    Nothing,
}

/// Goes through a log, oldest batch first.
pub(crate) struct Filter<'a> {
    pub(crate) keys: &'a Keys,
    pub(crate) rules: &'a Rules<'a>,
    pub(crate) log_start: i64,
    /// `keys` has no record from this offset on. A deletion there must get no deadline: older records of its key are still in the log.
    pub(crate) upto: i64,
    /// The compaction before this one took its keys from below this offset.
    pub(crate) compacted_before: i64,
    /// Producers with records or sequences of a transaction whose marker comes later.
    pub(crate) in_transactions: HashSet<i64>,
}

impl Filter<'_> {
    pub(crate) fn apply(&mut self, batch: &RecordBatch) -> Result<Left, BatchError> {
        let header = batch.header();
        if header.base_offset >= self.upto {
            return Ok(Left::All);
        }
        if header.is_control() {
            return self.apply_to_marker(batch, &header);
        }
        let is_last_trace = header.has_producer() && (self.rules.is_last_trace)(&header);
        if header.is_transactional() && (header.record_count > 0 || is_last_trace) {
            self.in_transactions.insert(header.producer_id);
        }
        if header.record_count == 0 {
            return Ok(match is_last_trace {
                // as older versions wrote it
                true if header.codec()? != Codec::None => {
                    Left::Some(rewrite(batch, header.base_offset, None, |_| false)?)
                }
                true => Left::All,
                false => Left::Nothing,
            });
        }
        let (mut stay, mut deletions) = (0, false);
        if !header.is_transactional() || !(self.rules.is_aborted)(&header) {
            let mut records = batch.stream()?;
            while let Some(record) = records.next_record() {
                let record = record?;
                if self.stays(&header, &record) {
                    stay += 1;
                    deletions |= record.value.is_none();
                }
            }
        }
        let deadline = self.deadline(&header).filter(|_| deletions);
        Ok(match stay {
            0 if is_last_trace => Left::Some(rewrite(batch, header.base_offset, None, |_| false)?),
            0 => Left::Nothing,
            stay if stay == header.record_count && deadline.is_none() => Left::All,
            _ => Left::Some(rewrite(batch, header.base_offset, deadline, |it| self.stays(&header, it))?),
        })
    }

    fn stays(&self, header: &BatchHeader, record: &Record<'_>) -> bool {
        let Some(key) = record.key else { return false };
        record.offset >= self.log_start
            && self.keys.last(key).is_none_or(|last| last <= record.offset)
            && (record.value.is_some() || !self.is_over(header))
    }

    /// The deadline for what has to stay for a while; `None` if the batch has one.
    fn deadline(&self, header: &BatchHeader) -> Option<i64> {
        let deadline = self.rules.now_ms.saturating_add(self.rules.delete_retention_ms);
        (header.attributes & DELETE_HORIZON_BIT == 0).then_some(deadline)
    }

    /// Whether the deadline of a batch is over, and all replicas have compacted it.
    fn is_over(&self, header: &BatchHeader) -> bool {
        header.attributes & DELETE_HORIZON_BIT != 0
            && header.base_timestamp <= self.rules.now_ms
            && header.last_offset() < self.rules.copied_upto
    }

    fn apply_to_marker(&mut self, batch: &RecordBatch, header: &BatchHeader) -> Result<Left, BatchError> {
        let is_needed = self.in_transactions.remove(&header.producer_id)
            || !Marker::read(batch).is_ok_and(|marker| marker.commits)
            || (self.rules.is_last_trace)(header);
        // Later records have replaced the transaction's here. A replica that has not compacted as far may still have these, and a new
        // replica could get them from there and the rest of its log from here.
        let is_gone_everywhere =
            header.last_offset() < self.compacted_before && self.compacted_before <= self.rules.copied_upto;
        Ok(match self.deadline(header) {
            _ if is_needed => Left::All,
            Some(deadline) => Left::Some(rewrite(batch, header.base_offset, Some(deadline), |_| true)?),
            None if self.is_over(header) && is_gone_everywhere => Left::Nothing,
            None => Left::All,
        })
    }
}

/// A batch with some of its records, from another offset on, and with a deadline for deletions in place of its base timestamp.
fn rewrite(
    batch: &RecordBatch,
    base_offset: i64,
    deadline: Option<i64>,
    stays: impl Fn(&Record<'_>) -> bool,
) -> Result<RecordBatch, BatchError> {
    let mut header = batch.header();
    let codec = header.codec()?;
    let last = header.next_offset() - 1;
    let earlier = (header.base_offset - base_offset) as i32;
    header.base_offset = base_offset;
    let too_far = BatchError::OffsetRange {
        last_offset_delta: header.last_offset_delta,
        record_count: header.record_count,
    };
    header.last_offset_delta = i32::try_from(last - base_offset).map_err(|_| too_far)?;
    if header.base_sequence >= 0 {
        // the last sequence stays what it is
        header.base_sequence = header.base_sequence.wrapping_sub(earlier) & i32::MAX;
    }
    if let Some(deadline) = deadline {
        header.base_timestamp = deadline;
        header.attributes |= DELETE_HORIZON_BIT;
    }
    let (mut bytes, mut largest) = (Vec::new(), -1);
    header.record_count = 0;
    let mut records = batch.stream()?;
    while let Some(record) = records.next_record() {
        let record = record?;
        if !stays(&record) {
            continue;
        }
        let timestamp_delta = match header.is_log_append_time() {
            true => 0,
            false => record.timestamp.wrapping_sub(header.base_timestamp),
        };
        let headers: Vec<Header<'_>> = record.headers.collect();
        let offset_delta = (record.offset - base_offset) as i32;
        put_record(&mut bytes, offset_delta, timestamp_delta, record.key, record.value, &headers);
        header.record_count += 1;
        largest = largest.max(record.timestamp);
    }
    if !header.is_log_append_time() && header.record_count > 0 {
        header.max_timestamp = largest;
    }
    let records = match codec {
        _ if header.record_count == 0 => {
            // some clients decompress the empty payload, and fail
            header.attributes &= !CODEC_MASK;
            Vec::new()
        }
        Codec::None => bytes,
        codec => compression::deflate(codec, None, &bytes),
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

/// Batches that follow each other and lost all their records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gap {
    base_offset: i64,
    next_offset: i64,
    epoch: i32,
    entries: u32,
}

impl Gap {
    pub(crate) fn of(header: &BatchHeader) -> Self {
        Self {
            base_offset: header.base_offset,
            next_offset: header.next_offset(),
            epoch: header.partition_leader_epoch,
            entries: header.entries(),
        }
    }

    /// Both as one, if a batch can stand for them.
    pub(crate) fn and(self, next: Self) -> Option<Self> {
        let entries = self.entries.checked_add(next.entries)?;
        let is_short = next.next_offset - self.base_offset <= i64::from(i32::MAX);
        let is_one = self.epoch == next.epoch && i32::try_from(entries).is_ok() && is_short;
        is_one.then_some(Self { next_offset: next.next_offset, entries, ..self })
    }

    /// The batch that stands for them.
    pub(crate) fn into_batch(self) -> RecordBatch {
        let header = BatchHeader {
            base_offset: self.base_offset,
            batch_length: 0,
            partition_leader_epoch: self.epoch,
            crc: 0,
            attributes: 0,
            last_offset_delta: (self.next_offset - self.base_offset - 1) as i32,
            base_timestamp: -1,
            max_timestamp: -1,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -(self.entries as i32),
            record_count: 0,
        };
        finish(header, Vec::new())
    }
}

/// The batch of another replica's log as it follows here, where the next offset is `next_offset`.
///
/// Replicas compact by themselves, so they name the places between entries without records differently ([`BatchHeader::entry`]). A replica
/// that gets the entries of such a gap one after another, perhaps from several leaders, is never ahead of the true places: there each
/// entry has one offset or more. What follows the gap begins earlier here by what is missing.
///
/// # Errors
/// The records cannot be read.
pub fn follow(batch: RecordBatch, next_offset: i64) -> Result<RecordBatch, BatchError> {
    let header = batch.header();
    if header.base_offset == next_offset {
        return Ok(batch);
    }
    if header.record_count == 0 && !header.has_producer() {
        let gap = Gap::of(&header);
        let end = gap.next_offset.max(next_offset + 1);
        return Ok(Gap { base_offset: next_offset, next_offset: end, ..gap }.into_batch());
    }
    match header.base_offset > next_offset {
        true => rewrite(&batch, next_offset, None, |_| true),
        // the caller finds that it does not follow
        false => Ok(batch),
    }
}

impl BatchHeader {
    /// How many entries of Raft's log this batch stands for. Compaction puts one batch without records in the place of many, and writes their
    /// number, negated, where other batches without a producer have -1 for "no sequence". Clients look at it only where there is a producer.
    pub fn entries(&self) -> u32 {
        match self.record_count == 0 && self.producer_id < 0 && self.base_sequence < -1 {
            true => self.base_sequence.unsigned_abs(),
            false => 1,
        }
    }

    /// The batch without records that stands for entry number `at` of [`BatchHeader::entries`]: each has one offset, the last one the rest.
    /// This is how a log names the places between them, whatever the batches were that are gone.
    pub fn entry(&self, at: u32) -> RecordBatch {
        let first = self.base_offset + i64::from(at);
        let next_offset = if at + 1 == self.entries() { self.next_offset() } else { first + 1 };
        Gap { base_offset: first, next_offset, epoch: self.partition_leader_epoch, entries: 1 }.into_batch()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, TRANSACTIONAL_BIT};

    const RULES: Rules<'static> = Rules {
        now_ms: 1000,
        delete_retention_ms: 100,
        copied_upto: i64::MAX,
        is_aborted: &|_| false,
        is_last_trace: &|_| false,
    };

    fn batch(base: i64, codec: Codec, records: &[(&str, Option<&str>)]) -> RecordBatch {
        let mut builder = BatchBuilder::new(codec);
        for (at, (key, value)) in (0..).zip(records) {
            builder.append(500 + at, Some(key.as_bytes()), value.map(str::as_bytes), &[(b"h", Some(b"x"))]);
        }
        let mut batch = builder.build();
        batch.set_base_offset(base);
        batch.set_leader_epoch(3);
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

    fn filtered(keys: &Keys, rules: &Rules<'_>, batch: &RecordBatch) -> Left {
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

    /// Proves: D1, D4, D5, D6.
    #[test]
    fn the_newest_record_of_each_key_stays_as_it_is() {
        for codec in [Codec::None, Codec::Gzip, Codec::Zstd] {
            let old = batch(10, codec, &[("a", Some("1")), ("b", Some("1")), ("c", Some("1"))]);
            let new = batch(20, codec, &[("a", Some("2")), ("b", None)]);
            let mut keys = Keys::with_room_for(5, 1 << 20);
            assert!(keys.take_in(&old, 0).unwrap() && keys.take_in(&new, 0).unwrap());
            let Left::Some(left) = filtered(&keys, &RULES, &old) else { panic!("one record is left") };
            assert!(left.crc_holds());
            assert_eq!(records(&left), [(12, 502, "c".to_owned())]);
            let (before, after) = (old.header(), left.header());
            assert_eq!((after.base_offset, after.last_offset_delta), (10, 2));
            assert_eq!((after.record_count, after.max_timestamp), (1, 502));
            assert_eq!(after.partition_leader_epoch, before.partition_leader_epoch);

            // the deletion gets a deadline, and goes after it
            let Left::Some(left) = filtered(&keys, &RULES, &new) else { panic!("it has a deadline now") };
            assert_eq!(left.header().base_timestamp, 1100);
            assert_eq!(records(&left), records(&new));
            assert_eq!(filtered(&keys, &Rules { now_ms: 1099, ..RULES }, &left), Left::All);
            assert_eq!(filtered(&keys, &Rules { now_ms: 1100, copied_upto: 21, ..RULES }, &left), Left::All);
            let Left::Some(left) = filtered(&keys, &Rules { now_ms: 1100, ..RULES }, &left) else {
                panic!("the deletion goes")
            };
            assert_eq!(records(&left), [(20, 500, "a".to_owned())]);
        }
    }

    /// Proves: D7, D8, D9, T13.
    #[test]
    fn transactions_and_sequences_stay_as_long_as_they_are_needed() {
        let mut builder = BatchBuilder::default().producer(7, 1, 40).attributes(TRANSACTIONAL_BIT);
        builder.append(0, Some(b"a"), Some(b"1"), &[]).append(0, None, Some(b"without a key"), &[]);
        let data = builder.build();
        let mut marker = Marker { commits: true, coordinator_epoch: 1 }.into_batch(7, 1, 0);
        marker.set_base_offset(2);
        let mut later = batch(3, Codec::None, &[("a", Some("2"))]);
        later.set_leader_epoch(0);
        let mut keys = Keys::with_room_for(5, 1 << 20);
        assert!(keys.take_in(&later, 0).unwrap());

        let aborted = Rules { is_aborted: &|_| true, ..RULES };
        assert_eq!(filtered(&Keys::with_room_for(1, 0), &aborted, &data), Left::Nothing);
        let Left::Some(left) = filtered(&Keys::with_room_for(1, 0), &RULES, &data) else { panic!("the key") };
        assert_eq!(left.header().record_count, 1);

        // the records go, and the marker with a deadline once there were none
        let mut filter = Filter {
            keys: &keys,
            rules: &RULES,
            upto: i64::MAX,
            compacted_before: 100,
            log_start: 0,
            in_transactions: HashSet::new(),
        };
        assert_eq!(filter.apply(&data), Ok(Left::Nothing));
        assert_eq!(filter.apply(&marker), Ok(Left::All));
        let Ok(Left::Some(dated)) = filter.apply(&marker) else { panic!("it gets a deadline") };
        assert_eq!(Marker::read(&dated), Marker::read(&marker));
        assert_eq!(filter.apply(&dated), Ok(Left::All));
        assert_eq!(filtered(&keys, &Rules { now_ms: 1100, ..RULES }, &dated), Left::Nothing);
        let lagging = Rules { now_ms: 1100, copied_upto: 3, ..RULES };
        assert_eq!(
            filtered(&keys, &lagging, &dated),
            Left::All,
            "a replica has compacted the marker, but not the later record"
        );
        let abort = Marker { commits: false, coordinator_epoch: 1 }.into_batch(7, 1, 0);
        assert_eq!(filtered(&keys, &RULES, &abort), Left::All);

        // the last sequence of a producer that may go on stays, without records
        let live = Rules { is_last_trace: &|_| true, ..RULES };
        let Left::Some(left) = filtered(&keys, &live, &data) else { panic!("the sequence stays") };
        let header = left.header();
        assert_eq!((header.record_count, header.last_sequence(), left.size()), (0, 41, HEADER_BYTES));
        assert_eq!(filtered(&keys, &live, &left), Left::All);
        assert_eq!(filtered(&keys, &RULES, &left), Left::Nothing);
    }

    #[test]
    fn an_emptied_batch_names_no_codec() {
        let mut keys = Keys::with_room_for(5, 1 << 20);
        assert!(keys.take_in(&batch(9, Codec::None, &[("a", Some("2"))]), 0).unwrap());
        let live = Rules { is_last_trace: &|_| true, ..RULES };
        for codec in [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
            let mut builder = BatchBuilder::new(codec).producer(7, 1, 40);
            builder.append(0, Some(b"a"), Some(b"1"), &[]);
            let data = builder.build();
            let Left::Some(emptied) = filtered(&keys, &live, &data) else { panic!("the sequence stays") };
            assert_eq!((emptied.header().codec(), emptied.size()), (Ok(Codec::None), HEADER_BYTES));
            let older =
                finish(BatchHeader { attributes: data.header().attributes, ..emptied.header() }, Vec::new());
            assert!(keys.take_in(&older, 0).unwrap());
            assert_eq!(older.records_in(&mut compression::Inflater::default()).unwrap().count(), 0);
            assert_eq!(filtered(&keys, &live, &older), Left::Some(emptied));
        }
    }

    #[test]
    fn keys_have_a_bound() {
        let mut keys = Keys::with_room_for(1_000_000, 24 * 1000);
        let taken = (0..2000).take_while(|number: &i64| keys.insert(&number.to_be_bytes(), *number)).count();
        assert_eq!(taken, 800);
        assert!(keys.insert(&0_i64.to_be_bytes(), 5000), "a known key needs no room");
        assert_eq!(keys.last(&0_i64.to_be_bytes()), Some(5000));
        assert_eq!(keys.last(&900_i64.to_be_bytes()), None);
    }

    #[test]
    fn one_batch_stands_for_many() {
        let first = Gap::of(&batch(10, Codec::None, &[("a", None), ("b", None)]).header());
        let second = Gap::of(&batch(12, Codec::None, &[("a", None), ("b", None), ("c", None)]).header());
        let both = first.and(second).unwrap().into_batch();
        assert!(both.crc_holds());
        let header = both.header();
        assert_eq!((header.entries(), header.base_offset, header.next_offset()), (2, 10, 15));
        let entries = [0, 1].map(|at| header.entry(at).header());
        assert_eq!(
            entries.map(|it| (it.entries(), it.base_offset, it.next_offset())),
            [(1, 10, 11), (1, 11, 15)]
        );
        assert!(first.and(Gap { epoch: 4, ..second }).is_none(), "terms stay apart");
    }
}
