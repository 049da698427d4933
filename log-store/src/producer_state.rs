//! Tracks the epoch and the last five batches of each idempotent producer in a partition. A `.snapshot` file stores
//! this state as it was at the start of a segment.
//!
//! ```text
//! .snapshot: version int16 = 1, CRC-32C uint32 of the rest, row count int32, then 46 bytes per row:
//!   producerId int64  epoch int16  lastSequence int32  lastOffset int64  offsetDelta int32
//!   timestamp int64  coordinatorEpoch int32  currentTxnFirstOffset int64 (-1 = none)
//! ```
//! A producer with no batch in its current epoch has one row with lastSequence -1. The row's timestamp is 0 if the producer has written to the partition, and -1 if it is known only from a transaction marker.
//!
//! The first rows list the transactions aborted in the previous segment, with coordinatorEpoch -2, the marker's offset as lastOffset and the first record's offset as currentTxnFirstOffset. A read_committed fetch from a closed segment gets its aborted transactions from this file alone.
//!
//! The file format is identical to Kafka's. Kafka writes only one row per producer, which describes the producer's last
//! batch. After a restart, Kafka therefore rejects a retry of an earlier batch as out of order. Alluvium writes up to
//! five rows per producer, oldest first, and loads all of them. With these rows and the headers of later batches,
//! Alluvium still detects duplicates after a restart. Kafka's parser keeps only each producer's last row, which is the
//! row that Kafka would have written.
//!
//! One more row may precede a producer's five batches. It holds the sequence numbers of the older batches (see
//! [`Producer::has_older`]) as if they were one batch, with timestamp -1 and an upper bound as lastOffset. A reader
//! that keeps only a producer's last five rows loses nothing else.
//!
//! This module provides the sequence checks (`check_sequence`, `Producer::find_original` and `Producer::has_older`), but the
//! caller chooses what to check a new batch against. If the producer has batches in flight, the caller uses those.
//! Otherwise it uses `ProducerState`.
//!
//! Source: KIP-98, KIP-360; `ProducerStateManager`, `ProducerAppendInfo` of Kafka.

use std::collections::{BTreeSet, HashMap};

use crate::{BatchHeader, Marker, batch::crc32c};

/// Number of batches tracked per producer. Clients keep at most this many in flight to one broker.
pub const RECENT_BATCHES: usize = 5;
/// How far back `Producer::has_older` looks. Sequence numbers wrap around, so their other half counts as being ahead.
const MAX_OLDER_SEQUENCES: i32 = 1 << 30;

/// The first single-use producer ID. IDs from this value up are never allocated to clients, and each is used for only
/// one request. A partition therefore keeps state for only the newest `MAX_SINGLE_USE` such IDs.
pub const FIRST_SINGLE_USE: i64 = 1 << 62;
/// Maximum number of single-use producer IDs (see `FIRST_SINGLE_USE`) that a partition tracks. Tracking this many takes
/// about 10 MB.
pub const MAX_SINGLE_USE: usize = 50_000;
/// The epoch of a single-use producer whose batches must be synced even in a topic with `write.caching`. The broker moves
/// records with it, such as dead letters, and then finishes the originals.
pub const SYNCED_EPOCH: i16 = 1;

impl BatchHeader {
    /// Whether replicas sync this batch before they acknowledge it, even in a topic with `write.caching`.
    pub fn needs_sync(&self) -> bool {
        let is_single_use = self.producer_id >= FIRST_SINGLE_USE;
        self.is_transactional() || (is_single_use && self.producer_epoch == SYNCED_EPOCH)
    }
}

/// Adds to a sequence number. Sequence numbers wrap from `i32::MAX` to 0.
#[inline]
fn sequence_add(sequence: i32, delta: i32) -> i32 {
    sequence.wrapping_add(delta) & i32::MAX
}

/// Subtracts from a sequence number, wrapping from 0 to `i32::MAX`.
#[inline]
fn sequence_sub(sequence: i32, delta: i32) -> i32 {
    sequence.wrapping_sub(delta) & i32::MAX
}

/// Whether `sequence` comes before `other`, although sequence numbers wrap around.
pub fn is_behind(sequence: i32, other: i32) -> bool {
    (1..=MAX_OLDER_SEQUENCES).contains(&sequence_sub(other, sequence))
}

/// Metadata of a recently appended batch, for duplicate detection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentBatch {
    /// Sequence number of the last record.
    pub last_sequence: i32,
    /// Offset of the last record.
    pub last_offset: i64,
    /// The last offset minus the base offset.
    pub offset_delta: i32,
    /// The batch's max timestamp.
    pub timestamp: i64,
}

impl RecentBatch {
    fn of(header: &BatchHeader) -> Self {
        Self {
            last_sequence: header.last_sequence(),
            last_offset: header.last_offset(),
            offset_delta: header.last_offset_delta,
            timestamp: header.max_timestamp,
        }
    }

    /// Sequence number of the first record.
    pub fn first_sequence(&self) -> i32 {
        sequence_sub(self.last_sequence, self.offset_delta)
    }

    /// Whether the sequence numbers of `next` directly follow those of this batch.
    fn adjoins(&self, next: &Self) -> bool {
        sequence_add(self.last_sequence, 1) == next.first_sequence()
    }

