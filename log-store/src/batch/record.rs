//! The record format inside a batch: varint encoding, zero-copy validation and parsing, and serialization.
//!
//! ```text
//! length          varint   bytes of the record after this field
//! attributes      int8     unused
//! timestampDelta  varlong  from the batch's base timestamp
//! offsetDelta     varint   from the batch's base offset
//! keyLength       varint   -1 = null, then the key
//! valueLength     varint   -1 = null, then the value
//! headerCount     varint   then for each: key length varint, key, value length varint (-1 = null), value
//! ```
//! Varints are zig-zag encoded, at most 5 bytes long, varlongs at most 10.
//!
//! No length field is trusted. Each length is checked against the record's end, and the record's end is checked against
//! the available bytes. [`walk`] checks all records of a produced batch. It finds the next record from the current
//! record's length alone, which lets the CPU work on several records at once. It then checks the current record's
//! fields against that length.

use std::fmt;

/// Minimum encoded size of a record: one byte for each of its seven fields.
pub const MIN_RECORD_BYTES: usize = 7;

pub(super) const MAX_VARINT_BYTES: usize = 5;
pub(super) const MAX_VARLONG_BYTES: usize = 10;
/// Size of a record's attributes, the first field after its length.
pub(super) const ATTRIBUTES_BYTES: usize = 1;
/// Minimum encoded size of a record header: the lengths of its key and its value.
pub(super) const MIN_HEADER_BYTES: usize = 2;

/// A field of a record, for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordField {
    /// The record's own length.
    Length,
    Attributes,
    /// Relative to the batch's base timestamp.
    TimestampDelta,
    /// Relative to the batch's base offset.
    OffsetDelta,
    /// The key or its length.
    Key,
    /// The value or its length.
    Value,
    HeaderCount,
    /// A header's key or its length.
    HeaderKey,
    /// A header's value or its length.
    HeaderValue,
    /// The record has trailing bytes after its last field.
    End,
}

impl fmt::Display for RecordField {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Length => "length",
            Self::Attributes => "attributes",
            Self::TimestampDelta => "timestamp delta",
            Self::OffsetDelta => "offset delta",
            Self::Key => "key",
            Self::Value => "value",
            Self::HeaderCount => "header count",
            Self::HeaderKey => "header key",
            Self::HeaderValue => "header value",
            Self::End => "end",
        })
    }
}

/// A record that cannot be read: a varint that is too long, or a length that extends past the record or the batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("record {index} is malformed at its {field}")]
pub struct MalformedRecord {
    /// Zero-based index in the batch.
    pub index: i32,
    /// The first field that is wrong.
    pub field: RecordField,
}

/// The result of one pass over the records of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Walk {
    pub count: i32,
    /// Whether the offset deltas are 0, 1, 2 and so on.
    pub continuous: bool,
    /// The smallest timestamp delta; 0 if there are no records.
    pub min_timestamp_delta: i64,
    /// The largest timestamp delta; 0 if there are no records.
    pub max_timestamp_delta: i64,
    /// Whether any key is null.
    pub null_key: bool,
    /// Whether a record may have a header whose name begins with [`INSTRUCTION_PREFIX`].
    pub has_instructions: bool,
}

/// The beginning of the names of the headers on which the broker acts.
pub const INSTRUCTION_PREFIX: &[u8] = b"alluvium-";

/// Validates every length field in `records`, the uncompressed payload of a batch.
///
/// # Errors
/// The first record that is malformed.
pub fn walk(records: &[u8]) -> Result<Walk, MalformedRecord> {
    let mut walk = Walk::default();
    let mut rest = records;

    while !rest.is_empty() {
        let malformed = |field| MalformedRecord { index: walk.count, field };
        let (length, start) = varint(rest, 0).ok_or(malformed(RecordField::Length))?;
        let (body, after) = usize::try_from(length)
            .ok()
            .and_then(|length| rest.get(start..)?.split_at_checked(length))
            .ok_or(malformed(RecordField::Length))?;
        let fields = check_body(body).map_err(malformed)?;
        walk.add(&fields);

        // A record with headers is usually followed by more of them.
        rest = if fields.has_headers { after } else { walk.add_plain_records(after) };
    }
    Ok(walk)
}

