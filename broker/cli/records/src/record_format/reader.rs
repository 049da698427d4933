//! Parses input in a `RecordFormat` into records: line by line if the format allows it, and otherwise field by field.
//! A format such as `%k\t%v\n` is a list of *pieces*: fields (`%k`, `%v`) and the literals between them.
//!
//! A field ends by the first of these rules that applies:
//! 1. A binary number has a fixed width.
//! 2. A topic, key or value has the length that an earlier length field gave: `%K %k%v\n` reads `2 abcd` as `ab` and `cd`.
//! 3. A field ends at the first occurrence of the literal that follows it: `%k:%v\n` reads `a:b:c` as `a` and `b:c`.
//! 4. The last field takes the rest of the line, or of the input.

use std::io::{self, BufRead, Read};

use alluvium_formats::{
    records::json::ProducedRecord,
    text_input::{InputError, TextInput},
    time::{Instant, TIME_FORMS},
};
use bytes::Bytes;

use super::{Field, Piece, RecordFormat, Style};

/// Maximum value of a length field in the input.
const MAX_FIELD_BYTES: u64 = 100 << 20;
const TRUNCATED: &str = "ends inside a record";

/// How the input is split into records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Framing {
    /// Each line is a record.
    Lines,
    /// Text input whose records span several lines.
    Text,
    /// The input is read as raw bytes, without text conversion. Used if the format has binary fields, has length
    /// fields, or contains no newline.
    Bytes,
}

pub const UNSPLIT_LINES: &str =
    "all remaining lines become one record; to make a record of each line, end the format with \\n";

/// Parses input into records according to a `RecordFormat`.
#[derive(Debug)]
pub struct RecordReader {
    pieces: Vec<Piece>,
    /// The text that represents null (`--null`).
    null: Option<Vec<u8>>,
    framing: Framing,
    /// The buffer that is reused for each line.
    line: Vec<u8>,
    /// Number of records started; used instead of line numbers with `Framing::Bytes`.
    records: u64,
}

impl RecordFormat {
    /// Creates a parser for input in this format.
    ///
    /// Fails if the format is output-only, e.g. it has adjacent fields with no delimiter, or a broker-assigned field
    /// such as the offset.
    pub fn reader(&self) -> Result<RecordReader, String> {
        for (index, piece) in self.pieces.iter().enumerate() {
            let next = self.pieces.get(index + 1);
            match piece {
                Piece::Field(Field::Offset, _) => {
                    return Err("%o cannot be read: the broker assigns it".to_owned());
                }
                Piece::Headers(_) | Piece::Field(Field::HeaderCount, _) => {
                    return Err("headers cannot be read by a format; use --jsonl or -H".to_owned());
                }
                Piece::Field(field @ (Field::Topic | Field::Key | Field::Value), style) => {
                    let length = match field {
                        Field::Topic => Field::TopicLength,
                        Field::Key => Field::KeyLength,
                        _ => Field::ValueLength,
                    };
                    if *style != Style::Plain {
                        return Err("text fields take no modifier in braces when reading".to_owned());
                    }
                    let has_length = self.pieces[..index]
                        .iter()
                        .any(|piece| matches!(piece, Piece::Field(field, _) if *field == length));
                    if !has_length && matches!(next, Some(Piece::Field(..))) {
                        return Err("a variable-length field needs a delimiter after it".to_owned());
                    }
                }
                Piece::Field(_, Style::Plain | Style::Milliseconds | Style::Seconds | Style::Rfc3339)
                    if matches!(next, Some(Piece::Field(..)) | None) =>
                {
                    return Err("a decimal number needs a delimiter after it".to_owned());
                }
                Piece::Field(_, Style::HexDigits(_)) => {
                    return Err("only decimal and binary numbers can be read".to_owned());
                }
                Piece::Field(..) | Piece::Literal(_) => {}
            }
        }

        if !self.pieces.iter().any(|piece| matches!(piece, Piece::Field(Field::Value | Field::Key, _))) {
            return Err("neither %v nor %k is in the format".to_owned());
        }

        Ok(RecordReader {
            pieces: self.pieces.clone(),
            null: self.null.clone(),
            framing: self.framing(),
            line: Vec::new(),
            records: 0,
        })
    }

    fn framing(&self) -> Framing {
        let literals = self.pieces.iter().filter_map(|piece| match piece {
            Piece::Literal(literal) => Some(literal),
            _ => None,
        });
        let newlines = literals.flatten().filter(|byte| **byte == b'\n').count();
        let ends_in_newline =
            matches!(self.pieces.last(), Some(Piece::Literal(literal)) if literal.ends_with(b"\n"));

        if newlines == 0 || self.pieces.iter().any(Piece::is_binary) {
            Framing::Bytes
        } else if newlines == 1 && ends_in_newline {
            Framing::Lines
        } else {
            Framing::Text
        }
    }
}