    /// Offset of the first record.
    pub fn base_offset(&self) -> i64 {
        self.last_offset.wrapping_sub(i64::from(self.offset_delta))
    }
}

/// The state of one producer in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Producer {
    pub epoch: i16,
    /// Epoch of the coordinator that wrote the last marker, or -1.
    pub coordinator_epoch: i32,
    /// First offset of the producer's open transaction.
    pub transaction_start: Option<i64>,
    /// Time of the producer's last write, in milliseconds on this broker's clock.
    pub last_write_ms: i64,
    batches: [RecentBatch; RECENT_BATCHES],
    /// How many sequence numbers directly before `batches` are known to have been appended.
    older_sequences: i32,
    /// How many of `batches` are in use.
    count: u8,
    has_written: bool,
}

impl Producer {
    fn new(epoch: i16, now_ms: i64) -> Self {
        Self {
            epoch,
            coordinator_epoch: -1,
            transaction_start: None,
            last_write_ms: now_ms,
            batches: Default::default(),
            older_sequences: 0,
            count: 0,
            has_written: false,
        }
    }

    /// Recent batches of the current epoch, oldest first.
    pub fn batches(&self) -> &[RecentBatch] {
        &self.batches[..usize::from(self.count)]
    }

    /// Sequence of the last record under the current epoch, or -1.
    pub fn last_sequence(&self) -> i32 {
        self.batches().last().map_or(-1, |batch| batch.last_sequence)
    }

    pub fn newest_sequence(&self) -> NewestSequence {
        NewestSequence { epoch: self.epoch, last_sequence: self.last_sequence() }
    }

    /// Finds the recent batch of which this one is a retry, which must not be appended again.
    ///
    /// A transactional batch can only repeat one of its own transaction. After an abort, librdkafka gives the sequence
    /// numbers of a batch whose response was lost to the next transaction.
    pub fn find_original(&self, header: &BatchHeader) -> Option<RecentBatch> {
        if header.producer_epoch != self.epoch {
            return None;
        }

        let has_same_sequences = |batch: &&RecentBatch| {
            batch.first_sequence() == header.base_sequence && batch.last_sequence == header.last_sequence()
        };
        let original = *self.batches().iter().find(has_same_sequences)?;
        if header.is_transactional() && original.last_offset < self.transaction_start? {
            return None;
        }
        Some(original)
    }

    /// Whether this batch's sequence numbers were all appended before the recent batches, so that it is a duplicate
    /// whose offset is no longer known. While a request waits at a former leader, its producer can send any number of
    /// batches to the new one.
    ///
    /// A low sequence number alone is no proof, because an unknown producer may begin at any sequence. A transactional
    /// producer retries only within its open transaction, so older transactions do not count. Neither does sequence 0:
    /// it may be new records of a client that has dropped its state for the partition (see
    /// [`ProducerState::note_restart`]).
    pub fn has_older(&self, header: &BatchHeader) -> bool {
        let Some(oldest) = self.batches().first() else { return false };
        let can_be_retry = header.producer_epoch == self.epoch
            && header.base_sequence > 0
            && header.is_transactional() == self.transaction_start.is_some();
        if !can_be_retry {
            return false;
        }

        let distance = sequence_sub(oldest.first_sequence(), header.base_sequence);
        let ends_before_recent = header.last_offset_delta < distance;
        let begins_within_older = distance <= self.older_sequences;
        ends_before_recent && begins_within_older && self.has_contiguous_sequences()
    }

    fn has_contiguous_sequences(&self) -> bool {
        self.batches().is_sorted_by(RecentBatch::adjoins)
    }

    /// The older sequence numbers as a row of the `.snapshot` file. `remember` turns the row back into their count.
    fn older_row(&self) -> Option<RecentBatch> {
        if self.older_sequences <= 0 {
            return None;
        }

        let oldest = self.batches().first()?;
        Some(RecentBatch {
            last_sequence: sequence_sub(oldest.first_sequence(), 1),
            last_offset: oldest.base_offset().wrapping_sub(1),
            offset_delta: self.older_sequences - 1,
            timestamp: -1,
        })
    }

    /// Whether this producer is known only from transaction markers. A producer that has written a batch is not, even
    /// if that batch had no sequence number or belonged to an earlier epoch.
    pub fn is_marker_only(&self) -> bool {
        !self.has_written
    }

    /// Makes `batch` the newest of the recent batches.
    fn remember(&mut self, batch: RecentBatch) {
        if usize::from(self.count) == RECENT_BATCHES {
            self.evict_oldest_batch();
        }

        self.batches[usize::from(self.count)] = batch;
        self.count += 1;
    }

    /// Removes the oldest of the recent batches, and counts its sequence numbers in `older_sequences`. That count starts
    /// again after a gap in the sequence numbers, and after a batch from before the open transaction.
    fn evict_oldest_batch(&mut self) {
        let [oldest, next, ..] = self.batches;
        let precedes_transaction = self.transaction_start.is_some_and(|start| oldest.last_offset < start);
        if oldest.adjoins(&next) && !precedes_transaction {
            let older = self.older_sequences.saturating_add(oldest.offset_delta).saturating_add(1);
            self.older_sequences = older.clamp(0, MAX_OLDER_SEQUENCES);
        } else {
            self.older_sequences = 0;
        }

        self.batches.rotate_left(1);
        self.count -= 1;
    }

