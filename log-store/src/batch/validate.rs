//! Validates produced batches and rewrites them if the topic configuration requires it.

use std::io::{self, Read};

use bytes::Bytes;

use super::{
    ATTRIBUTES_AT, BatchError, BatchHeader, CODEC_MASK, HEADER_BYTES, LENGTH_AT, LENGTH_OVERHEAD,
    LOG_APPEND_TIME_BIT, MAX_TIMESTAMP_AT, RecordBatch, RejectedRecord, RejectionReason,
    compression::{self, Codec, CompressionError},
    crc32c,
    record::{self, Record, Records, Walk},
};
use crate::config::{LogConfig, TimestampType};

/// Constraints on a produced batch, from the topic configuration and the request version.
#[derive(Clone, Copy, Debug)]
pub struct ProduceRules {
    /// `max.message.bytes`: the largest batch.
    pub max_message_bytes: u64,
    /// `segment.bytes`: no batch is larger than a segment.
    pub segment_bytes: u64,
    /// The topic's `compression.type` and level. `None` stands for `compression.type=producer`, which stores batches as
    /// sent.
    pub compression: Option<(Codec, Option<i32>)>,
    /// Whether the topic is compacted: every record needs a key.
    pub compacted: bool,
    /// `message.timestamp.type`.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`.
    pub timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`.
    pub timestamp_after_max_ms: i64,
    /// Whether zstd is allowed: from Produce version 7 on.
    pub zstd: bool,
    /// Whether the request belongs to a transaction.
    pub transactional: bool,
    /// Says why the broker cannot honour a header, given its name and value. See [`record::INSTRUCTION_PREFIX`].
    pub check_header: fn(&[u8], &[u8]) -> Result<(), &'static str>,
}

impl ProduceRules {
    /// The topic's validation rules for a non-transactional Produce request.
    pub fn new(config: &LogConfig, zstd: bool) -> Self {
        Self {
            max_message_bytes: u64::from(config.max_message_bytes),
            segment_bytes: config.segment_bytes,
            compression: config.compression.map(|codec| (codec, config.compression_level(codec))),
            compacted: config.cleanup_policy.compact,
            timestamp_type: config.timestamp_type,
            timestamp_before_max_ms: config.timestamp_before_max_ms,
            timestamp_after_max_ms: config.timestamp_after_max_ms,
            zstd,
            transactional: false,
            check_header: |_, _| Ok(()),
        }
    }

    /// The codec and level to recompress with, for a batch compressed with `codec`; `None` if no recompression is
    /// needed.
    fn recompress_from(&self, codec: Codec) -> Option<(Codec, Option<i32>)> {
        self.compression.filter(|(target, _)| *target != codec)
    }

    /// Checks one record's key and timestamp against the topic's settings.
    pub fn check_record(&self, timestamp: i64, null_key: bool, now_ms: i64) -> Result<(), RejectionReason> {
        if self.compacted && null_key {
            return Err(RejectionReason::NullKey);
        }

        let earliest = self.earliest_timestamp(now_ms);
        let latest = self.latest_timestamp(now_ms);
        if self.checks_timestamp(timestamp) && !(earliest..=latest).contains(&timestamp) {
            return Err(RejectionReason::Timestamp { timestamp, earliest, latest });
        }
        Ok(())
    }

    fn check_headers(&self, record: &Record<'_>, index: i32) -> Result<(), BatchError> {
        for (name, value) in record.headers {
            if let Err(reason) = (self.check_header)(name, value.unwrap_or_default()) {
                return Err(BatchError::Rejected(vec![RejectedRecord {
                    index,
                    reason: RejectionReason::Header(reason),
                }]));
            }
        }
        Ok(())
    }

    fn earliest_timestamp(&self, now_ms: i64) -> i64 {
        if self.timestamp_before_max_ms == i64::MAX {
            return i64::MIN;
        }
        now_ms.saturating_sub(self.timestamp_before_max_ms)
    }

    fn latest_timestamp(&self, now_ms: i64) -> i64 {
        now_ms.saturating_add(self.timestamp_after_max_ms)
    }

    fn checks_timestamp(&self, timestamp: i64) -> bool {
        self.timestamp_type == TimestampType::CreateTime && timestamp != NO_TIMESTAMP
    }
}

const NO_TIMESTAMP: i64 = -1;

/// Maximum number of rejected records to report; a batch can have millions.
pub(super) const MAX_REJECTED: usize = 1000;

/// A batch that exceeds one of these sizes is returned as a `LongBatch` and validated later. The first limits the
/// compressed size, and the second the decompressed size. The third limits the decompressed size of a batch that must
/// be recompressed. Each corresponds to about 10 ms of CPU time.
const SHORT_COMPRESSED: usize = 2 << 20;
const SHORT_DECOMPRESSED: usize = 8 << 20;
const SHORT_RECOMPRESSED: usize = 1 << 20;

/// The broker never loads a larger record, so it neither checks nor reads its headers.
const MAX_INSTRUCTED_BYTES: usize = 16 << 20;

/// The result of `validate_short`.
#[derive(Debug)]
pub enum Validated {
    /// Fully validated and ready to append.
    Whole(RecordBatch),
    /// A large batch whose records still need validation.
    Long(LongBatch),
}

impl Validated {
    pub fn header(&self) -> BatchHeader {
        match self {
            Self::Whole(batch) | Self::Long(LongBatch { batch, .. }) => batch.header(),
        }
    }
}

/// A batch whose length, CRC and header are validated, but whose records are not yet.
#[derive(Debug)]
pub struct LongBatch {
    batch: RecordBatch,
    rules: ProduceRules,
    now_ms: i64,
}

/// Checks the records that a client sent for one partition, and returns the batch to append.
///
/// The checks and their order follow Kafka's `ProduceRequest.validateRecords`, `UnifiedLog` and `LogValidator`. One
/// check is more lenient: if a producer sets the LogAppendTime bit on a CreateTime topic, the bit is cleared and the
/// records' own timestamps are used. Unlike Kafka, this function rejects:
/// - bytes after the batch;
/// - gaps in the offset deltas (Kafka renumbers the records of a compressed batch, and keeps the gaps in an
///   uncompressed one);
/// - key and value lengths below -1;
/// - a producer ID without an epoch;
/// - a timestamp that overflows 64 bits.
///
/// # Errors
/// The first check that failed.
pub fn validate(bytes: Bytes, rules: &ProduceRules, now_ms: i64) -> Result<RecordBatch, BatchError> {
    match validate_short(bytes, rules, now_ms)? {
        Validated::Whole(batch) => Ok(batch),
        Validated::Long(batch) => batch.validate(&mut || true),
    }
}

/// Like `validate`, for threads that also serve other clients: a batch that would be slow to validate is returned as
/// `Validated::Long`.
///
/// Uncompressed records are checked in place without allocating. Compressed records are decompressed into a bounded
/// thread-local buffer.
///
/// # Errors
/// The first check that failed.
pub fn validate_short(bytes: Bytes, rules: &ProduceRules, now_ms: i64) -> Result<Validated, BatchError> {
    if bytes.is_empty() {
        return Err(BatchError::Empty);
    }

    let header = BatchHeader::parse(&bytes)?;
    let codec = header.codec()?;
    if codec == Codec::Zstd && !rules.zstd {
        return Err(BatchError::ZstdUnsupported);
    }
    check_frame(&bytes, &header, rules)?;
    check_header(&header, rules)?;

    let mut batch = RecordBatch::split(bytes);
    let target = rules.recompress_from(codec);
    if codec == Codec::None && target.is_none() {
        let walk = check_records(&batch.records, &header, rules, now_ms)?;
        finalize_timestamps(&mut batch, &header, &walk, rules, now_ms);
        return Ok(Validated::Whole(batch));
    }

    let limit = if target.is_some() { SHORT_RECOMPRESSED } else { SHORT_DECOMPRESSED };
    compression::with_decompressor(|decompressor| {
        let is_short_input = batch.records.len() <= SHORT_COMPRESSED;
        let decompressed = match decompressor.decompress(codec, &batch.records, limit) {
            // `decompress` does not apply the limit to uncompressed records.
            Ok(decompressed) if decompressed.len() <= limit && is_short_input => decompressed,
            Ok(_) | Err(CompressionError::TooLarge { .. }) => {
                return Ok(Validated::Long(LongBatch { batch, rules: *rules, now_ms }));
            }
            Err(error) => return Err(error.into()),
        };
        let walk = check_records(decompressed, &header, rules, now_ms)?;

        if let Some((target, level)) = target {
            let records = compression::compress(target, level, decompressed);
            replace_records(&mut batch, target, records, rules)?;
        }

        // Recompression changes the attributes, so read the header again.
        let header = batch.header();
        finalize_timestamps(&mut batch, &header, &walk, rules, now_ms);
        Ok(Validated::Whole(batch))
    })
}

impl LongBatch {
    /// Completes validation in bounded memory by streaming the records. Calls `should_continue` every few milliseconds.
    ///
    /// # Errors
    /// The first check that failed; [`CompressionError::TooSlow`] if `should_continue` returned `false`.
    pub fn validate(self, should_continue: &mut dyn FnMut() -> bool) -> Result<RecordBatch, BatchError> {
        let Self { mut batch, rules, now_ms } = self;
        let header = batch.header();
        let codec = header.codec()?;

        let mut walk = Walk::default();
        let mut records = batch.stream()?.while_allowed(should_continue);
        while let Some(fields) = records.next_fields() {
            walk.add(&fields?);
        }
        drop(records);

        let needs_record_checks = check_walk(&walk, &header, &rules, now_ms)?;
        if needs_record_checks {
            let mut records = batch.stream()?.while_allowed(should_continue);
            // The first pass has found the records well-formed, but this one can still run out of time.
            let mut failure = None;
            let fields = std::iter::from_fn(|| match records.next_fields()? {
                Ok(fields) => Some(fields),
                Err(error) => {
                    failure = Some(error);
                    None
                }
            });
            let summaries = fields.map(|fields| RecordSummary {
                timestamp: header.base_timestamp.wrapping_add(fields.timestamp_delta),
                null_key: fields.null_key,
            });
            check_each_record(summaries, &header, &rules, now_ms)?;
            if let Some(error) = failure {
                return Err(error);
            }
        }

        if walk.has_instructions {
            let mut records = batch.stream()?.while_allowed(should_continue);
            for index in 0..header.record_count {
                if records.next_length()?.is_some_and(|bytes| bytes > MAX_INSTRUCTED_BYTES) {
                    records.next_fields().transpose()?;
                } else if let Some(record) = records.next_record() {
                    rules.check_headers(&record?, index)?;
                }
            }
        }

        if let Some((target, level)) = rules.recompress_from(codec) {
            let records = recompress(&batch, codec, target, level, &rules, should_continue)?;
            replace_records(&mut batch, target, records, &rules)?;
        }

        // Recompression changes the attributes, so read the header again.
        let header = batch.header();
        finalize_timestamps(&mut batch, &header, &walk, &rules, now_ms);
        Ok(batch)
    }
}

/// Recompresses validated records with the `target` codec. The result may not exceed the batch size that the topic
/// accepts.
fn recompress(
    batch: &RecordBatch,
    codec: Codec,
    target: Codec,
    level: Option<i32>,
    rules: &ProduceRules,
    should_continue: &mut dyn FnMut() -> bool,
) -> Result<Vec<u8>, BatchError> {
    let limit = rules.max_message_bytes.min(rules.segment_bytes);
    let max_bytes = usize::try_from(limit).unwrap_or(usize::MAX).saturating_sub(HEADER_BYTES);

    let mut source = Interruptible { source: compression::reader(codec, &batch.records)?, should_continue };
    compression::compress_from(target, level, &mut source, max_bytes).map_err(|error| match error.kind() {
        io::ErrorKind::FileTooLarge => {
            // Compression stopped at the first byte above the limit, so the batch's full size is unknown. Report the
            // size as `limit + 1`.
            check_size(limit + 1, rules).expect_err("limit + 1 exceeds the limit")
        }
        io::ErrorKind::TimedOut => CompressionError::TooSlow { codec: target }.into(),
        _ => CompressionError::Corrupt { codec }.into(),
    })
}

/// A reader that fails with [`io::ErrorKind::TimedOut`] when `should_continue` returns `false`.
struct Interruptible<'a> {
    source: Box<dyn Read + 'a>,
    should_continue: &'a mut dyn FnMut() -> bool,
}

impl Read for Interruptible<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if !(self.should_continue)() {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.source.read(into)
    }
}

/// Replaces the payload with `records`, already compressed with `codec`, and updates the header.
fn replace_records(
    batch: &mut RecordBatch,
    codec: Codec,
    records: Vec<u8>,
    rules: &ProduceRules,
) -> Result<(), BatchError> {
    batch.records = Bytes::from(records);
    let attributes = (batch.attributes() & !CODEC_MASK) | codec as i16;
    batch.put(ATTRIBUTES_AT, &attributes.to_be_bytes());

    let size = batch.size();
    check_size(size as u64, rules)?;
    let batch_length = (size - LENGTH_OVERHEAD) as i32;
    batch.put(LENGTH_AT, &batch_length.to_be_bytes());

    batch.refresh_crc();
    Ok(())
}

/// Checks that there is exactly one complete batch, of an allowed size, with the right CRC.
fn check_frame(bytes: &[u8], header: &BatchHeader, rules: &ProduceRules) -> Result<(), BatchError> {
    let size = header.size();
    if bytes.len() < size {
        return Err(BatchError::Truncated { have: bytes.len() as u64, need: size as u64 });
    }
    if bytes.len() > size {
        return Err(BatchError::TrailingBytes { bytes: (bytes.len() - size) as u64 });
    }

    if header.base_offset != 0 {
        return Err(BatchError::BaseOffset { base_offset: header.base_offset });
    }
    check_size(size as u64, rules)?;

    let computed = crc32c(&bytes[ATTRIBUTES_AT..]);
    if computed != header.crc {
        return Err(BatchError::Crc { stored: header.crc, computed });
    }
    Ok(())
}

fn check_size(size: u64, rules: &ProduceRules) -> Result<(), BatchError> {
    if size > rules.max_message_bytes {
        return Err(BatchError::TooLarge { size, limit: rules.max_message_bytes });
    }
    if size > rules.segment_bytes {
        return Err(BatchError::LargerThanSegment { size, limit: rules.segment_bytes });
    }
    Ok(())
}

fn check_header(header: &BatchHeader, rules: &ProduceRules) -> Result<(), BatchError> {
    let BatchHeader { last_offset_delta, record_count, .. } = *header;
    if record_count <= 0 || last_offset_delta != record_count - 1 {
        return Err(BatchError::OffsetRange { last_offset_delta, record_count });
    }
    if header.is_control() {
        return Err(BatchError::Control);
    }

    let BatchHeader { producer_id, producer_epoch, base_sequence, .. } = *header;
    let is_valid_producer = match producer_id {
        -1 => true,
        0.. => producer_epoch >= 0 && base_sequence >= 0,
        _ => false,
    };
    if !is_valid_producer {
        return Err(BatchError::Producer { producer_id, producer_epoch, base_sequence });
    }

    if header.is_transactional() && !(rules.transactional && header.has_producer()) {
        return Err(BatchError::Transactional { has_producer: header.has_producer() });
    }
    Ok(())
}

/// All checks that need the uncompressed records.
fn check_records(
    records: &[u8],
    header: &BatchHeader,
    rules: &ProduceRules,
    now_ms: i64,
) -> Result<Walk, BatchError> {
    let walk = record::walk(records)?;

    let needs_record_checks = check_walk(&walk, header, rules, now_ms)?;
    if needs_record_checks {
        let summaries = Records::new(records, 0, header.base_timestamp, None)
            .map_while(Result::ok)
            .map(|record| RecordSummary { timestamp: record.timestamp, null_key: record.key.is_none() });
        check_each_record(summaries, header, rules, now_ms)?;
    }
    if walk.has_instructions {
        for (record, index) in Records::new(records, 0, 0, None).map_while(Result::ok).zip(0..) {
            rules.check_headers(&record, index)?;
        }
    }
    Ok(walk)
}

/// Validates `walk`, which summarizes one pass over the batch's records. Returns `true` if the topic may not accept
/// some of the records. The caller must then check each record individually.
fn check_walk(
    walk: &Walk,
    header: &BatchHeader,
    rules: &ProduceRules,
    now_ms: i64,
) -> Result<bool, BatchError> {
    if walk.count != header.record_count {
        return Err(BatchError::RecordCount { record_count: header.record_count, found: walk.count });
    }
    if !walk.continuous {
        return Err(BatchError::OffsetDeltas);
    }

    let base_timestamp = header.base_timestamp;
    let timestamp = |delta| {
        base_timestamp.checked_add(delta).ok_or(BatchError::TimestampOverflow { base_timestamp, delta })
    };
    let smallest = timestamp(walk.min_timestamp_delta)?;
    let largest = timestamp(walk.max_timestamp_delta)?;

    // The smallest or largest timestamp may be -1 (no timestamp), which is always allowed. So if either is out of
    // range, do not reject the batch yet, but have each record checked.
    let in_range = rules.timestamp_type == TimestampType::LogAppendTime
        || (smallest >= rules.earliest_timestamp(now_ms) && largest <= rules.latest_timestamp(now_ms));
    let lacks_required_key = rules.compacted && walk.null_key;
    Ok(!in_range || header.is_log_append_time() || lacks_required_key)
}

/// The facts about a record that decide whether the topic accepts it.
struct RecordSummary {
    timestamp: i64,
    null_key: bool,
}

/// Fails with the first `MAX_REJECTED` records that the topic does not accept, if there are any.
#[cold]
fn check_each_record(
    records: impl Iterator<Item = RecordSummary>,
    header: &BatchHeader,
    rules: &ProduceRules,
    now_ms: i64,
) -> Result<(), BatchError> {
    let mut rejected = Vec::new();
    for (RecordSummary { timestamp, null_key }, index) in records.zip(0..) {
        let reason = match rules.check_record(timestamp, null_key, now_ms) {
            Err(reason) => reason,
            Ok(()) if header.is_log_append_time() && !rules.checks_timestamp(timestamp) => {
                RejectionReason::LogAppendTime
            }
            Ok(()) => continue,
        };

        rejected.push(RejectedRecord { index, reason });
        if rejected.len() == MAX_REJECTED {
            break;
        }
    }

    if rejected.is_empty() { Ok(()) } else { Err(BatchError::Rejected(rejected)) }
}

/// Corrects the max timestamp, or sets it to the broker's time for LogAppendTime. Recomputes the CRC only if something
/// changed.
fn finalize_timestamps(
    batch: &mut RecordBatch,
    header: &BatchHeader,
    walk: &Walk,
    rules: &ProduceRules,
    now_ms: i64,
) {
    // As in Kafka, rewriting the attributes clears unknown bits.
    const KNOWN_BITS: i16 = 0x7f;

    let (type_bit, max_timestamp) = match rules.timestamp_type {
        TimestampType::LogAppendTime => (LOG_APPEND_TIME_BIT, now_ms),
        TimestampType::CreateTime => (0, header.base_timestamp.wrapping_add(walk.max_timestamp_delta)),
    };
    let has_right_type = header.attributes & LOG_APPEND_TIME_BIT == type_bit;
    if header.max_timestamp == max_timestamp && has_right_type {
        return;
    }

    let attributes = (header.attributes & KNOWN_BITS & !LOG_APPEND_TIME_BIT) | type_bit;
    batch.put(ATTRIBUTES_AT, &attributes.to_be_bytes());
    batch.put(MAX_TIMESTAMP_AT, &max_timestamp.to_be_bytes());
    batch.refresh_crc();
}
