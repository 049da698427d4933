//! Streaming record reader for batches that are too large to decompress into memory.
//!
//! ```text
//! compressed bytes -> codec's reader -> buffer: [ read | record | read-ahead ]
//! ```
//! The buffer holds one chunk of the records. [`RecordStream::next_offset_and_timestamp`] does not return key, value and headers, and skips
//! those of a large record, so its memory is bounded whatever a client sent. [`RecordStream::next_record`] returns the
//! record itself, and therefore needs all of it in memory.

use std::io::Read;

use super::{
    BatchError, RecordBatch,
    compression::{self, Codec, CompressionError, MAX_DECOMPRESSED},
    record::{
        self, ATTRIBUTES_BYTES, BodyFields, MAX_VARINT_BYTES, MAX_VARLONG_BYTES, MIN_HEADER_BYTES,
        MalformedRecord, Record, RecordField, Records, varint, varlong,
    },
};

/// The largest initial buffer. The buffer grows if the caller requests a larger record.
const CHUNK_BYTES: usize = 256 << 10;
/// The initial buffer of a small compressed batch is this many times as large as the batch.
const USUAL_RATIO: usize = 8;

/// Reads the records of one batch in order. The stream ends after the first error.
pub struct RecordStream<'a> {
    source: Box<dyn Read + 'a>,
    codec: Codec,
    base_offset: i64,
    base_timestamp: i64,
    log_append_time: Option<i64>,
    buffer: Vec<u8>,
    /// The part of the buffer that was read from the source, but not consumed yet: `start..end`.
    start: usize,
    end: usize,
    /// Total bytes read from the source.
    decompressed: usize,
    /// Index of the next record in the batch.
    index: i32,
    failed: bool,
    should_continue: Option<&'a mut dyn FnMut() -> bool>,
}

/// A record's offset and timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OffsetAndTimestamp {
    pub offset: i64,
    /// Milliseconds since the epoch; -1 = none.
    pub timestamp: i64,
}

/// The length field at the start of a record.
#[derive(Clone, Copy)]
struct RecordLength {
    /// Size of the field itself.
    field_bytes: usize,
    /// The field's value: the size of the rest of the record.
    body_bytes: usize,
}

impl<'a> RecordStream<'a> {
    pub(super) fn new(batch: &'a RecordBatch) -> Result<Self, CompressionError> {
        let header = batch.header();
        let codec = batch.payload_codec()?;
        let ratio = if codec == Codec::None { 1 } else { USUAL_RATIO };
        // Clearing a whole chunk would cost more than reading a small batch.
        let buffer_bytes = CHUNK_BYTES.min(batch.records.len() * ratio + MAX_VARLONG_BYTES);

        Ok(Self {
            source: compression::reader(codec, &batch.records)?,
            codec,
            base_offset: header.base_offset,
            base_timestamp: header.base_timestamp,
            log_append_time: header.is_log_append_time().then_some(header.max_timestamp),
            buffer: vec![0; buffer_bytes],
            start: 0,
            end: 0,
            decompressed: 0,
            index: 0,
            failed: false,
            should_continue: None,
        })
    }

    /// Calls `should_continue` before each chunk. If it returns `false`, the stream ends with `CompressionError::TooSlow`.
    pub(super) fn while_allowed(self, should_continue: &'a mut dyn FnMut() -> bool) -> Self {
        Self { should_continue: Some(should_continue), ..self }
    }

    /// Sets the chunk size in bytes.
    #[cfg(test)]
    pub(super) fn with_chunk_size(mut self, bytes: usize) -> Self {
        self.buffer.truncate(bytes);
        self
    }

    /// The next record. It stays in memory until the next call.
    pub fn next_record(&mut self) -> Option<Result<Record<'_>, BatchError>> {
        let size = match self.load_record() {
            Ok(Some(size)) => size,
            Ok(None) => return None,
            Err(error) => {
                self.failed = true;
                return Some(Err(error));
            }
        };

        let bytes = &self.buffer[self.start..][..size];
        let index = self.index;
        self.start += size;
        self.index += 1;