    /// Forgets the sequence numbers if the epoch changes.
    fn enter_epoch(&mut self, epoch: i16) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.count = 0;
            self.older_sequences = 0;
        }
    }
}

/// The result of validating a batch's producer epoch and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SequenceCheck {
    InOrder,
    /// The sequence number is not the expected one (OUT_OF_ORDER_SEQUENCE_NUMBER).
    OutOfOrder {
        expected: i32,
    },
    /// The producer has a newer epoch (INVALID_PRODUCER_EPOCH).
    Fenced {
        current: i16,
    },
}

/// Where a producer's newest batch ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewestSequence {
    pub epoch: i16,
    /// -1 if the epoch has no batch yet.
    pub last_sequence: i32,
}

/// Checks a batch's epoch and first sequence number. `newest` is `None` for an unknown producer, which may begin with
/// any sequence. A producer becomes unknown when it expires or its records are deleted. A new epoch must begin at
/// sequence 0.
pub fn check_sequence(newest: Option<NewestSequence>, epoch: i16, first_sequence: i32) -> SequenceCheck {
    let Some(NewestSequence { epoch: current, last_sequence }) = newest else {
        return SequenceCheck::InOrder;
    };
    if epoch < current {
        return SequenceCheck::Fenced { current };
    }

    let expected = if epoch > current { 0 } else { sequence_add(last_sequence, 1) };
    if first_sequence == expected { SequenceCheck::InOrder } else { SequenceCheck::OutOfOrder { expected } }
}

/// A transaction that a marker ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndedTransaction {
    pub producer_id: i64,
    /// Offset of the transaction's first record.
    pub first_offset: i64,
    /// Offset of the marker.
    pub last_offset: i64,
}

/// An aborted transaction as a fetch reports it. A consumer skips the producer's batches from `first_offset` up to its
/// next marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTransaction {
    pub producer_id: i64,
    pub first_offset: i64,
}

impl From<EndedTransaction> for AbortedTransaction {
    fn from(aborted: EndedTransaction) -> Self {
        Self { producer_id: aborted.producer_id, first_offset: aborted.first_offset }
    }
}

/// A producer with an offset at which it wrote. Ordered by offset first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ProducerAt {
    offset: i64,
    producer_id: i64,
}

/// The state of one partition's producers, after applying the partition's log up to some point.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerState {
    producers: HashMap<i64, Producer>,
    /// How many of `producers` are not marker-only.
    writers: usize,
    /// Open transactions, each at its first offset.
    open: BTreeSet<ProducerAt>,
    /// The producers whose ID is used for only one request, each at the offset of its first write. Sorting by offset
    /// lets the oldest be evicted first.
    single_use: BTreeSet<ProducerAt>,
    /// Transactions aborted since [`ProducerState::begin_segment`], in the order of their markers.
    aborted: Vec<EndedTransaction>,
}

impl ProducerState {
    pub fn get(&self, producer_id: i64) -> Option<&Producer> {
        self.producers.get(&producer_id)
    }

    pub fn len(&self) -> usize {
        self.producers.len()
    }

    pub fn is_empty(&self) -> bool {
        self.producers.is_empty()
    }

    /// The number of producers that have written a batch. The others are known only from transaction markers.
    pub fn writers(&self) -> usize {
        self.writers
    }