impl Default for Walk {
    fn default() -> Self {
        Self {
            count: 0,
            continuous: true,
            min_timestamp_delta: 0,
            max_timestamp_delta: 0,
            null_key: false,
            has_instructions: false,
        }
    }
}

impl Walk {
    /// Adds the next record.
    #[inline(always)]
    pub(crate) fn add(&mut self, fields: &BodyFields) {
        if self.count == 0 {
            self.min_timestamp_delta = i64::MAX;
            self.max_timestamp_delta = i64::MIN;
        }

        self.continuous &= fields.offset_delta == self.count;
        self.min_timestamp_delta = self.min_timestamp_delta.min(fields.timestamp_delta);
        self.max_timestamp_delta = self.max_timestamp_delta.max(fields.timestamp_delta);
        self.null_key |= fields.null_key;
        self.has_instructions |= fields.has_instructions;
        self.count += 1;
    }

    /// The fast path: adds records for as long as they are `PlainRecord`s, and returns the rest. It is a function of its
    /// own so that its few variables stay in registers. At least one record must have been added.
    #[inline(never)]
    fn add_plain_records<'a>(&mut self, mut records: &'a [u8]) -> &'a [u8] {
        let mut walk = *self;
        while let Some(record) = PlainRecord::read(records, walk.count as usize) {
            walk.min_timestamp_delta = walk.min_timestamp_delta.min(record.timestamp_delta.into());
            walk.max_timestamp_delta = walk.max_timestamp_delta.max(record.timestamp_delta.into());
            walk.null_key |= record.null_key;
            walk.count += 1;
            records = &records[record.size..];
        }

        *self = walk;
        records
    }
}

/// The record fields that batch validation needs.
pub(crate) struct BodyFields {
    /// Relative to the batch's base timestamp.
    pub(crate) timestamp_delta: i64,
    /// Relative to the batch's base offset.
    pub(crate) offset_delta: i32,
    pub(crate) null_key: bool,
    pub(crate) has_headers: bool,
    pub(crate) has_instructions: bool,
}

/// The zig-zag encoding of -1, the length of a null key or value.
const NULL_LENGTH: usize = 1;

/// A valid record without headers.
struct PlainRecord {
    /// Including its length field.
    size: usize,
    timestamp_delta: i32,
    null_key: bool,
}

impl PlainRecord {
    /// Checks the first record of `records`, and that its offset delta is `index`. Returns `None` for any record that
    /// needs `check_body`: a malformed one, one with headers, or one with a varint of over three bytes.
    #[inline(always)]
    fn read(records: &[u8], index: usize) -> Option<Self> {
        let window: &[u8; 16] = records.first_chunk()?;
        let (length, start) = encoded_varint(window, 0)?;
        let (timestamp_delta, at) = encoded_varint(window, start + ATTRIBUTES_BYTES)?;
        let (offset_delta, at) = encoded_varint(window, at)?;
        let (key_length, at) = encoded_varint(window, at)?;

        // The numbers are still zig-zag encoded: n >= 0 as 2n, and a negative number as an odd one. Halving therefore
        // decodes a valid length, and gives 0 for a null field.
        let (value_length, at) = encoded_varint(records, at + key_length / 2)?;
        let header_count_at = at + value_length / 2;
        let size = start + length / 2;

        let is_length = |encoded: usize| encoded.is_multiple_of(2) || encoded == NULL_LENGTH;
        let is_valid = length.is_multiple_of(2)
            && offset_delta == 2 * index
            && is_length(key_length)
            && is_length(value_length)
            && header_count_at + 1 == size
            && *records.get(header_count_at)? == 0;
        is_valid.then_some(Self {
            size,
            timestamp_delta: decode_zigzag(timestamp_delta as u32),
            null_key: key_length == NULL_LENGTH,
        })
    }
}