        let record =
            Records::new(bytes, self.base_offset, self.base_timestamp, self.log_append_time).next()?;
        self.failed = record.is_err();
        // `Records` has seen only this record, so its error has index 0.
        Some(record.map_err(|error| MalformedRecord { index, ..error }.into()))
    }

    /// Size in bytes of the next record, if there is one.
    ///
    /// # Errors
    /// The length cannot be read.
    pub fn next_length(&mut self) -> Result<Option<usize>, BatchError> {
        Ok(self.record_length()?.map(|length| length.body_bytes))
    }

    /// Offset and timestamp of the next record.
    pub fn next_offset_and_timestamp(&mut self) -> Option<Result<OffsetAndTimestamp, BatchError>> {
        let fields = match self.next_fields()? {
            Ok(fields) => fields,
            Err(error) => return Some(Err(error)),
        };

        let offset = self.base_offset.wrapping_add(i64::from(fields.offset_delta));
        let create_time = self.base_timestamp.wrapping_add(fields.timestamp_delta);
        Some(Ok(OffsetAndTimestamp { offset, timestamp: self.log_append_time.unwrap_or(create_time) }))
    }

    /// Reads the next record. Returns only the fields that are needed to validate a produced batch.
    pub(super) fn next_fields(&mut self) -> Option<Result<BodyFields, BatchError>> {
        let fields = self.read_fields().transpose()?;
        self.failed = fields.is_err();
        self.index = self.index.saturating_add(1);
        Some(fields)
    }

    fn read_fields(&mut self) -> Result<Option<BodyFields>, BatchError> {
        let Some(RecordLength { field_bytes, body_bytes }) = self.record_length()? else { return Ok(None) };
        self.start += field_bytes;

        if body_bytes > CHUNK_BYTES.max(self.buffer.len()) {
            return self.read_large(body_bytes).map(Some);
        }
        if !self.fill(body_bytes)? {
            return Err(self.malformed(RecordField::Length));
        }

        let body = &self.buffer[self.start..][..body_bytes];
        let fields = record::check_body(body).map_err(|field| self.malformed(field))?;
        self.start += body_bytes;
        Ok(Some(fields))
    }

    /// Reads a record that is larger than the buffer, and skips its key, value and headers.
    fn read_large(&mut self, body_bytes: usize) -> Result<BodyFields, BatchError> {
        let mut body = LargeBody { stream: self, remaining: body_bytes };
        body.skip(ATTRIBUTES_BYTES, RecordField::Attributes)?;
        let timestamp_delta = body.read_number(varlong, RecordField::TimestampDelta)?;
        let offset_delta = body.read_number(varint, RecordField::OffsetDelta)?;
        let null_key = body.skip_nullable(RecordField::Key)?;
        body.skip_nullable(RecordField::Value)?;

        let header_count = body.read_number(varint, RecordField::HeaderCount)?;
        body.skip_headers(header_count)?;
        if body.remaining > 0 {
            return Err(body.stream.malformed(RecordField::End));
        }

        let has_headers = header_count != 0;
        Ok(BodyFields { timestamp_delta, offset_delta, null_key, has_headers, has_instructions: has_headers })
    }

    /// Reads the next record into the buffer. Returns its size, including its length field; `None` after the last one.
    fn load_record(&mut self) -> Result<Option<usize>, BatchError> {
        let Some(length) = self.record_length()? else { return Ok(None) };

        let size = length.field_bytes + length.body_bytes;
        if !self.fill(size)? {
            return Err(self.malformed(RecordField::Length));
        }
        Ok(Some(size))
    }

    /// Reads the length of the next record without consuming it; `None` after the last record.
    fn record_length(&mut self) -> Result<Option<RecordLength>, BatchError> {
        if self.failed {
            return Ok(None);
        }

        // The input may end sooner, because most varints are shorter.
        self.fill(MAX_VARINT_BYTES)?;
        if self.start == self.end {
            return Ok(None);
        }

        let malformed = || self.malformed(RecordField::Length);
        let (length, field_bytes) = varint(&self.buffer[self.start..self.end], 0).ok_or_else(malformed)?;
        let body_bytes = usize::try_from(length).map_err(|_| malformed())?;
        Ok(Some(RecordLength { field_bytes, body_bytes }))
    }

    /// Reads until at least `bytes` bytes are buffered; returns `false` if the input ends first.
    fn fill(&mut self, bytes: usize) -> Result<bool, BatchError> {
        while self.end - self.start < bytes {
            self.make_room(bytes);

            let codec = self.codec;
            if let Some(should_continue) = &mut self.should_continue
                && !should_continue()
            {
                return Err(CompressionError::TooSlow { codec }.into());
            }

            let free = &mut self.buffer[self.end..];
            let read = self.source.read(free).map_err(|_| CompressionError::Corrupt { codec })?;
            if read == 0 {
                return Ok(false);
            }

            self.end += read;
            self.decompressed += read;
            if self.decompressed > MAX_DECOMPRESSED {
                return Err(CompressionError::TooLarge { codec, limit: MAX_DECOMPRESSED }.into());
            }
        }
        Ok(true)
    }

    /// Makes room for the next read, on the way to `wanted` buffered bytes.
    fn make_room(&mut self, wanted: usize) {
        if self.start > 0 && self.start + wanted > self.buffer.len() {
            self.buffer.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }

        // `wanted` may come from an untrusted length field, so the buffer grows only as data arrives.
        if self.end == self.buffer.len() {
            self.buffer.resize(wanted.min(2 * self.end), 0);
        }
    }

    fn malformed(&self, field: RecordField) -> BatchError {
        MalformedRecord { index: self.index, field }.into()
    }
}