    /// All producers with their IDs, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Producer)> {
        self.producers.iter().map(|(id, producer)| (*id, producer))
    }

    /// Updates the producer state with a batch. The batch is already in the log, so it is not validated. Ignores
    /// batches without a producer ID. Also ignores transaction markers, which [`ProducerState::end_transaction`]
    /// handles.
    pub fn apply(&mut self, header: &BatchHeader, now_ms: i64) {
        if !header.has_producer() || header.is_control() {
            return;
        }

        let epoch = header.producer_epoch;
        self.track_if_single_use(header.producer_id, header.last_offset());
        let producer =
            self.producers.entry(header.producer_id).or_insert_with(|| Producer::new(epoch, now_ms));
        producer.enter_epoch(epoch);
        producer.last_write_ms = producer.last_write_ms.max(now_ms);
        if !producer.has_written {
            producer.has_written = true;
            self.writers += 1;
        }

        // A batch that compaction has emptied belongs to a transaction that has ended. Its marker may be gone from the
        // replica that the rest of the log is copied from.
        let is_emptied = header.record_count <= 0;
        if header.is_transactional() && !is_emptied && producer.transaction_start.is_none() {
            producer.transaction_start = Some(header.base_offset);
            producer.older_sequences = 0;
            self.open.insert(ProducerAt { offset: header.base_offset, producer_id: header.producer_id });
        }

        if header.base_sequence >= 0 {
            producer.remember(RecentBatch::of(header));
        }
    }

    /// Records that a producer has sent sequence 0. If its epoch is in use, it may have begun to count again, as franz-go
    /// does after purging a topic. Its next batches then hold new records under old sequence numbers.
    pub fn note_restart(&mut self, producer_id: i64, epoch: i16) {
        if let Some(producer) = self.producers.get_mut(&producer_id)
            && producer.epoch == epoch
        {
            producer.older_sequences = 0;
        }
    }

    /// Starts tracking `producer_id` if it is a new single-use ID (an ID used for only one request). If
    /// `MAX_SINGLE_USE` IDs are already tracked, evicts the oldest one.
    fn track_if_single_use(&mut self, producer_id: i64, offset: i64) {
        if producer_id < FIRST_SINGLE_USE || self.producers.contains_key(&producer_id) {
            return;
        }

        if self.single_use.len() >= MAX_SINGLE_USE {
            self.evict_oldest_single_use();
        }
        self.single_use.insert(ProducerAt { offset, producer_id });
    }

    /// Stops tracking the oldest single-use ID, and removes its producer unless that has an open transaction.
    fn evict_oldest_single_use(&mut self) {
        let Some(oldest) = self.single_use.pop_first() else { return };
        let Some(producer) = self.producers.get(&oldest.producer_id) else { return };
        if producer.transaction_start.is_some() {
            return;
        }

        if producer.has_written {
            self.writers -= 1;
        }
        self.producers.remove(&oldest.producer_id);
    }

    /// Applies a control batch that ends a transaction. `marker` is the batch's commit or abort marker.
    pub fn end_transaction(&mut self, header: &BatchHeader, marker: Marker, now_ms: i64) {
        let BatchHeader { producer_id, producer_epoch: epoch, .. } = *header;
        let producer = self.producers.entry(producer_id).or_insert_with(|| Producer::new(epoch, now_ms));
        producer.enter_epoch(epoch);
        producer.coordinator_epoch = marker.coordinator_epoch;
        producer.last_write_ms = producer.last_write_ms.max(now_ms);

        let Some(first_offset) = producer.transaction_start.take() else { return };
        self.open.remove(&ProducerAt { offset: first_offset, producer_id });
        if !marker.commits {
            self.aborted.push(EndedTransaction {
                producer_id,
                first_offset,
                last_offset: header.last_offset(),
            });
        }
    }

    /// First offset of the earliest open transaction; nothing from there on is stable.
    pub fn first_unstable_offset(&self) -> Option<i64> {
        self.open.first().map(|transaction| transaction.offset)
    }

    /// Closes the transactions that have ended in `later`, a later state of the same log. Their remaining batches, if
    /// any, open them again.
    pub fn close_ended(&mut self, later: &Self) {
        for ended in self.open.extract_if(.., |transaction| !later.open.contains(transaction)) {
            if let Some(producer) = self.producers.get_mut(&ended.producer_id) {
                producer.transaction_start = None;
            }
        }
    }

    /// The transactions that were aborted since [`ProducerState::begin_segment`].
    pub fn aborted(&self) -> &[EndedTransaction] {
        &self.aborted
    }

    /// Called on a segment roll. Returns the list of aborted transactions and clears it. The new segment's snapshot
    /// file already contains these transactions.
    pub fn begin_segment(&mut self) -> Vec<EndedTransaction> {
        std::mem::take(&mut self.aborted)
    }

    /// Removes producers that wrote nothing since `before_ms`, except those with an open transaction and those for which
    /// `keep` returns `true`.
    pub fn expire(&mut self, before_ms: i64, mut keep: impl FnMut(i64) -> bool) {
        self.retain(|id, producer| producer.last_write_ms >= before_ms || keep(id));
    }

    /// Keeps the producers that have an open transaction, and those for which `keep` returns `true`.
    pub fn retain(&mut self, mut keep: impl FnMut(i64, &Producer) -> bool) {
        self.producers.retain(|id, producer| producer.transaction_start.is_some() || keep(*id, producer));
        self.writers = self.producers.values().filter(|producer| producer.has_written).count();
        self.producers.shrink_to(self.producers.len() * 3 / 2);
        self.single_use.retain(|tracked| self.producers.contains_key(&tracked.producer_id));
    }

    /// Forgets all producers, also those with an open transaction. Consumers still need the aborted transactions.
    pub fn reset(&mut self) {
        *self = Self { aborted: std::mem::take(&mut self.aborted), ..Self::default() };
    }

    /// Serializes the state as a `.snapshot` file.
    pub fn to_snapshot(&self) -> Vec<u8> {
        let mut producers: Vec<_> = self.producers.iter().collect();
        producers.sort_unstable_by_key(|(id, _)| **id);
        let producer_rows: usize =
            producers.iter().map(|(id, producer)| rows_of(**id, producer).count()).sum();
        let row_count = producer_rows + self.aborted.len();

        let mut bytes = Vec::with_capacity(HEAD_BYTES + row_count * ROW_BYTES);
        bytes.extend_from_slice(&SNAPSHOT_VERSION.to_be_bytes());
        bytes.extend_from_slice(&[0; 4]); // the CRC, which is filled in below
        bytes.extend_from_slice(&(row_count as i32).to_be_bytes());

        for aborted in &self.aborted {
            SnapshotRow::of_aborted(aborted).encode(&mut bytes);
        }
        for (id, producer) in producers {
            for row in rows_of(*id, producer) {
                row.encode(&mut bytes);
            }
        }

        let crc = crc32c(&bytes[CRC_FROM..]);
        bytes[CRC_AT..CRC_FROM].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    /// Reads a `.snapshot` file. The file does not store when each producer last wrote, so that time is set to
    /// `now_ms`.
    ///
    /// # Errors
    /// The bytes are not a complete, intact snapshot of a known version. The caller can use an earlier snapshot, because
    /// these files are only caches.
    pub fn from_snapshot(bytes: &[u8], now_ms: i64) -> Result<Self, SnapshotError> {
        let mut state = Self::default();
        for row in SnapshotRow::read_all(bytes)? {
            match row.aborted_transaction() {
                Some(aborted) => state.aborted.push(aborted),
                None => state.load_producer_row(&row, now_ms),
            }
        }

        // Only a producer's last row tells whether it has an open transaction.
        for (&producer_id, producer) in &state.producers {
            if let Some(offset) = producer.transaction_start {
                state.open.insert(ProducerAt { offset, producer_id });
            }
        }
        Ok(state)
    }

    fn load_producer_row(&mut self, row: &SnapshotRow, now_ms: i64) {
        self.track_if_single_use(row.producer_id, row.batch.last_offset);
        let producer =
            self.producers.entry(row.producer_id).or_insert_with(|| Producer::new(row.epoch, now_ms));
        producer.enter_epoch(row.epoch);
        producer.coordinator_epoch = row.coordinator_epoch;
        producer.transaction_start = row.transaction_start;

        // A row without a batch has timestamp 0 if its producer has written, and -1 otherwise.
        let has_batch = row.batch.last_sequence >= 0;
        let has_written = has_batch || row.batch.timestamp >= 0 || row.transaction_start.is_some();
        if has_written && !producer.has_written {
            producer.has_written = true;
            self.writers += 1;
        }

        if has_batch {
            producer.remember(row.batch);
        }
    }
}

