//! The record batch v2 format: header, CRC-32C, in-place offset assignment, and validation of produced batches.
//!
//! ```text
//!  0 baseOffset            int64   outside the CRC: written by the leader's append
//!  8 batchLength           int32   bytes after this field
//! 12 partitionLeaderEpoch  int32   outside the CRC: written by the leader's append
//! 16 magic                 int8    2
//! 17 crc                   uint32  CRC-32C of everything from 21 on
//! 21 attributes            int16   0-2 codec, 3 LogAppendTime, 4 transactional, 5 control, 6 delete horizon
//! 23 lastOffsetDelta       int32
//! 27 baseTimestamp         int64
//! 35 maxTimestamp          int64
//! 43 producerId            int64
//! 51 producerEpoch         int16
//! 53 baseSequence          int32
//! 57 recordCount           int32
//! 61 records               compressed as one block, see `record`
//! ```
//! A batch is stored as the client sent it. The broker writes only the base offset and the leader epoch, into the 61 bytes
//! of the header that [`RecordBatch`] owns; the records remain a slice of the frame in which they arrived. Only
//! [`validate`] may change more: an incorrect max timestamp, the LogAppendTime, and the codec if the topic sets one.
//!
//! [`record`] encodes records, [`compression`] has the codecs, and [`marker`] the transaction markers. `stream` reads batches
//! that are too large to decompress into memory.

pub mod compression;
pub mod marker;
pub mod record;
mod stream;
#[cfg(test)]
mod tests;
mod validate;

use bytes::{Buf, Bytes, BytesMut};

use self::{
    compression::{Codec, CompressionError, MAX_DECOMPRESSED, RecordDecompressor},
    record::{Header, MalformedRecord, Records},
};
use crate::LeaderEpoch;
pub use stream::{OffsetAndTimestamp, RecordStream};
pub use validate::{LongBatch, ProduceRules, Validated, validate, validate_short};

pub const HEADER_BYTES: usize = 61;
/// Bytes before the part of the batch that `batchLength` counts.
pub const LENGTH_OVERHEAD: usize = 12;
/// The only supported record batch format version.
pub const MAGIC: i8 = 2;
/// Attribute bit: the timestamp type is LogAppendTime, so `max_timestamp` is the timestamp of every record.
pub const LOG_APPEND_TIME_BIT: i16 = 1 << 3;
/// Attribute bit: the batch belongs to a transaction.
pub const TRANSACTIONAL_BIT: i16 = 1 << 4;
/// Attribute bit: the batch holds a transaction marker.
pub const CONTROL_BIT: i16 = 1 << 5;
/// Attribute bit: the base timestamp holds the delete horizon for tombstones (KIP-534).
pub const DELETE_HORIZON_BIT: i16 = 1 << 6;
/// The attribute bits that select the compression codec.
pub(crate) const CODEC_MASK: i16 = 7;

// The position of each field in the header.
const BASE_OFFSET_AT: usize = 0;
const LENGTH_AT: usize = 8;
const EPOCH_AT: usize = 12;
const MAGIC_AT: usize = 16;
const CRC_AT: usize = 17;
/// The CRC covers everything from here to the end of the batch.
pub const ATTRIBUTES_AT: usize = 21;
const LAST_OFFSET_DELTA_AT: usize = 23;
const BASE_TIMESTAMP_AT: usize = 27;
const MAX_TIMESTAMP_AT: usize = 35;
const PRODUCER_ID_AT: usize = 43;
const PRODUCER_EPOCH_AT: usize = 51;
const BASE_SEQUENCE_AT: usize = 53;
const RECORD_COUNT_AT: usize = 57;

fn field<const N: usize>(head: &[u8; HEADER_BYTES], at: usize) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&head[at..at + N]);
    bytes
}

/// The header of a record batch (magic 2), decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// Offset of the first record.
    pub base_offset: i64,
    /// Size in bytes of the batch after this field (total size minus 12).
    pub batch_length: i32,
    /// The Raft term in which the leader appended the batch.
    pub partition_leader_epoch: i32,
    /// CRC-32C over everything from `attributes` to the end.
    pub crc: u32,
    /// Compression, timestamp type, transactional, control and delete-horizon bits.
    pub attributes: i16,
    /// Offset of the last record minus the base offset.
    pub last_offset_delta: i32,
    /// Timestamp of the first record, milliseconds.
    pub base_timestamp: i64,
    /// Largest timestamp of the batch, milliseconds.
    pub max_timestamp: i64,
    /// The producer ID, or -1.
    pub producer_id: i64,
    /// The producer's epoch, or -1.
    pub producer_epoch: i16,
    /// Sequence of the first record, or -1.
    pub base_sequence: i32,
    pub record_count: i32,
}