impl std::fmt::Debug for RecordStream<'_> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("RecordStream")
            .field("codec", &self.codec)
            .field("index", &self.index)
            .finish_non_exhaustive()
    }
}

/// The rest of a record that is only partly in memory.
struct LargeBody<'s, 'a> {
    stream: &'s mut RecordStream<'a>,
    /// Bytes of the record that have not been consumed.
    remaining: usize,
}

impl LargeBody<'_, '_> {
    /// Reads a number with `decode`, which is `varint` or `varlong`.
    fn read_number<T>(
        &mut self,
        decode: impl Fn(&[u8], usize) -> Option<(T, usize)>,
        field: RecordField,
    ) -> Result<T, BatchError> {
        let stream = &mut *self.stream;
        stream.fill(MAX_VARLONG_BYTES.min(self.remaining))?;

        let buffered = &stream.buffer[stream.start..stream.end];
        let within_record = &buffered[..buffered.len().min(self.remaining)];
        let (value, bytes) = decode(within_record, 0).ok_or_else(|| stream.malformed(field))?;

        stream.start += bytes;
        self.remaining -= bytes;
        Ok(value)
    }

    fn skip_headers(&mut self, count: i32) -> Result<(), BatchError> {
        let can_fit = usize::try_from(count).is_ok_and(|count| count <= self.remaining / MIN_HEADER_BYTES);
        if !can_fit {
            return Err(self.stream.malformed(RecordField::HeaderCount));
        }

        for _ in 0..count {
            let null_key = self.skip_nullable(RecordField::HeaderKey)?;
            if null_key {
                return Err(self.stream.malformed(RecordField::HeaderKey));
            }
            self.skip_nullable(RecordField::HeaderValue)?;
        }
        Ok(())
    }

    /// Skips a length-prefixed field. Returns `true` if it was null.
    fn skip_nullable(&mut self, field: RecordField) -> Result<bool, BatchError> {
        let length = self.read_number(varint, field)?;
        if length == -1 {
            return Ok(true);
        }

        let length = usize::try_from(length).map_err(|_| self.stream.malformed(field))?;
        self.skip(length, field)?;
        Ok(false)
    }

    fn skip(&mut self, mut bytes: usize, field: RecordField) -> Result<(), BatchError> {
        if bytes > self.remaining {
            return Err(self.stream.malformed(field));
        }
        self.remaining -= bytes;

        while bytes > 0 {
            if !self.stream.fill(1)? {
                return Err(self.stream.malformed(RecordField::Length));
            }
            let skipped = bytes.min(self.stream.end - self.stream.start);
            self.stream.start += skipped;
            bytes -= skipped;
        }
        Ok(())
    }
}