/// A producer's rows in the `.snapshot` file, oldest first. Only the last one has the open transaction. A producer with
/// no batch in its current epoch gets one placeholder with sequence -1.
fn rows_of(producer_id: i64, producer: &Producer) -> impl Iterator<Item = SnapshotRow> {
    let batches = if producer.count > 0 {
        producer.batches()
    } else if producer.has_written {
        &[RecentBatch { timestamp: 0, ..NO_BATCH }]
    } else {
        &[NO_BATCH]
    };

    let row = move |batch, transaction_start| SnapshotRow {
        producer_id,
        epoch: producer.epoch,
        batch,
        coordinator_epoch: producer.coordinator_epoch,
        transaction_start,
    };
    let older = producer.older_row().map(|batch| row(batch, None));
    let recent = batches.iter().enumerate().map(move |(index, batch)| {
        let is_last = index + 1 == batches.len();
        row(*batch, if is_last { producer.transaction_start } else { None })
    });
    older.into_iter().chain(recent)
}

/// Placeholder for a snapshot row without a batch.
const NO_BATCH: RecentBatch =
    RecentBatch { last_sequence: -1, last_offset: -1, offset_delta: 0, timestamp: -1 };
/// Sentinel coordinator epoch that marks a row as an aborted transaction.
const ABORTED: i32 = -2;
const SNAPSHOT_VERSION: i16 = 1;
const CRC_AT: usize = 2;
const ROW_COUNT_AT: usize = 6;
/// The CRC covers everything from here to the end of the file.
const CRC_FROM: usize = ROW_COUNT_AT;
const HEAD_BYTES: usize = 10;
const ROW_BYTES: usize = 46;

/// A row of a `.snapshot` file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotRow {
    pub producer_id: i64,
    pub epoch: i16,
    /// One of the producer's recent batches.
    pub batch: RecentBatch,
    /// Epoch of the coordinator that wrote the last marker, or -1.
    pub coordinator_epoch: i32,
    /// First offset of the producer's open transaction.
    pub transaction_start: Option<i64>,
}

/// Why a `.snapshot` file cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The size of the file does not match the number of rows that it states.
    #[error("{bytes} bytes do not hold {rows} rows")]
    Size {
        /// The file size.
        bytes: u64,
        /// The row count in the header.
        rows: i32,
    },
    /// Unsupported format version.
    #[error("unsupported snapshot version {version}; expected 1")]
    Version { version: i16 },
    /// CRC mismatch.
    #[error("stored CRC {stored:08x}, computed {computed:08x}")]
    Crc { stored: u32, computed: u32 },
}

impl SnapshotRow {
    /// Parses all rows, in file order.
    ///
    /// # Errors
    /// The bytes are not a whole, intact snapshot of a known version.
    pub fn read_all(bytes: &[u8]) -> Result<impl Iterator<Item = Self> + '_, SnapshotError> {
        let wrong_size = |rows| SnapshotError::Size { bytes: bytes.len() as u64, rows };
        let head: &[u8; HEAD_BYTES] = bytes.first_chunk().ok_or(wrong_size(0))?;

        let version = i16::from_be_bytes(field_at(head, 0));
        if version != SNAPSHOT_VERSION {
            return Err(SnapshotError::Version { version });
        }