impl BatchHeader {
    /// Parses the header at the start of `bytes`. Checks that the header is complete, that the magic is supported, and
    /// that the batch length covers at least the header.
    ///
    /// # Errors
    /// [`BatchError::Truncated`], [`BatchError::UnsupportedMagic`], [`BatchError::Length`].
    pub fn parse(bytes: &[u8]) -> Result<Self, BatchError> {
        if let Some(&magic) = bytes.get(MAGIC_AT)
            && magic as i8 != MAGIC
        {
            return Err(BatchError::UnsupportedMagic { magic: magic as i8 });
        }
        let Some(head) = bytes.first_chunk() else {
            return Err(BatchError::Truncated { have: bytes.len() as u64, need: HEADER_BYTES as u64 });
        };

        let header = Self::decode(head);
        if header.batch_length < (HEADER_BYTES - LENGTH_OVERHEAD) as i32 {
            return Err(BatchError::Length { batch_length: header.batch_length });
        }
        Ok(header)
    }

    /// Decodes the fields without validating them.
    pub fn decode(head: &[u8; HEADER_BYTES]) -> Self {
        Self {
            base_offset: i64::from_be_bytes(field(head, BASE_OFFSET_AT)),
            batch_length: i32::from_be_bytes(field(head, LENGTH_AT)),
            partition_leader_epoch: i32::from_be_bytes(field(head, EPOCH_AT)),
            crc: u32::from_be_bytes(field(head, CRC_AT)),
            attributes: i16::from_be_bytes(field(head, ATTRIBUTES_AT)),
            last_offset_delta: i32::from_be_bytes(field(head, LAST_OFFSET_DELTA_AT)),
            base_timestamp: i64::from_be_bytes(field(head, BASE_TIMESTAMP_AT)),
            max_timestamp: i64::from_be_bytes(field(head, MAX_TIMESTAMP_AT)),
            producer_id: i64::from_be_bytes(field(head, PRODUCER_ID_AT)),
            producer_epoch: i16::from_be_bytes(field(head, PRODUCER_EPOCH_AT)),
            base_sequence: i32::from_be_bytes(field(head, BASE_SEQUENCE_AT)),
            record_count: i32::from_be_bytes(field(head, RECORD_COUNT_AT)),
        }
    }

    /// The header's bytes, with magic 2.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut head = [0; HEADER_BYTES];
        head[BASE_OFFSET_AT..LENGTH_AT].copy_from_slice(&self.base_offset.to_be_bytes());
        head[LENGTH_AT..EPOCH_AT].copy_from_slice(&self.batch_length.to_be_bytes());
        head[EPOCH_AT..MAGIC_AT].copy_from_slice(&self.partition_leader_epoch.to_be_bytes());
        head[MAGIC_AT] = MAGIC as u8;
        head[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&self.crc.to_be_bytes());
        head[ATTRIBUTES_AT..LAST_OFFSET_DELTA_AT].copy_from_slice(&self.attributes.to_be_bytes());
        head[LAST_OFFSET_DELTA_AT..BASE_TIMESTAMP_AT].copy_from_slice(&self.last_offset_delta.to_be_bytes());
        head[BASE_TIMESTAMP_AT..MAX_TIMESTAMP_AT].copy_from_slice(&self.base_timestamp.to_be_bytes());
        head[MAX_TIMESTAMP_AT..PRODUCER_ID_AT].copy_from_slice(&self.max_timestamp.to_be_bytes());
        head[PRODUCER_ID_AT..PRODUCER_EPOCH_AT].copy_from_slice(&self.producer_id.to_be_bytes());
        head[PRODUCER_EPOCH_AT..BASE_SEQUENCE_AT].copy_from_slice(&self.producer_epoch.to_be_bytes());
        head[BASE_SEQUENCE_AT..RECORD_COUNT_AT].copy_from_slice(&self.base_sequence.to_be_bytes());
        head[RECORD_COUNT_AT..].copy_from_slice(&self.record_count.to_be_bytes());
        head
    }

    /// Total size in bytes, including the header.
    pub fn size(&self) -> usize {
        LENGTH_OVERHEAD + usize::try_from(self.batch_length).unwrap_or(0)
    }

    /// The last offset of the batch's range. Compaction may have removed the record at that offset.
    pub fn last_offset(&self) -> i64 {
        self.base_offset.wrapping_add(i64::from(self.last_offset_delta))
    }

    /// The Raft term in which the leader appended the batch.
    pub fn leader_epoch(&self) -> LeaderEpoch {
        LeaderEpoch::new(self.partition_leader_epoch)
    }

    /// Offset after the batch.
    pub fn next_offset(&self) -> i64 {
        self.last_offset().wrapping_add(1)
    }

    /// Sequence of the last record, or -1 without a sequence. Sequences wrap from 2147483647 to 0.
    pub fn last_sequence(&self) -> i32 {
        if self.base_sequence < 0 {
            return -1;
        }
        self.base_sequence.wrapping_add(self.last_offset_delta) & i32::MAX
    }

    /// The codec of the records.
    ///
    /// # Errors
    /// [`CompressionError::UnknownCodec`].
    pub fn codec(&self) -> Result<Codec, CompressionError> {
        Codec::from_attributes(self.attributes)
    }

    /// Whether the timestamp type is LogAppendTime.
    pub fn is_log_append_time(&self) -> bool {
        self.attributes & LOG_APPEND_TIME_BIT != 0
    }

    /// Whether the batch belongs to a transaction.
    pub fn is_transactional(&self) -> bool {
        self.attributes & TRANSACTIONAL_BIT != 0
    }

    /// Whether this is a control batch (a transaction marker).
    pub fn is_control(&self) -> bool {
        self.attributes & CONTROL_BIT != 0
    }

    /// Whether a producer id is set.
    pub fn has_producer(&self) -> bool {
        self.producer_id >= 0
    }
}