/// Reads a varint of at most three bytes, without decoding its zig-zag form: (value, position after it).
#[inline(always)]
fn encoded_varint(bytes: &[u8], at: usize) -> Option<(usize, usize)> {
    let first = usize::from(*bytes.get(at)?);
    if first < 0x80 {
        return Some((first, at + 1));
    }

    let second = usize::from(*bytes.get(at + 1)?);
    if second < 0x80 {
        return Some((first & 0x7f | second << 7, at + 2));
    }

    let third = usize::from(*bytes.get(at + 2)?);
    (third < 0x80).then_some((first & 0x7f | (second & 0x7f) << 7 | third << 14, at + 3))
}

/// Checks one record, without its length field.
#[inline(always)]
pub(crate) fn check_body(body: &[u8]) -> Result<BodyFields, RecordField> {
    let (timestamp_delta, at) = varlong(body, ATTRIBUTES_BYTES).ok_or(RecordField::TimestampDelta)?;
    let (offset_delta, at) = varint(body, at).ok_or(RecordField::OffsetDelta)?;
    let (key_length, at) = skip_nullable(body, at).ok_or(RecordField::Key)?;
    let (_, at) = skip_nullable(body, at).ok_or(RecordField::Value)?;

    let (header_count, at) = varint(body, at).ok_or(RecordField::HeaderCount)?;
    let mut has_instructions = false;
    let end =
        if header_count == 0 { at } else { skip_headers(body, at, header_count, &mut has_instructions)? };
    if end != body.len() {
        return Err(RecordField::End);
    }

    Ok(BodyFields {
        timestamp_delta,
        offset_delta,
        null_key: key_length < 0,
        has_headers: header_count != 0,
        has_instructions,
    })
}

/// Checks the `count` headers that begin at `at`. Returns the position after them.
fn skip_headers(
    body: &[u8],
    mut at: usize,
    count: i32,
    has_instructions: &mut bool,
) -> Result<usize, RecordField> {
    // Reject an impossible count before looping over it.
    let count = usize::try_from(count).map_err(|_| RecordField::HeaderCount)?;
    if count > (body.len() - at) / MIN_HEADER_BYTES {
        return Err(RecordField::HeaderCount);
    }

    for _ in 0..count {
        let (key_length, after_key) = skip_nullable(body, at).ok_or(RecordField::HeaderKey)?;
        if key_length < 0 {
            return Err(RecordField::HeaderKey);
        }
        *has_instructions |= body[after_key - key_length as usize..after_key].starts_with(INSTRUCTION_PREFIX);
        let (_, after_value) = skip_nullable(body, after_key).ok_or(RecordField::HeaderValue)?;
        at = after_value;
    }
    Ok(at)
}

/// Skips a nullable length-prefixed field. Returns (length, position after the field).
#[inline(always)]
fn skip_nullable(bytes: &[u8], at: usize) -> Option<(i32, usize)> {
    let (length, at) = varint(bytes, at)?;
    let after = if length > 0 { at.checked_add(usize::try_from(length).ok()?)? } else { at };
    (length >= -1 && after <= bytes.len()).then_some((length, after))
}

/// Reads a nullable length-prefixed field. Returns (its bytes, position after the field); `None` if it is malformed.
fn read_nullable(bytes: &[u8], at: usize) -> Option<(Option<&[u8]>, usize)> {
    let (length, at) = varint(bytes, at)?;
    match usize::try_from(length) {
        Ok(length) => {
            let after = at.checked_add(length)?;
            Some((Some(bytes.get(at..after)?), after))
        }
        Err(_) if length == -1 => Some((None, at)),
        Err(_) => None,
    }
}

/// Reads a zig-zag varint at `at`: (value, position after it). `None` if it is longer than 5 bytes or truncated.
#[inline(always)]
pub(crate) fn varint(bytes: &[u8], at: usize) -> Option<(i32, usize)> {
    let first = *bytes.get(at)?;
    if first < 0x80 {
        return Some((decode_zigzag(u32::from(first)), at + 1));
    }

    let second = *bytes.get(at + 1)?;
    if second < 0x80 {
        return Some((decode_zigzag(u32::from(first & 0x7f) | u32::from(second) << 7), at + 2));
    }

    long_varint(bytes, at)
}