        let stored = u32::from_be_bytes(field_at(head, CRC_AT));
        let computed = crc32c(&bytes[CRC_FROM..]);
        if stored != computed {
            return Err(SnapshotError::Crc { stored, computed });
        }

        let rows = i32::from_be_bytes(field_at(head, ROW_COUNT_AT));
        let expected_bytes = usize::try_from(rows).ok().and_then(|rows| rows.checked_mul(ROW_BYTES));
        let body = &bytes[HEAD_BYTES..];
        if expected_bytes != Some(body.len()) {
            return Err(wrong_size(rows));
        }

        Ok(body.as_chunks::<ROW_BYTES>().0.iter().map(|row| Self::decode(row)))
    }

    fn of_aborted(aborted: &EndedTransaction) -> Self {
        Self {
            producer_id: aborted.producer_id,
            epoch: -1,
            batch: RecentBatch { last_offset: aborted.last_offset, ..NO_BATCH },
            coordinator_epoch: ABORTED,
            transaction_start: Some(aborted.first_offset),
        }
    }

    /// The inverse of `of_aborted`; `None` for a producer's row.
    fn aborted_transaction(&self) -> Option<EndedTransaction> {
        if self.coordinator_epoch != ABORTED {
            return None;
        }

        Some(EndedTransaction {
            producer_id: self.producer_id,
            first_offset: self.transaction_start?,
            last_offset: self.batch.last_offset,
        })
    }

    fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.extend_from_slice(&self.producer_id.to_be_bytes());
        bytes.extend_from_slice(&self.epoch.to_be_bytes());
        bytes.extend_from_slice(&self.batch.last_sequence.to_be_bytes());
        bytes.extend_from_slice(&self.batch.last_offset.to_be_bytes());
        bytes.extend_from_slice(&self.batch.offset_delta.to_be_bytes());
        bytes.extend_from_slice(&self.batch.timestamp.to_be_bytes());
        bytes.extend_from_slice(&self.coordinator_epoch.to_be_bytes());
        bytes.extend_from_slice(&self.transaction_start.unwrap_or(-1).to_be_bytes());
    }

    fn decode(row: &[u8]) -> Self {
        let transaction_start = i64::from_be_bytes(field_at(row, 38));
        Self {
            producer_id: i64::from_be_bytes(field_at(row, 0)),
            epoch: i16::from_be_bytes(field_at(row, 8)),
            batch: RecentBatch {
                last_sequence: i32::from_be_bytes(field_at(row, 10)),
                last_offset: i64::from_be_bytes(field_at(row, 14)),
                offset_delta: i32::from_be_bytes(field_at(row, 22)),
                timestamp: i64::from_be_bytes(field_at(row, 26)),
            },
            coordinator_epoch: i32::from_be_bytes(field_at(row, 34)),
            transaction_start: (transaction_start >= 0).then_some(transaction_start),
        }
    }
}