/// A record batch. The header is owned so that offsets can be assigned in place; the records are a zero-copy slice of
/// the frame they arrived in.
#[derive(Clone, PartialEq, Eq)]
pub struct RecordBatch {
    /// The header's 61 bytes as they go to disk and over the wire.
    pub head: [u8; HEADER_BYTES],
    /// Everything after the header.
    pub records: Bytes,
}

impl std::fmt::Debug for RecordBatch {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("RecordBatch").field(&self.header()).finish()
    }
}

impl RecordBatch {
    /// Parses `bytes` as exactly one batch. Checks the length and magic, but not the CRC.
    ///
    /// # Errors
    /// Any error from [`BatchHeader::parse`]. [`BatchError::Truncated`] if `bytes` is shorter than the header says, and
    /// [`BatchError::TrailingBytes`] if it is longer.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, BatchError> {
        let size = BatchHeader::parse(&bytes)?.size();
        if bytes.len() < size {
            return Err(BatchError::Truncated { have: bytes.len() as u64, need: size as u64 });
        }
        if bytes.len() > size {
            return Err(BatchError::TrailingBytes { bytes: (bytes.len() - size) as u64 });
        }
        Ok(Self::split(bytes))
    }

    /// Removes and returns the first batch of `bytes`. Kafka may truncate the last batch of a fetch at the size limit.
    /// If only such a partial batch remains, returns `None` and leaves `bytes` unchanged.
    ///
    /// # Errors
    /// As [`BatchHeader::parse`].
    pub fn take_first(bytes: &mut Bytes) -> Result<Option<Self>, BatchError> {
        let size = match BatchHeader::parse(bytes) {
            Ok(header) => header.size(),
            Err(BatchError::Truncated { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        if bytes.len() < size {
            return Ok(None);
        }

        Ok(Some(Self::split(bytes.split_to(size))))
    }

    /// Separates the header from the records. `bytes` must be exactly one batch.
    fn split(mut bytes: Bytes) -> Self {
        let mut head = [0; HEADER_BYTES];
        bytes.copy_to_slice(&mut head);
        Self { head, records: bytes }
    }

    pub fn header(&self) -> BatchHeader {
        BatchHeader::decode(&self.head)
    }

    /// Total size in bytes, including the header.
    pub fn size(&self) -> usize {
        HEADER_BYTES + self.records.len()
    }

    /// Header and records, which together are the whole batch.
    pub fn into_parts(self) -> ([u8; HEADER_BYTES], Bytes) {
        (self.head, self.records)
    }

    /// Copies the batch into one contiguous buffer.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = BytesMut::with_capacity(self.size());
        bytes.extend_from_slice(&self.head);
        bytes.extend_from_slice(&self.records);
        bytes.freeze()
    }

    /// Offset of the first record.
    pub fn base_offset(&self) -> i64 {
        i64::from_be_bytes(field(&self.head, BASE_OFFSET_AT))
    }

    /// The Raft term in which the leader appended the batch.
    pub fn leader_epoch(&self) -> LeaderEpoch {
        LeaderEpoch::new(i32::from_be_bytes(field(&self.head, EPOCH_AT)))
    }

    /// Offset of the last record minus the base offset.
    pub fn last_offset_delta(&self) -> i32 {
        i32::from_be_bytes(field(&self.head, LAST_OFFSET_DELTA_AT))
    }

    /// Offset of the last record.
    pub fn last_offset(&self) -> i64 {
        self.base_offset().wrapping_add(i64::from(self.last_offset_delta()))
    }

    /// Offset after the batch.
    pub fn next_offset(&self) -> i64 {
        self.last_offset().wrapping_add(1)
    }

    /// Compression, timestamp type, transactional, control and delete-horizon bits.
    pub fn attributes(&self) -> i16 {
        i16::from_be_bytes(field(&self.head, ATTRIBUTES_AT))
    }

    /// Largest timestamp of the batch, milliseconds.
    pub fn max_timestamp(&self) -> i64 {
        i64::from_be_bytes(field(&self.head, MAX_TIMESTAMP_AT))
    }

    /// The producer ID, or -1.
    pub fn producer_id(&self) -> i64 {
        i64::from_be_bytes(field(&self.head, PRODUCER_ID_AT))
    }

    pub fn record_count(&self) -> i32 {
        i32::from_be_bytes(field(&self.head, RECORD_COUNT_AT))
    }

    /// Writes the base offset. The CRC does not cover it.
    pub fn set_base_offset(&mut self, offset: i64) {
        self.head[BASE_OFFSET_AT..LENGTH_AT].copy_from_slice(&offset.to_be_bytes());
    }

    /// Writes the leader epoch. The CRC does not cover it.
    pub fn set_leader_epoch(&mut self, epoch: LeaderEpoch) {
        self.head[EPOCH_AT..MAGIC_AT].copy_from_slice(&epoch.get().to_be_bytes());
    }

    /// The CRC-32C that the header should carry.
    pub fn computed_crc(&self) -> u32 {
        let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
        digest.update(&self.head[ATTRIBUTES_AT..]);
        digest.update(&self.records);
        digest.finalize() as u32
    }

    /// Whether the stored CRC matches the contents.
    pub fn is_crc_valid(&self) -> bool {
        self.computed_crc() == u32::from_be_bytes(field(&self.head, CRC_AT))
    }

    /// Iterates over the records in memory, decompressing at most `MAX_DECOMPRESSED` bytes with `decompressor`. In contrast,
    /// `RecordBatch::stream` holds only one record at a time.
    ///
    /// # Errors
    /// The records cannot be decompressed.
    pub fn records_in<'a>(
        &'a self,
        decompressor: &'a mut RecordDecompressor,
    ) -> Result<Records<'a>, CompressionError> {
        let header = self.header();
        let bytes = decompressor.decompress(self.payload_codec()?, &self.records, MAX_DECOMPRESSED)?;
        let append_time = header.is_log_append_time().then_some(header.max_timestamp);
        Ok(Records::new(bytes, header.base_offset, header.base_timestamp, append_time))
    }

    /// Streams the records, decompressing incrementally.
    ///
    /// # Errors
    /// The records cannot be decompressed.
    pub fn stream(&self) -> Result<RecordStream<'_>, CompressionError> {
        RecordStream::new(self)
    }

    /// The codec to decode the payload with. Older Alluvium versions left the codec bits set in batches emptied by
    /// compaction, although an empty payload is not valid for any codec.
    fn payload_codec(&self) -> Result<Codec, CompressionError> {
        let header = self.header();
        let codec = header.codec()?;
        let is_emptied = header.record_count == 0 && self.records.is_empty();
        Ok(if is_emptied { Codec::None } else { codec })
    }

    /// Overwrites the header field at position `at`. Does not update the CRC.
    fn put(&mut self, at: usize, bytes: &[u8]) {
        self.head[at..at + bytes.len()].copy_from_slice(bytes);
    }

    pub(crate) fn refresh_crc(&mut self) {
        let crc = self.computed_crc();
        self.put(CRC_AT, &crc.to_be_bytes());
    }
}