#[cold]
fn long_varint(bytes: &[u8], at: usize) -> Option<(i32, usize)> {
    let mut value = 0;
    for (index, byte) in bytes[at..].iter().take(MAX_VARINT_BYTES).enumerate() {
        value |= u32::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            return Some((decode_zigzag(value), at + index + 1));
        }
    }
    None
}

/// Reads a zig-zag varlong at `at`: (value, position after it). `None` if it is longer than 10 bytes or truncated.
#[inline(always)]
pub(crate) fn varlong(bytes: &[u8], at: usize) -> Option<(i64, usize)> {
    let first = *bytes.get(at)?;
    if first < 0x80 {
        return Some((i64::from(decode_zigzag(u32::from(first))), at + 1));
    }

    let mut value = u64::from(first & 0x7f);
    for (index, byte) in bytes[at..].iter().take(MAX_VARLONG_BYTES).enumerate().skip(1) {
        value |= u64::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            return Some((decode_zigzag_long(value), at + index + 1));
        }
    }
    None
}

/// Maps 0, 1, 2, 3 and so on to 0, -1, 1, -2.
#[inline(always)]
fn decode_zigzag(value: u32) -> i32 {
    (value >> 1) as i32 ^ -((value & 1) as i32)
}

#[inline(always)]
fn decode_zigzag_long(value: u64) -> i64 {
    (value >> 1) as i64 ^ -((value & 1) as i64)
}

#[inline(always)]
fn encode_zigzag_long(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)) as u64
}

/// Appends a zig-zag varint.
pub(crate) fn put_varint(into: &mut Vec<u8>, value: i32) {
    put_varlong(into, i64::from(value));
}

/// Appends a zig-zag varlong. Varints use the same encoding.
pub(crate) fn put_varlong(into: &mut Vec<u8>, value: i64) {
    let mut rest = encode_zigzag_long(value);
    while rest >= 0x80 {
        into.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    into.push(rest as u8);
}

fn varlong_size(value: i64) -> usize {
    // Setting the lowest bit makes 0 take one byte.
    let bits = 64 - (encode_zigzag_long(value) | 1).leading_zeros() as usize;
    bits.div_ceil(7)
}

/// A record, borrowed from the uncompressed bytes of its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    pub offset: i64,
    /// Milliseconds since the epoch; -1 = none.
    pub timestamp: i64,
    pub key: Option<&'a [u8]>,
    /// The value; null is a tombstone on compacted topics.
    pub value: Option<&'a [u8]>,
    /// Headers in the order they were written, duplicates included.
    pub headers: Headers<'a>,
}

/// The headers of a record: an iterator over (key, value), whose bytes were checked when the record was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headers<'a> {
    bytes: &'a [u8],
    count: usize,
}