fn field_at<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[at..at + N]);
    field
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, TRANSACTIONAL_BIT, compression::Codec};

    const NOW: i64 = 1_700_000_000_000;

    fn header(producer: i64, epoch: i16, sequence: i32, records: i32, base_offset: i64) -> BatchHeader {
        let mut builder = BatchBuilder::new(Codec::None).producer(producer, epoch, sequence);
        for record in 0..records {
            builder.append(NOW + i64::from(record), None, None, &[]);
        }
        let mut batch = builder.build();
        batch.set_base_offset(base_offset);
        batch.header()
    }

    fn newest(state: &ProducerState, producer: i64) -> Option<NewestSequence> {
        state.get(producer).map(Producer::newest_sequence)
    }

    #[test]
    fn only_the_newest_single_use_ids_are_kept() {
        let (mut state, max) = (ProducerState::default(), MAX_SINGLE_USE as i64);
        state.apply(&header(7, 0, 0, 1, 0), NOW);
        for offset in 1..=max {
            state.apply(&header(i64::MAX - offset, 0, 0, 1, offset), NOW);
        }
        let mut state = ProducerState::from_snapshot(&state.to_snapshot(), NOW).unwrap();
        state.apply(&header(FIRST_SINGLE_USE, 0, 0, 1, max + 1), NOW);
        assert_eq!([7, i64::MAX - 1, i64::MAX - 2].map(|id| state.get(id).is_some()), [true, false, true]);
    }

    #[test]
    fn sequences_follow_kafkas_rules() {
        use SequenceCheck::{Fenced, InOrder, OutOfOrder};
        for (newest, epoch, first, expected) in [
            (None, 0, 0, InOrder),
            (None, 3, 77, InOrder),
            (Some((1, 9)), 1, 10, InOrder),
            (Some((1, 9)), 1, 9, OutOfOrder { expected: 10 }),
            (Some((1, 9)), 1, 11, OutOfOrder { expected: 10 }),
            (Some((1, 9)), 1, 0, OutOfOrder { expected: 10 }),
            (Some((1, 9)), 2, 0, InOrder),
            (Some((1, 9)), 2, 10, OutOfOrder { expected: 0 }),
            (Some((1, 9)), 0, 10, Fenced { current: 1 }),
            (Some((1, i32::MAX)), 1, 0, InOrder),
            (Some((1, i32::MAX)), 1, 1, OutOfOrder { expected: 0 }),
            (Some((1, -1)), 1, 0, InOrder),
            (Some((1, -1)), 1, 5, OutOfOrder { expected: 0 }),
        ] {
            let newest = newest.map(|(epoch, last_sequence)| NewestSequence { epoch, last_sequence });
            assert_eq!(check_sequence(newest, epoch, first), expected, "{newest:?} {epoch} {first}");
        }
    }

    #[test]
    fn five_batches_are_remembered() {
        let mut state = ProducerState::default();
        let mut sequence = i32::MAX - 10;
        let mut batches = Vec::new();
        for batch in 0..8 {
            let header = header(7, 1, sequence, 3, batch * 10);
            assert_eq!(check_sequence(newest(&state, 7), 1, sequence), SequenceCheck::InOrder);
            state.apply(&header, NOW);
            batches.push(header);
            sequence = sequence.wrapping_add(3) & i32::MAX;
        }
        assert!(batches.iter().any(|header| header.last_sequence() < header.base_sequence));
        let producer = state.get(7).unwrap();
        for (at, header) in batches.iter().enumerate() {
            let found = producer.find_original(header);
            assert_eq!(
                found.map(|batch| batch.base_offset()),
                (at >= 3).then_some(header.base_offset),
                "{at}"
            );
            assert_eq!(found.map(|batch| batch.timestamp), (at >= 3).then_some(NOW + 2));
            assert_eq!(producer.find_original(&BatchHeader { producer_epoch: 0, ..*header }), None);
            assert_eq!(producer.find_original(&BatchHeader { last_offset_delta: 1, ..*header }), None);
        }
    }

    /// The positions of the batches that `has_older` reports. A snapshot must give the same answer.
    fn older(state: &ProducerState, batches: &[BatchHeader]) -> Vec<usize> {
        let restarted = ProducerState::from_snapshot(&state.to_snapshot(), NOW).unwrap();
        let [live, restarted] = [state, &restarted].map(|state| {
            (0..batches.len()).filter(|at| state.get(7).unwrap().has_older(&batches[*at])).collect::<Vec<_>>()
        });
        assert_eq!(live, restarted);
        live
    }

    #[test]
    fn only_appended_sequences_are_older() {
        for start in [0, 77, i32::MAX - 3, i32::MAX - 4, i32::MAX - 10] {
            let sequence = |record: i32| start.wrapping_add(record) & i32::MAX;
            let batches: Vec<BatchHeader> =
                (0..20).map(|at| header(7, 1, sequence(at * 3), 3, i64::from(at) * 10)).collect();
            let mut state = ProducerState::default();
            for batch in &batches[1..9] {
                state.apply(batch, NOW);
            }
            assert_eq!(older(&state, &batches), [1, 2, 3], "{start}");
            let overlaps = [header(7, 1, sequence(2), 3, 0), header(7, 1, sequence(10), 3, 0)];
            let other_epochs = [header(7, 0, sequence(3), 3, 0), header(7, 2, sequence(3), 3, 0)];
            assert_eq!(older(&state, &[overlaps, other_epochs].concat()), [0; 0], "{start}");
            // Compaction or a repair has removed batch 9.
            state.apply(&batches[10], NOW);
            assert_eq!(older(&state, &batches), [0; 0], "{start}");
            for batch in &batches[11..17] {
                state.apply(batch, NOW);
            }
            assert_eq!(older(&state, &batches), [10, 11], "{start}");
            state.apply(&header(7, 2, 0, 1, 200), NOW);
            assert_eq!(older(&state, &[header(7, 2, i32::MAX, 1, 0)]), [0; 0], "{start}");
        }
    }

    #[test]
    fn a_sequence_that_is_ahead_is_not_older_after_a_wrap_around() {
        let mut state = ProducerState::default();
        for at in 0..100 {
            let batch = header(7, 1, (at % 64) << 25, 1, i64::from(at) << 25);
            state.apply(&BatchHeader { last_offset_delta: (1 << 25) - 1, ..batch }, NOW);
        }
        let batches = [30, 37, 36].map(|at| header(7, 1, at << 25, 1, 0));
        assert_eq!(older(&state, &batches), [0]);
    }

    #[test]
    fn only_batches_of_the_open_transaction_are_older() {
        let batches: Vec<BatchHeader> = (0..15)
            .map(|at| {
                let batch = header(7, 1, at, 1, i64::from(at) * 2);
                BatchHeader { attributes: batch.attributes | TRANSACTIONAL_BIT, ..batch }
            })
            .collect();
        let mut state = ProducerState::default();
        for batch in &batches[..7] {
            state.apply(batch, NOW);
        }
        assert_eq!(older(&state, &batches), [1]);
        state.end_transaction(&header(7, 1, -1, 1, 13), Marker { commits: false, coordinator_epoch: 0 }, NOW);
        for batch in &batches[7..13] {
            assert_eq!(older(&state, &batches), [0; 0]);
            state.apply(batch, NOW);
        }
        assert_eq!(older(&state, &batches), [7]);
    }

    #[test]
    fn a_new_epoch_forgets_the_batches_of_the_old_one() {
        let mut state = ProducerState::default();
        state.apply(&header(7, 1, 0, 2, 0), NOW);
        state.apply(&header(7, 2, 0, 1, 2), NOW);
        let producer = state.get(7).unwrap();
        assert_eq!((producer.epoch, producer.last_sequence(), producer.batches().len()), (2, 0, 1));
        assert_eq!(producer.find_original(&header(7, 1, 0, 2, 0)), None);
    }

    #[test]
    fn producers_expire_by_their_last_write() {
        let mut state = ProducerState::default();
        state.apply(&header(1, 0, 0, 1, 0), 100);
        state.apply(&header(2, 0, 0, 1, 1), 200);
        state.apply(&header(3, 0, 0, 1, 2), 100);
        let mut open = header(4, 0, 0, 1, 3);
        open.attributes |= TRANSACTIONAL_BIT;
        state.apply(&open, 100);
        state.expire(200, |producer| producer == 3);
        let mut left: Vec<_> = state.iter().map(|(id, _)| id).collect();
        left.sort_unstable();
        assert_eq!(left, [2, 3, 4]);
        state.apply(&header(-1, -1, -1, 1, 4), 300);
        assert_eq!(state.len(), 3);
    }

    #[test]
    fn the_earliest_open_transaction_bounds_what_is_stable() {
        let mut state = ProducerState::default();
        let transactional = |producer, offset| {
            let mut header = header(producer, 0, 0, 2, offset);
            header.attributes |= TRANSACTIONAL_BIT;
            header
        };
        state.apply(&transactional(1, 10), NOW);
        state.apply(&transactional(2, 12), NOW);
        assert_eq!(state.first_unstable_offset(), Some(10));
        let aborts = Marker { commits: false, coordinator_epoch: 5 };
        for _ in 0..2 {
            // A duplicate marker has no effect.
            state.end_transaction(&header(1, 0, -1, 1, 14), aborts, NOW);
            assert_eq!(
                state.aborted(),
                [EndedTransaction { producer_id: 1, first_offset: 10, last_offset: 14 }]
            );
            assert_eq!(state.first_unstable_offset(), Some(12));
        }
        let read = ProducerState::from_snapshot(&state.to_snapshot(), NOW).unwrap();
        assert_eq!(read, state);
        state.end_transaction(&header(2, 0, -1, 1, 15), Marker { commits: true, ..aborts }, NOW);
        assert_eq!((state.first_unstable_offset(), state.aborted().len()), (None, 1));
        assert_eq!(state.begin_segment().len(), 1);
        assert!(state.aborted().is_empty());
    }

    #[test]
    fn snapshots_round_trip_with_all_batches() {
        let mut state = ProducerState::default();
        assert_eq!(ProducerState::from_snapshot(&state.to_snapshot(), NOW), Ok(state.clone()));
        for batch in 0..7 {
            state.apply(&header(7, 1, batch * 2, 2, i64::from(batch) * 4), NOW);
            state.apply(&header(-1, -1, -1, 1, i64::from(batch) * 4 + 2), NOW);
            state.apply(&header(8, 0, batch, 1, i64::from(batch) * 4 + 3), NOW);
        }
        let bytes = state.to_snapshot();
        assert_eq!(bytes.len(), HEAD_BYTES + 12 * ROW_BYTES);
        assert_eq!(ProducerState::from_snapshot(&bytes, NOW), Ok(state));
    }

    #[test]
    fn a_corrupt_snapshot_is_rejected_at_every_bit() {
        let mut state = ProducerState::default();
        state.apply(&header(7, 1, 0, 2, 0), NOW);
        let bytes = state.to_snapshot();
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(ProducerState::from_snapshot(&corrupt, NOW).is_err(), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(ProducerState::from_snapshot(&bytes[..length], NOW).is_err());
        }
        let mut forged = bytes.clone();
        forged[6..10].copy_from_slice(&i32::MAX.to_be_bytes());
        let crc = crc32c(&forged[CRC_FROM..]);
        forged[2..6].copy_from_slice(&crc.to_be_bytes());
        assert!(matches!(ProducerState::from_snapshot(&forged, NOW), Err(SnapshotError::Size { .. })));
    }

    #[test]
    fn a_snapshot_row_matches_kafka() {
        let mut state = ProducerState::default();
        state.apply(&header(1000, 0, 0, 10, 0), NOW);
        let bytes = state.to_snapshot();
        let rows: Vec<_> = SnapshotRow::read_all(&bytes).unwrap().collect();
        let batch = RecentBatch { last_sequence: 9, last_offset: 9, offset_delta: 9, timestamp: NOW + 9 };
        assert_eq!(
            rows,
            [SnapshotRow {
                producer_id: 1000,
                epoch: 0,
                batch,
                coordinator_epoch: -1,
                transaction_start: None
            }]
        );
        // Kafka 4.3.1's DumpLogSegments reads these exact bytes, and checks their CRC.
        let kafka = "000189961a930000000100000000000003e8000000000009000000000000000900000009\
                     0000018bcfe56809ffffffffffffffffffffffff";
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, kafka);
    }
}