impl RecordReader {
    pub fn is_binary(&self) -> bool {
        self.pieces.iter().any(Piece::is_binary)
    }

    /// The unit of the positions that `next` returns, for error messages.
    pub fn unit(&self) -> &'static str {
        if self.framing == Framing::Bytes { "record" } else { "line" }
    }

    /// The next record and its number, or `None` at the end of the input. The last record may lack its closing delimiter.
    ///
    /// Fails on a read error, or if a record is truncated or does not match the format. Line-based input can continue
    /// after a bad line.
    pub fn next(&mut self, text: &mut TextInput) -> Result<Option<(u64, ProducedRecord)>, InputError> {
        if self.framing == Framing::Lines {
            return self.next_line(text);
        }

        self.records += 1;
        let (number, read) = match self.framing {
            Framing::Bytes => (self.records, self.next_piecewise(text.bytes())),
            _ => {
                let number = text.number() + 1;
                // Peek at the input, so that an error in decoding it is reported with its own message.
                text.piece().map_err(|reason| InputError { number, reason, hint: None, last: true })?;
                (number, self.next_piecewise(text))
            }
        };
        match read {
            Ok(record) => Ok(record.map(|record| (number, record))),
            Err(reason) => Err(InputError { number, reason, hint: None, last: true }),
        }
    }

    fn next_line(&mut self, text: &mut TextInput) -> Result<Option<(u64, ProducedRecord)>, InputError> {
        let mut line = std::mem::take(&mut self.line);
        loop {
            if !text.next_line(&mut line).map_err(|reason| text.read_error(reason))? {
                return Ok(None);
            }
            let number = text.number();
            let is_last_line = || text.piece().is_ok_and(<[u8]>::is_empty);
            let read = match self.parse_line(&line, is_last_line) {
                // Skip a blank line that does not match the format.
                Err(_) if line.trim_ascii().is_empty() => continue,
                Err(reason) => Err(InputError { number, reason, hint: None, last: false }),
                Ok(record) => Ok(Some((number, record))),
            };
            self.line = line;
            return read;
        }
    }

    /// Parses one line, given without its terminator.
    fn parse_line(&self, line: &[u8], is_last_line: impl FnOnce() -> bool) -> Result<ProducedRecord, String> {
        let Some((Piece::Literal(end), pieces)) = self.pieces.split_last() else {
            return Err("the format has no end of line".to_owned());
        };
        let end = end.strip_suffix(b"\n").unwrap_or(end);
        let end = end.strip_suffix(b"\r").unwrap_or(end);
        let mut rest = match line.strip_suffix(end) {
            Some(rest) => rest,
            None if is_last_line() => line,
            None => {
                return Err(format!(
                    "the line does not end in '{}', as the format requires",
                    end.escape_ascii()
                ));
            }
        };

        let mut record = ProducedRecord::default();
        let mut pieces = pieces.iter().peekable();
        while let Some(piece) = pieces.next() {
            match piece {
                Piece::Literal(literal) => {
                    rest = rest.strip_prefix(literal.as_slice()).ok_or_else(|| {
                        format!(
                            "the line does not begin with '{}', as the format requires",
                            literal.escape_ascii()
                        )
                    })?;
                }
                Piece::Headers(_) => return Err("headers cannot be read by a format".to_owned()),
                Piece::Field(field, style) => {
                    let text = match pieces.next_if(|next| matches!(next, Piece::Literal(_))) {
                        Some(Piece::Literal(delimiter)) => {
                            let at = find(rest, delimiter).ok_or_else(|| {
                                format!(
                                    "there is no '{}' in the line, which the format requires after {}",
                                    delimiter.escape_ascii(),
                                    field.name()
                                )
                            })?;
                            let text = &rest[..at];
                            rest = &rest[at + delimiter.len()..];
                            text
                        }
                        _ => std::mem::take(&mut rest),
                    };
                    self.set_field(&mut record, *field, *style, text)?;
                }
            }
        }
        Ok(record)
    }

    /// Stores a field that was read as text.
    fn set_field(
        &self,
        record: &mut ProducedRecord,
        field: Field,
        style: Style,
        text: &[u8],
    ) -> Result<(), String> {
        let bytes = |empty_is_null: bool| {
            let is_null = match &self.null {
                Some(null) => text == null,
                None => empty_is_null && text.is_empty(),
            };
            (!is_null).then(|| Bytes::copy_from_slice(text))
        };
        match field {
            Field::Topic => {}
            Field::Key => record.key = bytes(true),
            Field::Value => record.value = bytes(false),
            Field::Timestamp => {
                let time = parse_time(text, style).ok_or_else(|| {
                    format!("'{}' is not a valid time; use {TIME_FORMS}", text.escape_ascii())
                })?;
                record.timestamp = Some(time.ms);
                record.remark = time.remark;
            }
            // Only the partition is left: `reader` has rejected the offset, and lengths are not stored.
            _ => {
                let number = parse_number(text).and_then(|number| i32::try_from(number).ok());
                let partition = number.filter(|number| *number >= 0);
                record.partition = Some(
                    partition.ok_or_else(|| format!("'{}' is not a valid partition", text.escape_ascii()))?,
                );
            }
        }
        Ok(())
    }

    /// Parses the next record field by field, for formats that are not one record per line.
    fn next_piecewise(&self, input: &mut dyn BufRead) -> Result<Option<ProducedRecord>, String> {
        if input.fill_buf().map_err(read_error)?.is_empty() {
            return Ok(None);
        }

        let mut record = ProducedRecord::default();
        let mut lengths = Lengths::default();
        let mut pieces = self.pieces.iter().peekable();
        while let Some(piece) = pieces.next() {
            match piece {
                Piece::Literal(literal) => expect_literal(input, literal)?,
                Piece::Headers(_) => return Err("headers cannot be read by a format".to_owned()),
                Piece::Field(field, style @ (Style::Big(width) | Style::Little(width))) => {
                    let number = read_binary(input, *width, matches!(style, Style::Little(_)))?;
                    if let Some(length) = lengths.slot_for(*field) {
                        *length = Some(binary_length(number, *width));
                    } else if *field == Field::Timestamp {
                        record.timestamp = Some(number);
                    } else {
                        let partition = i32::try_from(number)
                            .map_err(|_| format!("{number} is not a valid partition"))?;
                        record.partition = Some(partition);
                    }
                }
                Piece::Field(field, style) => {
                    if let Some(length) = lengths.of(*field) {
                        let bytes = read_sized(input, length)?.map(Bytes::from);
                        match field {
                            Field::Key => record.key = bytes,
                            Field::Value => record.value = bytes,
                            _ => {}
                        }
                        continue;
                    }

                    // At most its delimiter follows the last field.
                    let is_last_field = pieces.len() <= 1;
                    let delimiter = match pieces.next_if(|next| matches!(next, Piece::Literal(_))) {
                        Some(Piece::Literal(literal)) => Some(literal.as_slice()),
                        _ => None,
                    };
                    let text = self.read_text(input, delimiter, is_last_field, &mut record)?;

                    if let Some(length) = lengths.slot_for(*field) {
                        let invalid = || format!("'{}' is not a valid length", text.escape_ascii());
                        *length = Some(parse_number(&text).ok_or_else(invalid)?);
                    } else {
                        self.set_field(&mut record, *field, *style, &text)?;
                    }
                }
            }
        }
        Ok(Some(record))
    }

    /// Reads a field and its delimiter. Adds a remark to `record` if the field seems to have swallowed other records.
    fn read_text(
        &self,
        input: &mut dyn BufRead,
        delimiter: Option<&[u8]>,
        is_last_field: bool,
        record: &mut ProducedRecord,
    ) -> Result<Vec<u8>, String> {
        let Delimited { mut text, is_rest_of_input } =
            read_delimited(input, delimiter).map_err(read_error)?;
        if is_rest_of_input && !is_last_field {
            return Err(TRUNCATED.to_owned());
        }

        if is_rest_of_input && self.framing == Framing::Bytes && has_several_lines(&text) {
            record.remark = Some(UNSPLIT_LINES);
        }
        if self.framing == Framing::Text && delimiter.is_some_and(|literal| literal.starts_with(b"\n")) {
            text.truncate(text.strip_suffix(b"\r").unwrap_or(&text).len());
        }
        Ok(text)
    }
}