impl<'a> Headers<'a> {
    pub fn len(&self) -> usize {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

impl<'a> Iterator for Headers<'a> {
    type Item = (&'a [u8], Option<&'a [u8]>);

    fn next(&mut self) -> Option<Self::Item> {
        if self.count == 0 {
            return None;
        }

        let (key, at) = read_nullable(self.bytes, 0)?;
        let (value, at) = read_nullable(self.bytes, at)?;
        self.bytes = &self.bytes[at..];
        self.count -= 1;
        Some((key?, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.count, Some(self.count))
    }
}

impl ExactSizeIterator for Headers<'_> {}

/// Reads the records of one batch in order. Ends after the first one that is malformed.
#[derive(Clone, Debug)]
pub struct Records<'a> {
    bytes: &'a [u8],
    at: usize,
    index: i32,
    base_offset: i64,
    base_timestamp: i64,
    log_append_time: Option<i64>,
}

impl<'a> Records<'a> {
    /// Iterates over the uncompressed bytes after a batch's header. With `log_append_time` every record carries that
    /// timestamp, whatever its delta says.
    pub fn new(bytes: &'a [u8], base_offset: i64, base_timestamp: i64, log_append_time: Option<i64>) -> Self {
        Self { bytes, at: 0, index: 0, base_offset, base_timestamp, log_append_time }
    }

    fn read(&mut self) -> Result<Record<'a>, RecordField> {
        let (length, start) = varint(self.bytes, self.at).ok_or(RecordField::Length)?;
        let length = usize::try_from(length).map_err(|_| RecordField::Length)?;
        let end = start.checked_add(length).ok_or(RecordField::Length)?;
        let body = self.bytes.get(start..end).ok_or(RecordField::Length)?;
        if body.is_empty() {
            return Err(RecordField::Attributes);
        }

        let (timestamp_delta, at) = varlong(body, ATTRIBUTES_BYTES).ok_or(RecordField::TimestampDelta)?;
        let (offset_delta, at) = varint(body, at).ok_or(RecordField::OffsetDelta)?;
        let (key, at) = read_nullable(body, at).ok_or(RecordField::Key)?;
        let (value, at) = read_nullable(body, at).ok_or(RecordField::Value)?;
        let (header_count, at) = varint(body, at).ok_or(RecordField::HeaderCount)?;
        if skip_headers(body, at, header_count, &mut false)? != body.len() {
            return Err(RecordField::End);
        }

        self.at = end;
        self.index += 1;

        Ok(Record {
            offset: self.base_offset.wrapping_add(i64::from(offset_delta)),
            timestamp: self
                .log_append_time
                .unwrap_or_else(|| self.base_timestamp.wrapping_add(timestamp_delta)),
            key,
            value,
            headers: Headers { bytes: &body[at..], count: header_count as usize },
        })
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Result<Record<'a>, MalformedRecord>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.at >= self.bytes.len() {
            return None;
        }

        let index = self.index;
        match self.read() {
            Ok(record) => Some(Ok(record)),
            Err(field) => {
                // End the iteration.
                self.at = self.bytes.len();
                Some(Err(MalformedRecord { index, field }))
            }
        }
    }
}

/// A record header as (key, value).
pub type Header<'a> = (&'a [u8], Option<&'a [u8]>);

/// Appends one record to `into`, the uncompressed bytes of a batch.
pub fn put_record(
    into: &mut Vec<u8>,
    offset_delta: i32,
    timestamp_delta: i64,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: &[Header<'_>],
) {
    put_record_with(into, offset_delta, timestamp_delta, key, value, headers.iter().copied());
}

/// Like `put_record`, for headers that may stay encoded. A list of them can take 16 times as much memory.
pub(crate) fn put_record_with<'a>(
    into: &mut Vec<u8>,
    offset_delta: i32,
    timestamp_delta: i64,
    key: Option<&[u8]>,
    value: Option<&[u8]>,
    headers: impl ExactSizeIterator<Item = Header<'a>> + Clone,
) {
    let headers_size: usize =
        headers.clone().map(|(key, value)| nullable_size(Some(key)) + nullable_size(value)).sum();
    let length = ATTRIBUTES_BYTES
        + varlong_size(timestamp_delta)
        + varlong_size(i64::from(offset_delta))
        + nullable_size(key)
        + nullable_size(value)
        + varlong_size(headers.len() as i64)
        + headers_size;
    into.reserve(length + MAX_VARINT_BYTES);

    put_varlong(into, length as i64);
    into.push(0); // attributes
    put_varlong(into, timestamp_delta);
    put_varint(into, offset_delta);
    put_nullable(into, key);
    put_nullable(into, value);

    put_varlong(into, headers.len() as i64);
    for (key, value) in headers {
        put_nullable(into, Some(key));
        put_nullable(into, value);
    }
}

fn nullable_length(bytes: Option<&[u8]>) -> i64 {
    bytes.map_or(-1, |bytes| bytes.len() as i64)
}