/// CRC-32C (Castagnoli) of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

/// Incremental CRC-32C.
#[derive(Debug)]
pub struct Crc32c(crc_fast::Digest);

impl Default for Crc32c {
    fn default() -> Self {
        Self(crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi))
    }
}

impl Crc32c {
    pub fn update(&mut self, piece: &[u8]) {
        self.0.update(piece);
    }

    /// The checksum of all input so far.
    pub fn finish(&self) -> u32 {
        self.0.finalize() as u32
    }
}

/// Builds a batch record by record.
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    header: BatchHeader,
    codec: Codec,
    level: Option<i32>,
    records: Vec<u8>,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self::new(Codec::None)
    }
}

impl BatchBuilder {
    /// Starts a batch with base offset 0 and no producer ID.
    pub fn new(codec: Codec) -> Self {
        let header = BatchHeader {
            base_offset: 0,
            batch_length: 0,
            partition_leader_epoch: -1,
            crc: 0,
            attributes: codec as i16,
            last_offset_delta: -1,
            base_timestamp: -1,
            max_timestamp: -1,
            producer_id: -1,
            producer_epoch: -1,
            base_sequence: -1,
            record_count: 0,
        };
        Self { header, codec, level: None, records: Vec::new() }
    }

    /// Reserves memory for records of this total size.
    pub fn capacity(mut self, bytes: usize) -> Self {
        self.records.reserve(bytes);
        self
    }