/// The lengths that a record's length fields have given so far.
#[derive(Default)]
struct Lengths {
    topic: Option<i64>,
    key: Option<i64>,
    value: Option<i64>,
}

impl Lengths {
    /// The length of a topic, key or value field, if it was given.
    fn of(&self, field: Field) -> Option<i64> {
        match field {
            Field::Topic => self.topic,
            Field::Key => self.key,
            Field::Value => self.value,
            _ => None,
        }
    }

    /// Where to store the length that `field` gives, if it is a length field.
    fn slot_for(&mut self, field: Field) -> Option<&mut Option<i64>> {
        match field {
            Field::TopicLength => Some(&mut self.topic),
            Field::KeyLength => Some(&mut self.key),
            Field::ValueLength => Some(&mut self.value),
            _ => None,
        }
    }
}

fn read_error(error: io::Error) -> String {
    format!("cannot be read: {error}")
}

fn expect_literal(input: &mut dyn BufRead, literal: &[u8]) -> Result<(), String> {
    let mut found = vec![0; literal.len()];
    input.read_exact(&mut found).map_err(|_| TRUNCATED.to_owned())?;
    if found != literal {
        return Err(format!(
            "found '{}' where the format expects '{}'",
            found.escape_ascii(),
            literal.escape_ascii()
        ));
    }
    Ok(())
}