/// The number of bytes that `put_nullable` appends.
#[inline]
fn nullable_size(bytes: Option<&[u8]>) -> usize {
    varlong_size(nullable_length(bytes)) + bytes.map_or(0, <[u8]>::len)
}

fn put_nullable(into: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varlong(into, nullable_length(bytes));
    into.extend_from_slice(bytes.unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(value: i64) -> Vec<u8> {
        let mut bytes = Vec::new();
        put_varlong(&mut bytes, value);
        bytes
    }

    #[test]
    fn varints_round_trip_at_every_length() {
        for shift in 0..64 {
            for value in [1i64 << shift, (1i64 << shift).wrapping_sub(1), (1i64 << shift).wrapping_neg()] {
                let bytes = encoded(value);
                assert_eq!(bytes.len(), varlong_size(value), "{value}");
                assert_eq!(varlong(&bytes, 0), Some((value, bytes.len())));
                for cut in 0..bytes.len() {
                    assert_eq!(varlong(&bytes[..cut], 0), None, "{value} cut to {cut}");
                }
                if let Ok(value) = i32::try_from(value) {
                    assert_eq!(varint(&bytes, 0), Some((value, bytes.len())));
                }
            }
        }
    }

    #[test]
    fn varints_of_more_than_five_bytes_and_varlongs_of_more_than_ten_are_malformed() {
        assert_eq!(varint(&[0x80, 0x80, 0x80, 0x80, 0x01], 0), Some((1 << 27, 5)));
        assert_eq!(varint(&[0x80, 0x80, 0x80, 0x80, 0x80, 0x01], 0), None);
        assert_eq!(varint(&[0x80, 0x80, 0x80, 0x80, 0x80, 0x00], 0), None);
        let mut ten = [0x80; 10];
        ten[9] = 0x01;
        assert_eq!(varlong(&ten, 0), Some((1 << 62, 10)));
        let mut eleven = [0x80; 11];
        eleven[10] = 0x00;
        assert_eq!(varlong(&eleven, 0), None);
    }

    #[test]
    fn headers_keep_order_duplicates_empty_keys_and_null_values() {
        let headers: [Header<'_>; 4] =
            [(b"a", Some(b"1")), (b"a", None), (b"", Some(b"")), (b"a", Some(b"2"))];
        let mut bytes = Vec::new();
        put_record(&mut bytes, 0, -5, None, Some(b"value"), &headers);
        put_record(&mut bytes, 1, i64::MAX / 2, Some(b""), None, &[]);
        let records: Vec<_> = Records::new(&bytes, 100, 1000, None).map(Result::unwrap).collect();
        assert_eq!(records[0].headers.collect::<Vec<_>>(), headers);
        assert_eq!((records[0].offset, records[0].timestamp), (100, 995));
        assert_eq!((records[0].key, records[0].value), (None, Some(&b"value"[..])));
        assert_eq!((records[1].key, records[1].value), (Some(&b""[..]), None));
        assert!(records[1].headers.is_empty());
        let walk = walk(&bytes).unwrap();
        assert_eq!((walk.count, walk.continuous, walk.null_key), (2, true, true));
        assert_eq!((walk.min_timestamp_delta, walk.max_timestamp_delta), (-5, i64::MAX / 2));
    }

    /// `walk` and `Records` parse the same format, so they must agree on every corrupt input.
    #[test]
    fn walk_and_iterator_agree_on_every_byte_changed_to_every_value() {
        let mut bytes = Vec::new();
        for index in 0..3 {
            put_record(
                &mut bytes,
                index,
                7,
                Some(b"key"),
                Some(b"a value"),
                &[(b"h", Some(b"v")), (b"n", None)],
            );
        }
        for position in 0..bytes.len() {
            for value in 0..=255 {
                let mut changed = bytes.clone();
                changed[position] = value;
                let walked = walk(&changed).map(|walk| walk.count);
                let read =
                    Records::new(&changed, 0, 0, None).try_fold(0, |count, record| record.map(|_| count + 1));
                match (walked, read) {
                    (Ok(left), Ok(right)) => assert_eq!(left, right),
                    (Err(left), Err(right)) => assert_eq!(left.index, right.index),
                    differ => panic!("byte {position} = {value}: {differ:?}"),
                }
            }
        }
        for cut in 0..bytes.len() {
            let whole = walk(&bytes[..cut]).is_ok();
            assert_eq!(whole, cut % (bytes.len() / 3) == 0, "cut to {cut}");
        }
    }

    /// `walk` without its fast path.
    fn walk_slowly(records: &[u8]) -> Result<Walk, i32> {
        let mut walk = Walk::default();
        for record in Records::new(records, 0, 0, None) {
            let record = record.map_err(|error| error.index)?;
            walk.add(&BodyFields {
                timestamp_delta: record.timestamp,
                offset_delta: record.offset as i32,
                null_key: record.key.is_none(),
                has_headers: !record.headers.is_empty(),
                has_instructions: { record.headers }.any(|(name, _)| name.starts_with(INSTRUCTION_PREFIX)),
            });
        }
        Ok(walk)
    }

    #[test]
    fn the_fast_path_agrees_with_the_iterator_on_every_byte_changed_to_every_value() {
        let mut bytes = Vec::new();
        put_record(&mut bytes, 0, 0, Some(b"first"), Some(b"never fast"), &[]);
        put_record(&mut bytes, 1, -3, Some(b""), None, &[]);
        put_record(&mut bytes, 2, 300, Some(b"key"), Some(&[0; 70]), &[]);
        put_record(&mut bytes, 3, -70_000, Some(b"k"), Some(b""), &[]);
        put_record(&mut bytes, 4, 1 << 30, Some(b"k"), Some(b"a long delta"), &[]);
        put_record(&mut bytes, 5, 9, Some(b"k"), Some(b"the last record"), &[]);

        for position in 0..bytes.len() {
            let cut = &bytes[..position];
            assert_eq!(walk(cut).map_err(|error| error.index), walk_slowly(cut), "cut to {position}");

            for value in 0..=255 {
                let mut changed = bytes.clone();
                changed[position] = value;
                let walked = walk(&changed).map_err(|error| error.index);
                assert_eq!(walked, walk_slowly(&changed), "byte {position} = {value}");
            }
        }
    }

    #[test]
    fn the_fast_path_takes_large_values_and_offset_deltas() {
        const RECORDS: i32 = 10_000;
        let mut bytes = Vec::new();
        for index in 1..RECORDS {
            let value = vec![7; if index == 5 { 100_000 } else { 20 }];
            put_record(&mut bytes, index, index.into(), None, Some(&value), &[]);
        }

        let mut walk = Walk { count: 1, ..Walk::default() };
        assert!(walk.add_plain_records(&bytes).is_empty());
        assert_eq!((walk.count, walk.null_key), (RECORDS, true));
        assert_eq!((walk.min_timestamp_delta, walk.max_timestamp_delta), (0, i64::from(RECORDS - 1)));
    }

    #[test]
    fn forged_counts_are_rejected_without_looping_over_them() {
        // length, attributes, timestamp, offset, null key, null value, then 2^31-1 headers
        let mut body = vec![0, 0, 0, 1, 1];
        put_varint(&mut body, i32::MAX);
        let mut bytes = encoded(body.len() as i64);
        bytes.extend_from_slice(&body);
        assert_eq!(walk(&bytes), Err(MalformedRecord { index: 0, field: RecordField::HeaderCount }));
        let mut long = encoded(i64::from(i32::MAX));
        long.extend_from_slice(&body);
        assert_eq!(walk(&long), Err(MalformedRecord { index: 0, field: RecordField::Length }));
        assert_eq!(walk(&[1, 0]), Err(MalformedRecord { index: 0, field: RecordField::Length }));
        assert_eq!(walk(&[0]), Err(MalformedRecord { index: 0, field: RecordField::TimestampDelta }));
    }
}