    /// Sets the compression level.
    pub fn level(mut self, level: i32) -> Self {
        self.level = Some(level);
        self
    }

    /// Producer id, epoch and the first record's sequence.
    pub fn producer(mut self, producer_id: i64, producer_epoch: i16, base_sequence: i32) -> Self {
        self.header.producer_id = producer_id;
        self.header.producer_epoch = producer_epoch;
        self.header.base_sequence = base_sequence;
        self
    }

    /// Sets attribute bits such as `TRANSACTIONAL_BIT`. The codec bits in `bits` are ignored.
    pub fn attributes(mut self, bits: i16) -> Self {
        self.header.attributes |= bits & !CODEC_MASK;
        self
    }

    pub fn append(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[Header<'_>],
    ) -> &mut Self {
        let header = &mut self.header;
        if header.record_count == 0 {
            header.base_timestamp = timestamp;
            header.max_timestamp = timestamp;
        }
        header.max_timestamp = header.max_timestamp.max(timestamp);

        let offset_delta = header.record_count;
        let timestamp_delta = timestamp.wrapping_sub(header.base_timestamp);
        record::put_record(&mut self.records, offset_delta, timestamp_delta, key, value, headers);

        header.last_offset_delta = offset_delta;
        header.record_count += 1;
        self
    }

    pub fn len(&self) -> usize {
        self.header.record_count as usize
    }

    pub fn is_empty(&self) -> bool {
        self.header.record_count == 0
    }

    /// Current batch size in bytes, before compression.
    pub fn uncompressed_size(&self) -> usize {
        HEADER_BYTES + self.records.len()
    }

    /// Compresses the records and finishes the header.
    pub fn build(self) -> RecordBatch {
        let records = match self.codec {
            Codec::None => self.records,
            codec => compression::compress(codec, self.level, &self.records),
        };

        let mut header = self.header;
        header.batch_length = i32::try_from(HEADER_BYTES - LENGTH_OVERHEAD + records.len())
            .expect("a batch is far smaller than 2 GiB");

        let mut batch = RecordBatch { head: header.encode(), records: Bytes::from(records) };
        batch.refresh_crc();
        batch
    }
}

/// Why a batch was rejected. Each variant names the Kafka error code it maps to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    /// The input ends in the middle of the batch (INVALID_RECORD).
    #[error("the record batch needs {need} bytes, but only {have} are present")]
    Truncated { have: u64, need: u64 },
    /// The magic is not 2 (INVALID_RECORD).
    #[error("record format {magic} is not supported, only 2")]
    UnsupportedMagic { magic: i8 },
    /// The batch length is smaller than the header (CORRUPT_MESSAGE).
    #[error("a record batch cannot have length {batch_length}")]
    Length { batch_length: i32 },
    /// Another batch or other bytes follow the batch (INVALID_RECORD).
    #[error("{bytes} bytes follow the record batch; exactly one batch is allowed")]
    TrailingBytes { bytes: u64 },
    /// The input is empty (INVALID_RECORD).
    #[error("there is no record batch")]
    Empty,
    /// CRC mismatch (CORRUPT_MESSAGE).
    #[error("the record batch is corrupt (stored CRC {stored:08x}, computed {computed:08x})")]
    Crc { stored: u32, computed: u32 },
    /// Larger than the topic's `max.message.bytes` (MESSAGE_TOO_LARGE).
    #[error("the record batch of {size} bytes is larger than max.message.bytes = {limit}")]
    TooLarge { size: u64, limit: u64 },
    /// Larger than the topic's `segment.bytes` (RECORD_LIST_TOO_LARGE).
    #[error("the record batch of {size} bytes is larger than segment.bytes = {limit}")]
    LargerThanSegment { size: u64, limit: u64 },
    /// A produced batch must have base offset 0 (INVALID_RECORD).
    #[error("the base offset of a produced batch must be 0, not {base_offset}")]
    BaseOffset { base_offset: i64 },
    /// The record count must be positive and equal the last offset delta + 1 (INVALID_RECORD).
    #[error("last offset delta {last_offset_delta} does not agree with a record count of {record_count}")]
    OffsetRange { last_offset_delta: i32, record_count: i32 },
    /// Clients may not write transaction markers (INVALID_RECORD).
    #[error("clients may not write control records")]
    Control,
    /// Producer id, epoch and sequence must be set together (INVALID_RECORD).
    #[error("producer id {producer_id} with epoch {producer_epoch} and sequence {base_sequence}")]
    Producer { producer_id: i64, producer_epoch: i16, base_sequence: i32 },
    /// A transactional batch in a non-transactional request (TRANSACTIONAL_ID_AUTHORIZATION_FAILED), or without a
    /// producer ID (INVALID_RECORD).
    #[error("a transactional record batch needs a transactional id and a producer id")]
    Transactional { has_producer: bool },
    /// zstd in a Produce request with a version below 7 (UNSUPPORTED_COMPRESSION_TYPE).
    #[error("zstd needs Produce version 7 or later")]
    ZstdUnsupported,
    /// The records cannot be decompressed (INVALID_RECORD).
    #[error(transparent)]
    Compression(#[from] CompressionError),
    /// A record is malformed (INVALID_RECORD).
    #[error(transparent)]
    Record(#[from] MalformedRecord),
    /// The header's record count does not match the records (INVALID_RECORD).
    #[error("the header says {record_count} records, the batch holds {found}")]
    RecordCount {
        /// The count in the header.
        record_count: i32,
        /// The actual number of records.
        found: i32,
    },
    /// The records' offset deltas are not 0, 1, 2 and so on (INVALID_RECORD).
    #[error("the records' offset deltas are not 0, 1, 2, ..")]
    OffsetDeltas,
    /// A record's timestamp overflows 64 bits (INVALID_TIMESTAMP).
    #[error("base timestamp {base_timestamp} plus timestamp delta {delta} overflows")]
    TimestampOverflow { base_timestamp: i64, delta: i64 },
    /// The topic does not accept some of the records, which are listed in `record_errors`. The error code is
    /// INVALID_TIMESTAMP if any record has a timestamp error, and INVALID_RECORD otherwise.
    #[error("{} record(s) rejected; first: record {}, {}", .0.len(), .0[0].index, .0[0].reason)]
    Rejected(Vec<RejectedRecord>),
}

/// A record that the topic does not accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RejectedRecord {
    /// Zero-based index in the batch.
    pub index: i32,
    pub reason: RejectionReason,
}

/// Why a record was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RejectionReason {
    /// A compacted topic requires every record to have a key.
    #[error("a compacted topic cannot accept a record without key")]
    NullKey,
    /// The timestamp is too far from the broker's clock.
    #[error("timestamp {timestamp} is outside of {earliest}..={latest}")]
    Timestamp { timestamp: i64, earliest: i64, latest: i64 },
    /// The producer set LogAppendTime, which only the broker may set.
    #[error("a producer must not set the timestamp type LogAppendTime")]
    LogAppendTime,
    /// The broker cannot honour a header.
    #[error("{0}")]
    Header(&'static str),
}

impl RejectionReason {
    /// Whether the batch fails with INVALID_TIMESTAMP instead of INVALID_RECORD.
    pub fn is_timestamp(self) -> bool {
        matches!(self, Self::Timestamp { .. } | Self::LogAppendTime)
    }
}