fn find(text: &[u8], delimiter: &[u8]) -> Option<usize> {
    match delimiter {
        [byte] => text.iter().position(|other| other == byte),
        _ => text.windows(delimiter.len()).position(|window| window == delimiter),
    }
}

fn parse_number(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.trim().parse().ok()
}

/// Parses a timestamp field. Without `{ms}` or `{s}`, a number's unit is inferred from its digit count; small numbers
/// are milliseconds.
fn parse_time(text: &[u8], style: Style) -> Option<Instant> {
    match (style, parse_number(text)) {
        (Style::Milliseconds, number) => number.map(Instant::exact),
        (Style::Seconds, number) => number?.checked_mul(1_000).map(Instant::exact),
        (_, Some(number)) => Some(Instant::from_number(number)),
        (_, None) => Instant::parse(std::str::from_utf8(text).ok()?),
    }
}

/// A field that was read up to its delimiter.
struct Delimited {
    text: Vec<u8>,
    /// Whether the input ended before a delimiter did.
    is_rest_of_input: bool,
}

/// Reads up to and consumes `delimiter`, or reads to EOF if `delimiter` is `None`.
fn read_delimited(input: &mut dyn BufRead, delimiter: Option<&[u8]>) -> io::Result<Delimited> {
    let mut text = Vec::new();
    let Some((&last_byte, delimiter)) = delimiter.and_then(|delimiter| Some((delimiter.last()?, delimiter)))
    else {
        input.read_to_end(&mut text)?;
        return Ok(Delimited { text, is_rest_of_input: true });
    };

    loop {
        if input.read_until(last_byte, &mut text)? == 0 {
            return Ok(Delimited { text, is_rest_of_input: true });
        }
        if text.ends_with(delimiter) {
            text.truncate(text.len() - delimiter.len());
            return Ok(Delimited { text, is_rest_of_input: false });
        }
    }
}

/// Binary data has no lines, even if it contains the byte of a line feed.
fn has_several_lines(text: &[u8]) -> bool {
    !text.contains(&0) && text.trim_ascii_end().contains(&b'\n')
}

/// Reads a field of `length` bytes. A negative length means null.
fn read_sized(input: &mut dyn BufRead, length: i64) -> Result<Option<Vec<u8>>, String> {
    let Ok(length) = u64::try_from(length) else { return Ok(None) };
    if length > MAX_FIELD_BYTES {
        return Err(format!("a length of {length} bytes is more than {MAX_FIELD_BYTES}"));
    }
    let mut text = Vec::new();
    input.take(length).read_to_end(&mut text).map_err(read_error)?;
    if u64::try_from(text.len()) != Ok(length) {
        return Err(TRUNCATED.to_owned());
    }
    Ok(Some(text))
}

/// Reinterprets a signed integer of `width` bytes as a length. 8-bit and 16-bit lengths are unsigned, except that all
/// ones (-1) means null. Wider lengths stay signed, because no valid length is large enough to set their top bit.
///
/// In one byte, 0xfe arrives as -2 and becomes 254, and 0xff stays -1.
fn binary_length(number: i64, width: usize) -> i64 {
    if number < -1 && width <= 2 { number + (1 << (8 * width)) } else { number }
}

fn read_binary(input: &mut dyn BufRead, width: usize, is_little_endian: bool) -> Result<i64, String> {
    let mut bytes = vec![0; width];
    input.read_exact(&mut bytes).map_err(|_| TRUNCATED.to_owned())?;
    if is_little_endian {
        bytes.reverse();
    }

    // Sign-extend from the most significant byte.
    let is_negative = bytes[0] >= 0x80;
    Ok(bytes.iter().fold(if is_negative { -1 } else { 0 }, |number, byte| number << 8 | i64::from(*byte)))
}
