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
    record::{self, BodyFields, MalformedRecord, Record, RecordField, Records, varint, varlong},
};

/// Initial buffer size. The buffer grows if the caller requests a larger record.
const CHUNK_BYTES: usize = 256 << 10;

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
    decompressed: usize,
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

impl<'a> RecordStream<'a> {
    pub(super) fn new(batch: &'a RecordBatch) -> Result<Self, CompressionError> {
        let header = batch.header();
        let codec = batch.payload_codec()?;
        Ok(Self {
            source: compression::reader(codec, &batch.records)?,
            codec,
            base_offset: header.base_offset,
            base_timestamp: header.base_timestamp,
            log_append_time: header.is_log_append_time().then_some(header.max_timestamp),
            buffer: vec![0; CHUNK_BYTES],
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
        match self.load_record() {
            Ok(Some(length)) => {
                let bytes = &self.buffer[self.start..][..length];
                self.start += length;
                let mut records =
                    Records::new(bytes, self.base_offset, self.base_timestamp, self.log_append_time);
                let index = self.index;
                self.index += 1;
                let read = records.next()?;
                self.failed = read.is_err();
                Some(read.map_err(|error| MalformedRecord { index, ..error }.into()))
            }
            Ok(None) => None,
            Err(error) => {
                self.failed = true;
                Some(Err(error))
            }
        }
    }

    /// Size in bytes of the next record, if there is one.
    ///
    /// # Errors
    /// The length cannot be read.
    pub fn next_length(&mut self) -> Result<Option<usize>, BatchError> {
        Ok(self.record_length()?.map(|(length, _)| length))
    }

    /// Offset and timestamp of the next record.
    pub fn next_offset_and_timestamp(&mut self) -> Option<Result<OffsetAndTimestamp, BatchError>> {
        let (base_offset, base_timestamp, append_time) =
            (self.base_offset, self.base_timestamp, self.log_append_time);
        self.next_fields().map(|fields| {
            fields.map(|fields| OffsetAndTimestamp {
                offset: base_offset.wrapping_add(i64::from(fields.offset_delta)),
                timestamp: append_time.unwrap_or(base_timestamp.wrapping_add(fields.timestamp_delta)),
            })
        })
    }

    /// Reads the next record. Returns only the fields that are needed to validate a produced batch.
    pub(super) fn next_fields(&mut self) -> Option<Result<BodyFields, BatchError>> {
        let fields = self.read_fields().transpose()?;
        self.failed = fields.is_err();
        self.index = self.index.saturating_add(1);
        Some(fields)
    }

    fn read_fields(&mut self) -> Result<Option<BodyFields>, BatchError> {
        let Some((length, at)) = self.record_length()? else { return Ok(None) };
        self.start += at;
        if length > self.buffer.len() {
            return self.read_large(length).map(Some);
        }
        if !self.fill(length)? {
            return Err(self.malformed(RecordField::Length));
        }
        let body = &self.buffer[self.start..][..length];
        let fields = record::check_body(body).map_err(|field| self.malformed(field))?;
        self.start += length;
        Ok(Some(fields))
    }

    /// Reads a record that is larger than the buffer, and skips its key, value and headers.
    fn read_large(&mut self, length: usize) -> Result<BodyFields, BatchError> {
        let mut body = LargeBody { stream: self, left: length };
        body.skip(1, RecordField::Attributes)?;
        let timestamp_delta = body.number(varlong, RecordField::TimestampDelta)?;
        let offset_delta = body.number(varint, RecordField::OffsetDelta)?;
        let null_key = body.skip_nullable(RecordField::Key)?;
        body.skip_nullable(RecordField::Value)?;
        let headers = body.number(varint, RecordField::HeaderCount)?;
        // Each header takes at least two bytes, so reject a count that cannot fit in the rest of the record.
        if usize::try_from(headers).map_or(true, |headers| headers > body.left / 2) {
            return Err(body.stream.malformed(RecordField::HeaderCount));
        }
        for _ in 0..headers {
            if body.skip_nullable(RecordField::HeaderKey)? {
                return Err(body.stream.malformed(RecordField::HeaderKey));
            }
            body.skip_nullable(RecordField::HeaderValue)?;
        }
        if body.left > 0 {
            return Err(body.stream.malformed(RecordField::End));
        }
        Ok(BodyFields { timestamp_delta, offset_delta, null_key, has_headers: headers != 0 })
    }

    /// Reads the next record into the buffer. Returns its size, including its length field; `None` after the last one.
    fn load_record(&mut self) -> Result<Option<usize>, BatchError> {
        let Some((length, at)) = self.record_length()? else { return Ok(None) };
        let whole = at + length;
        if self.fill(whole)? { Ok(Some(whole)) } else { Err(self.malformed(RecordField::Length)) }
    }

    /// The length of the next record, and the size of the length field itself; `None` after the last record.
    fn record_length(&mut self) -> Result<Option<(usize, usize)>, BatchError> {
        const LONGEST_VARINT: usize = 5;
        if self.failed {
            return Ok(None);
        }
        self.fill(LONGEST_VARINT)?;
        if self.start == self.end {
            return Ok(None);
        }
        varint(&self.buffer[self.start..self.end], 0)
            .and_then(|(length, at)| Some(Some((usize::try_from(length).ok()?, at))))
            .ok_or_else(|| self.malformed(RecordField::Length))
    }

    /// Reads until at least `bytes` bytes are buffered; returns `false` if the input ends first. The buffer grows only
    /// as data arrives, because length fields are untrusted.
    fn fill(&mut self, bytes: usize) -> Result<bool, BatchError> {
        while self.end - self.start < bytes {
            if self.start > 0 && self.start + bytes > self.buffer.len() {
                self.buffer.copy_within(self.start..self.end, 0);
                (self.start, self.end) = (0, self.end - self.start);
            }
            if self.end == self.buffer.len() {
                self.buffer.resize(bytes.min(2 * self.end), 0);
            }
            let codec = self.codec;
            if self.should_continue.as_mut().is_some_and(|should_continue| !should_continue()) {
                return Err(CompressionError::TooSlow { codec }.into());
            }
            let read = self
                .source
                .read(&mut self.buffer[self.end..])
                .map_err(|_| CompressionError::Corrupt { codec })?;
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
    left: usize,
}

impl LargeBody<'_, '_> {
    fn number<T>(
        &mut self,
        read: impl Fn(&[u8], usize) -> Option<(T, usize)>,
        field: RecordField,
    ) -> Result<T, BatchError> {
        const LONGEST: usize = 10;
        self.stream.fill(LONGEST.min(self.left))?;
        let stream = &mut *self.stream;
        let window = &stream.buffer[stream.start..stream.end];
        let window = &window[..window.len().min(self.left)];
        let (value, bytes) = read(window, 0).ok_or_else(|| stream.malformed(field))?;
        stream.start += bytes;
        self.left -= bytes;
        Ok(value)
    }

    /// Skips a length-prefixed field. Returns `true` if it was null.
    fn skip_nullable(&mut self, field: RecordField) -> Result<bool, BatchError> {
        match self.number(varint, field)? {
            -1 => Ok(true),
            length => {
                let length = usize::try_from(length).map_err(|_| self.stream.malformed(field))?;
                self.skip(length, field).map(|()| false)
            }
        }
    }

    fn skip(&mut self, mut bytes: usize, field: RecordField) -> Result<(), BatchError> {
        if bytes > self.left {
            return Err(self.stream.malformed(field));
        }
        self.left -= bytes;
        while bytes > 0 {
            if !self.stream.fill(1)? {
                return Err(self.stream.malformed(RecordField::Length));
            }
            let passed = bytes.min(self.stream.end - self.stream.start);
            self.stream.start += passed;
            bytes -= passed;
        }
        Ok(())
    }
}
