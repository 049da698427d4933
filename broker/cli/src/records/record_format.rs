//! The `%` format strings of `-f`, which define how `consume` prints records and how `produce` parses its input.
//!
//! ```text
//! %t topic   %k key   %v value   %p partition   %o offset   %d timestamp   %h headers
//! %T %K %V   length in bytes of topic, key, value (-1 for a null key or value)   %H number of headers
//! %h{%k=%v } each header in the nested format; plain %h is name=value, comma-separated   %% a percent sign
//! \n \t \r \0 \\ \xNN   escapes
//! ```
//! Modifiers follow in braces: text `{hex}`, `{base64}`; numbers `{ascii}` (default), `{big8}` `{big16}`
//! `{big32}` `{big64}` `{little8}` .. `{little64}`, `{hex8}` .. `{hex64}`; time `{ms}` (default), `{s}`,
//! `{rfc3339}`. The grammar is that of Redpanda's `rpk` CLI.
//!
//! When parsing, a text field extends to the next literal (or the end of the input), unless an earlier length field
//! gives its size: `-f '%k\t%v\n'`, `-f '%V{big32}%v'`. If the format's only `\n` is at its end, each line is parsed on
//! its own, so a missing delimiter is an error instead of making the field run into the next line.
//!
//! A null key or value is printed as the `--null` text, and that text is parsed as null. Without `--null`, null is
//! printed as an empty string. An empty key is then parsed as null, but an empty value stays empty. A binary length
//! with all bits set means null. The longest field is therefore 254 bytes with an 8-bit length, and 65,534 bytes with a
//! 16-bit length.

use std::io::{self, BufRead, Read};

use alluvium_formats::{
    records::json::{ConsumedRecord, ProducedRecord, encode_base64},
    text_input::{InputError, TextInput},
    time::{Instant, Rfc3339, TIME_FORMS},
};
use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    Topic,
    Key,
    Value,
    Partition,
    Offset,
    Timestamp,
    TopicLength,
    KeyLength,
    ValueLength,
    HeaderCount,
}

/// A field's encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    /// Raw text, or a decimal number.
    Plain,
    Hex,
    Base64,
    /// A big-endian integer of this many bytes.
    Big(usize),
    /// A little-endian integer of this many bytes.
    Little(usize),
    /// An integer of this many bytes, in hexadecimal.
    HexDigits(usize),
    Milliseconds,
    Seconds,
    Rfc3339,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Piece {
    Literal(Vec<u8>),
    Field(Field, Style),
    /// `%h`: a nested format applied to each header, where `%k` and `%v` are the header's name and value. `None` prints
    /// comma-separated `name=value` pairs.
    Headers(Option<Vec<Piece>>),
}

impl Piece {
    fn is_binary(&self) -> bool {
        matches!(self, Self::Field(Field::TopicLength | Field::KeyLength | Field::ValueLength, _))
            || matches!(self, Self::Field(_, Style::Big(_) | Style::Little(_)))
    }
}

/// A parsed format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordFormat {
    pieces: Vec<Piece>,
    /// The text that represents null (`--null`).
    null: Option<Vec<u8>>,
}

impl RecordFormat {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut characters = text.chars().peekable();
        let mut pieces = Vec::new();
        let mut literal = Vec::new();
        while let Some(character) = characters.next() {
            match character {
                '\\' => literal.push(parse_escape(&mut characters)?),
                '%' => {
                    let specifier =
                        characters.next().ok_or("a format ends in '%'; write %% for a percent sign")?;
                    if specifier == '%' {
                        literal.push(b'%');
                        continue;
                    }
                    if !literal.is_empty() {
                        pieces.push(Piece::Literal(std::mem::take(&mut literal)));
                    }
                    let braces = parse_braces(&mut characters)?;
                    pieces.push(parse_piece(specifier, braces.as_deref())?);
                }
                other => literal.extend_from_slice(other.encode_utf8(&mut [0; 4]).as_bytes()),
            }
        }
        if !literal.is_empty() {
            pieces.push(Piece::Literal(literal));
        }
        Ok(Self { pieces, null: None })
    }

    /// Sets the text that represents a null key or value.
    pub(crate) fn with_null(self, null: Option<&str>) -> Self {
        Self { null: null.map(|text| text.as_bytes().to_vec()), ..self }
    }

    /// Appends the record to `out`.
    pub(crate) fn write(&self, record: &ConsumedRecord, out: &mut Vec<u8>) {
        let null = self.null.as_deref().unwrap_or_default();
        for piece in &self.pieces {
            match piece {
                Piece::Literal(literal) => out.extend_from_slice(literal),
                Piece::Field(field, style) => write_field(record, *field, *style, null, out),
                Piece::Headers(None) => {
                    for (index, (name, value)) in record.headers.iter().enumerate() {
                        if index > 0 {
                            out.push(b',');
                        }
                        out.extend_from_slice(name);
                        out.push(b'=');
                        out.extend_from_slice(value.as_deref().unwrap_or(null));
                    }
                }
                Piece::Headers(Some(pieces)) => {
                    let format = Self { pieces: pieces.clone(), null: self.null.clone() };
                    for (name, value) in &record.headers {
                        let header = ConsumedRecord {
                            key: Some(name.clone()),
                            value: value.clone(),
                            headers: Vec::new(),
                            ..record.clone()
                        };
                        format.write(&header, out);
                    }
                }
            }
        }
    }

    /// Creates a parser for input in this format.
    ///
    /// Fails if the format is output-only, e.g. it has adjacent fields with no delimiter, or a broker-assigned field
    /// such as the offset.
    pub(crate) fn reader(&self) -> Result<RecordReader, String> {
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
                    let sized = self.pieces[..index]
                        .iter()
                        .any(|piece| matches!(piece, Piece::Field(field, _) if *field == length));
                    if !sized && matches!(next, Some(Piece::Field(..))) {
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
        let ends = literals.flatten().filter(|byte| **byte == b'\n').count();
        let last = matches!(self.pieces.last(), Some(Piece::Literal(literal)) if literal.ends_with(b"\n"));
        match (ends, last) {
            _ if self.pieces.iter().any(Piece::is_binary) => Framing::Bytes,
            (0, _) => Framing::Bytes,
            (1, true) => Framing::Lines,
            _ => Framing::Text,
        }
    }
}

type Characters<'a> = std::iter::Peekable<std::str::Chars<'a>>;

fn parse_escape(characters: &mut Characters<'_>) -> Result<u8, String> {
    match characters.next() {
        Some('n') => Ok(b'\n'),
        Some('t') => Ok(b'\t'),
        Some('r') => Ok(b'\r'),
        Some('0') => Ok(0),
        Some('\\') => Ok(b'\\'),
        Some('x') => {
            let mut digit = || characters.next().and_then(|character| character.to_digit(16));
            match (digit(), digit()) {
                (Some(high), Some(low)) => u8::try_from(high * 16 + low)
                    .map_err(|_| "two hexadecimal digits fit into a byte".to_owned()),
                _ => Err("\\x needs two hexadecimal digits".to_owned()),
            }
        }
        Some(other) => Err(format!("unknown escape '\\{other}' (\\n \\t \\r \\0 \\\\ \\xNN)")),
        None => Err("a format ends in a backslash; write \\\\ for one".to_owned()),
    }
}

/// Parses an optional `{...}` modifier, which may contain nested braces, and returns its contents.
fn parse_braces(characters: &mut Characters<'_>) -> Result<Option<String>, String> {
    if characters.peek() != Some(&'{') {
        return Ok(None);
    }
    characters.next();
    let mut depth = 1;
    let mut inner = String::new();
    for character in characters.by_ref() {
        match character {
            '{' => depth += 1,
            '}' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return Ok(Some(inner));
        }
        inner.push(character);
    }
    Err("a brace is not closed".to_owned())
}

fn parse_piece(specifier: char, braces: Option<&str>) -> Result<Piece, String> {
    let field = match specifier {
        't' => Field::Topic,
        'k' => Field::Key,
        'v' => Field::Value,
        'p' => Field::Partition,
        'o' => Field::Offset,
        'd' => Field::Timestamp,
        'T' => Field::TopicLength,
        'K' => Field::KeyLength,
        'V' => Field::ValueLength,
        'H' => Field::HeaderCount,
        'h' => {
            let pieces = match braces {
                None => None,
                Some(inner) => Some(RecordFormat::parse(inner)?.pieces),
            };
            return Ok(Piece::Headers(pieces));
        }
        other => return Err(format!("unknown field '%{other}' (%t %k %v %h %p %o %d %T %K %V %H)")),
    };
    let Some(style) = braces else { return Ok(Piece::Field(field, Style::Plain)) };
    let text = matches!(field, Field::Topic | Field::Key | Field::Value);
    let width = |prefix: &str| match style.strip_prefix(prefix) {
        Some("8") => Some(1),
        Some("16") => Some(2),
        Some("32") => Some(4),
        Some("64") => Some(8),
        _ => None,
    };
    let parsed = match style {
        "hex" if text => Some(Style::Hex),
        "base64" if text => Some(Style::Base64),
        "ascii" if !text => Some(Style::Plain),
        "ms" if field == Field::Timestamp => Some(Style::Milliseconds),
        "s" if field == Field::Timestamp => Some(Style::Seconds),
        "rfc3339" if field == Field::Timestamp => Some(Style::Rfc3339),
        _ if text => None,
        _ => width("big")
            .map(Style::Big)
            .or_else(|| width("little").map(Style::Little))
            .or_else(|| width("hex").map(Style::HexDigits)),
    };
    parsed.map(|style| Piece::Field(field, style)).ok_or_else(|| {
        let choices = match (text, field) {
            (true, _) => "hex, base64",
            (false, Field::Timestamp) => "ms, s, rfc3339, big64, little64, hex64",
            (false, _) => "ascii, big8 to big64, little8 to little64, hex8 to hex64",
        };
        format!("%{specifier} cannot be written as '{style}' ({choices})")
    })
}

fn write_field(record: &ConsumedRecord, field: Field, style: Style, null: &[u8], out: &mut Vec<u8>) {
    let text = |bytes: Option<&Bytes>, out: &mut Vec<u8>| match bytes {
        Some(bytes) => write_text(bytes, style, out),
        None => out.extend_from_slice(null),
    };
    let length =
        |bytes: Option<&Bytes>| bytes.map_or(-1, |bytes| i64::try_from(bytes.len()).unwrap_or(i64::MAX));
    let number = match field {
        Field::Topic => return write_text(record.topic.as_bytes(), style, out),
        Field::Key => return text(record.key.as_ref(), out),
        Field::Value => return text(record.value.as_ref(), out),
        Field::Partition => i64::from(record.partition),
        Field::Offset => record.offset,
        Field::Timestamp => record.timestamp,
        Field::TopicLength => i64::try_from(record.topic.len()).unwrap_or(i64::MAX),
        Field::KeyLength => length(record.key.as_ref()),
        Field::ValueLength => length(record.value.as_ref()),
        Field::HeaderCount => i64::try_from(record.headers.len()).unwrap_or(i64::MAX),
    };
    let big_endian = number.to_be_bytes();
    match style {
        Style::Big(width) => out.extend_from_slice(&big_endian[8 - width..]),
        Style::Little(width) => out.extend(big_endian[8 - width..].iter().rev()),
        Style::HexDigits(width) => write_text(&big_endian[8 - width..], Style::Hex, out),
        Style::Seconds => out.extend_from_slice(number.div_euclid(1_000).to_string().as_bytes()),
        Style::Rfc3339 => out.extend_from_slice(Rfc3339(number).to_string().as_bytes()),
        Style::Plain | Style::Milliseconds | Style::Hex | Style::Base64 => {
            out.extend_from_slice(number.to_string().as_bytes())
        }
    }
}

fn write_text(bytes: &[u8], style: Style, out: &mut Vec<u8>) {
    match style {
        Style::Hex => out.extend(bytes.iter().flat_map(|byte| format!("{byte:02x}").into_bytes())),
        Style::Base64 => out.extend_from_slice(encode_base64(bytes).as_bytes()),
        _ => out.extend_from_slice(bytes),
    }
}

/// Maximum value of a length field in the input.
const MAX_FIELD_BYTES: u64 = 100 << 20;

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

pub(crate) const UNSPLIT_LINES: &str =
    "all remaining lines become one record; to make a record of each line, end the format with \\n";

/// Parses input into records according to a `RecordFormat`.
#[derive(Debug)]
pub(crate) struct RecordReader {
    pieces: Vec<Piece>,
    null: Option<Vec<u8>>,
    framing: Framing,
    line: Vec<u8>,
    /// Number of records started; used instead of line numbers with `Framing::Bytes`.
    records: u64,
}

impl RecordReader {
    pub(crate) fn is_binary(&self) -> bool {
        self.pieces.iter().any(Piece::is_binary)
    }

    /// The unit of the positions that `next` returns, for error messages.
    pub(crate) fn unit(&self) -> &'static str {
        if self.framing == Framing::Bytes { "record" } else { "line" }
    }

    /// The next record and its number, or `None` at the end of the input. The last record may lack its closing delimiter.
    ///
    /// Fails on a read error, or if a record is truncated or does not match the format. Line-based input can continue
    /// after a bad line.
    pub(crate) fn next(&mut self, text: &mut TextInput) -> Result<Option<(u64, ProducedRecord)>, InputError> {
        if self.framing == Framing::Lines {
            return self.next_line(text);
        }
        self.records += 1;
        let (number, read) = match self.framing {
            Framing::Bytes => (self.records, self.next_piecewise(text.bytes())),
            _ => {
                let number = text.number() + 1;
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
            let read = match self.parse_line(&line, || text.piece().is_ok_and(<[u8]>::is_empty)) {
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
    fn parse_line(&self, line: &[u8], is_last: impl FnOnce() -> bool) -> Result<ProducedRecord, String> {
        let Some((Piece::Literal(end), pieces)) = self.pieces.split_last() else {
            return Err("the format has no end of line".to_owned());
        };
        let end = end.strip_suffix(b"\n").unwrap_or(end);
        let end = end.strip_suffix(b"\r").unwrap_or(end);
        let mut rest = match line.strip_suffix(end) {
            Some(rest) => rest,
            None if is_last() => line,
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
                    self.set(&mut record, *field, *style, text)?;
                }
            }
        }
        Ok(record)
    }

    /// Stores a field that was read as text.
    fn set(
        &self,
        record: &mut ProducedRecord,
        field: Field,
        style: Style,
        text: &[u8],
    ) -> Result<(), String> {
        let bytes = |empty_is_null: bool| {
            let null = match &self.null {
                Some(null) => text == null,
                None => empty_is_null && text.is_empty(),
            };
            (!null).then(|| Bytes::copy_from_slice(text))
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
        let read_error = |error: io::Error| format!("cannot be read: {error}");
        if input.fill_buf().map_err(read_error)?.is_empty() {
            return Ok(None);
        }
        let mut record = ProducedRecord::default();
        let mut lengths: [Option<i64>; 3] = [None; 3];
        let mut index = 0;
        while index < self.pieces.len() {
            let delimiter = match self.pieces.get(index + 1) {
                Some(Piece::Literal(literal)) => Some(literal.as_slice()),
                _ => None,
            };
            match &self.pieces[index] {
                Piece::Literal(literal) => {
                    let mut found = vec![0; literal.len()];
                    input.read_exact(&mut found).map_err(|_| "ends inside a record".to_owned())?;
                    if &found != literal {
                        return Err(format!(
                            "found '{}' where the format expects '{}'",
                            found.escape_ascii(),
                            literal.escape_ascii()
                        ));
                    }
                }
                Piece::Headers(_) => return Err("headers cannot be read by a format".to_owned()),
                Piece::Field(field, Style::Big(width) | Style::Little(width)) => {
                    let little = matches!(self.pieces[index], Piece::Field(_, Style::Little(_)));
                    let number = read_binary(input, *width, little)?;
                    match field {
                        Field::TopicLength => lengths[0] = Some(binary_length(number, *width)),
                        Field::KeyLength => lengths[1] = Some(binary_length(number, *width)),
                        Field::ValueLength => lengths[2] = Some(binary_length(number, *width)),
                        Field::Timestamp => record.timestamp = Some(number),
                        _ => {
                            record.partition = Some(
                                i32::try_from(number)
                                    .map_err(|_| format!("{number} is not a valid partition"))?,
                            );
                        }
                    }
                }
                Piece::Field(field, style) => {
                    let length = match field {
                        Field::Topic => lengths[0],
                        Field::Key => lengths[1],
                        Field::Value => lengths[2],
                        _ => None,
                    };
                    if let Some(length) = length {
                        let bytes = read_sized(input, length)?.map(Bytes::from);
                        match field {
                            Field::Key => record.key = bytes,
                            Field::Value => record.value = bytes,
                            _ => {}
                        }
                        index += 1;
                        continue;
                    }
                    let last = index + 2 >= self.pieces.len();
                    let Delimited { mut text, is_rest_of_input } =
                        read_delimited(input, delimiter).map_err(read_error)?;
                    if is_rest_of_input && !last {
                        return Err("ends inside a record".to_owned());
                    }
                    if is_rest_of_input && self.framing == Framing::Bytes && has_several_lines(&text) {
                        record.remark = Some(UNSPLIT_LINES);
                    }
                    if self.framing == Framing::Text
                        && delimiter.is_some_and(|literal| literal.starts_with(b"\n"))
                    {
                        text.truncate(text.strip_suffix(b"\r").unwrap_or(&text).len());
                    }
                    index += usize::from(delimiter.is_some());
                    let slot = match field {
                        Field::TopicLength => 0,
                        Field::KeyLength => 1,
                        Field::ValueLength => 2,
                        _ => 3,
                    };
                    match lengths.get_mut(slot) {
                        None => self.set(&mut record, *field, *style, &text)?,
                        Some(length) => {
                            let number = parse_number(&text);
                            *length =
                                Some(number.ok_or_else(|| {
                                    format!("'{}' is not a valid length", text.escape_ascii())
                                })?);
                        }
                    }
                }
            }
            index += 1;
        }
        Ok(Some(record))
    }
}

impl Field {
    /// The field's format specifier, for parse error messages.
    fn name(self) -> &'static str {
        match self {
            Self::Topic => "%t",
            Self::Key => "%k",
            Self::Value => "%v",
            Self::Partition => "%p",
            Self::Timestamp => "%d",
            _ => "a number",
        }
    }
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
    let Some((&end, delimiter)) = delimiter.and_then(|delimiter| Some((delimiter.last()?, delimiter))) else {
        input.read_to_end(&mut text)?;
        return Ok(Delimited { text, is_rest_of_input: true });
    };
    loop {
        if input.read_until(end, &mut text)? == 0 {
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
    input.take(length).read_to_end(&mut text).map_err(|error| format!("cannot be read: {error}"))?;
    if u64::try_from(text.len()) != Ok(length) {
        return Err("ends inside a record".to_owned());
    }
    Ok(Some(text))
}

/// Reinterprets a signed integer of `width` bytes as a length. 8-bit and 16-bit lengths are unsigned, except that all
/// ones (-1) means null. Wider lengths stay signed, because no valid length is large enough to set their top bit.
fn binary_length(number: i64, width: usize) -> i64 {
    if number < -1 && width <= 2 { number + (1 << (8 * width)) } else { number }
}

fn read_binary(input: &mut dyn BufRead, width: usize, little: bool) -> Result<i64, String> {
    let mut bytes = vec![0; width];
    input.read_exact(&mut bytes).map_err(|_| "ends inside a record".to_owned())?;
    if little {
        bytes.reverse();
    }
    // Sign-extend from the most significant byte.
    let negative = bytes[0] >= 0x80;
    Ok(bytes.iter().fold(if negative { -1 } else { 0 }, |number, byte| number << 8 | i64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    fn record() -> ConsumedRecord {
        ConsumedRecord {
            topic: "orders".into(),
            partition: 3,
            offset: 258,
            timestamp: 1_700_000_000_123,
            key: Some(Bytes::from_static(b"k1")),
            value: Some(Bytes::from_static(b"hi\xff")),
            headers: vec![
                (Bytes::from_static(b"a"), Some(Bytes::from_static(b"1"))),
                (Bytes::from_static(b"b"), None),
            ],
        }
    }

    fn written(format: &str) -> Vec<u8> {
        let mut out = Vec::new();
        RecordFormat::parse(format)
            .unwrap_or_else(|error| panic!("{format}: {error}"))
            .write(&record(), &mut out);
        out
    }

    #[test]
    fn writes_each_field() {
        assert_eq!(written(r"%t[%p]@%o %k\n"), b"orders[3]@258 k1\n");
        assert_eq!(written("%v"), b"hi\xff");
        assert_eq!(written("%v{hex} %v{base64}"), b"6869ff aGn/");
        assert_eq!(written("%T %K %V %H"), b"6 2 3 2");
        assert_eq!(written("%T{big8}%o{big16}%o{little16}%o{hex16}"), b"\x06\x01\x02\x02\x010102");
        assert_eq!(written("%d %d{s} %d{rfc3339}"), b"1700000000123 1700000000 2023-11-14T22:13:20.123Z");
        assert_eq!(written("%h|%h{<%k:%v>}"), b"a=1,b=|<a:1><b:>");
        assert_eq!(written(r"100%%\t\x41\\"), b"100%\tA\\");
    }

    #[test]
    fn rejects() {
        for invalid in
            ["%", "%z", "%v{big8}", "%o{base64}", "%v{hex", "\\", "\\q", "\\x4", "%p{big7}", "%o{rfc3339}"]
        {
            assert!(RecordFormat::parse(invalid).is_err(), "{invalid}");
        }
        for unreadable in ["%k%v", "%o %v", "%h %v", "%v{hex}", "%p", "hello", "%V%v"] {
            assert!(RecordFormat::parse(unreadable).unwrap().reader().is_err(), "{unreadable}");
        }
    }

    /// Parses `input` into numbered records, stopping at the first error.
    fn read(
        format: &str,
        null: Option<&str>,
        input: &[u8],
    ) -> Result<Vec<(u64, ProducedRecord)>, InputError> {
        let mut reader = RecordFormat::parse(format).unwrap().with_null(null).reader().unwrap();
        let mut text = TextInput::new("input".to_owned(), Box::new(Cursor::new(input.to_vec())));
        std::iter::from_fn(|| reader.next(&mut text).transpose()).collect()
    }

    /// Keys and values as text, `None` for null.
    fn pairs(records: &[(u64, ProducedRecord)]) -> Vec<(Option<&str>, Option<&str>)> {
        fn text(bytes: &Option<Bytes>) -> Option<&str> {
            bytes.as_deref().map(|bytes| std::str::from_utf8(bytes).unwrap())
        }
        records.iter().map(|(_, record)| (text(&record.key), text(&record.value))).collect()
    }

    #[test]
    fn reads_lines() {
        let records = read(r"%k\t%v\n", None, b"a\tb\r\n\tx\ty\n  \r\nlast\t").unwrap();
        assert_eq!(pairs(&records), [(Some("a"), Some("b")), (None, Some("x\ty")), (Some("last"), Some(""))]);
        assert_eq!(records.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [1, 2, 4]);
        let records = read(r"%k\t%v\n", Some("NULL"), b"\tNULL\nNULL\t\n").unwrap();
        assert_eq!(pairs(&records), [(Some(""), None), (None, Some(""))]);
        // a blank line is an empty value
        assert_eq!(pairs(&read(r"%v\n", None, b"a\n\nb").unwrap()).len(), 3);
        let records = read(r"%p %d %v;\n", None, b"7 1358244000 v;;\n8 2013-01-15T10:00Z w").unwrap();
        assert_eq!(pairs(&records), [(None, Some("v;")), (None, Some("w"))]);
        assert!(records.iter().all(|(_, record)| record.timestamp == Some(1_358_244_000_000)));
        for (time, ms) in [("%d{ms}", 1_358_244_000), ("%d{s}", 1_358_244_000_000), ("%d", 1_358_244_000_000)]
        {
            let records = read(&format!(r"{time}\t%v\n"), None, b"1358244000\tv").unwrap();
            assert_eq!(records[0].1.timestamp, Some(ms), "{time}");
        }
        // Key and value on alternating lines.
        let records = read(r"%k\n%v\n", None, b"a\r\n1\r\nb\r\n2\r\n").unwrap();
        assert_eq!(pairs(&records), [(Some("a"), Some("1")), (Some("b"), Some("2"))]);
        assert_eq!(records[1].0, 3);
    }

    #[test]
    fn mismatched_line_is_reported_and_can_be_skipped() {
        for (format, input, line, reason) in [
            (r"%k\t%v\n", "k1\tv1\nno separator here\nk3\tv3\n", 2, "'\\t'"),
            (r"%p %v\n", "0 a\n\n\nx b\n", 4, "partition"),
            (r"%d %v\n", "noon b\n", 1, "2013-01-15T10:00:00Z"),
            (r"<%k=%v>\n", "<a=b>\na=b>\n", 2, "begin with '<'"),
            (r"<%k=%v>\n", "<a=b>\n<a=b\n<c=d>\n", 2, "end in '>'"),
        ] {
            let invalid = read(format, None, input.as_bytes()).expect_err(input);
            assert_eq!((invalid.number, invalid.last), (line, false), "{input}: {invalid:?}");
            assert!(invalid.reason.contains(reason), "{invalid:?}");
        }
    }

    #[test]
    fn reads_lengths() {
        let records = read("%p %V{big16}%v", None, b"7 \x00\x02\nz8 \xff\xff").unwrap();
        assert_eq!(records[0].1.partition, Some(7));
        assert_eq!(pairs(&records), [(None, Some("\nz")), (None, None)]);
        assert_eq!(records[1].0, 2);
        // Binary input is unchanged: no byte order mark is stripped and no encoding is converted.
        let records = read("%V{big8}%v", None, b"\x04\xff\xfe\r\n").unwrap();
        assert_eq!(records[0].1.value.as_deref(), Some(&b"\xff\xfe\r\n"[..]));
        let records = read("%v", None, b"\xef\xbb\xbfa\r\n").unwrap();
        assert_eq!(records[0].1.value.as_deref(), Some(&b"\xef\xbb\xbfa\r\n"[..]));
        assert!(read("%V{big32}%v", None, b"\x7f\xff\xff\xff").is_err());
        assert!(read("%V{big8}%v", None, b"\x05abc").is_err());
    }

    #[test]
    fn lengths_with_the_top_bit_set_round_trip() {
        for (style, max) in [("big8", 254), ("little8", 254), ("big16", 65_534), ("little16", 65_534)] {
            let format = format!("%K{{{style}}}%k%V{{{style}}}%v");
            for length in [None, Some(0), Some(max / 2), Some(max / 2 + 1), Some(max)] {
                let text = length.map(|length| "x".repeat(length));
                let bytes = text.clone().map(Bytes::from);
                let record = ConsumedRecord { key: bytes.clone(), value: bytes, ..record() };
                let mut out = Vec::new();
                RecordFormat::parse(&format).unwrap().write(&record, &mut out);
                let records = read(&format, None, &out).unwrap();
                assert!(pairs(&records) == [(text.as_deref(), text.as_deref())], "{style}, {length:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn binary_formats_round_trip(
            key in option::of(vec(any::<u8>(), 0..30)),
            value in option::of(vec(any::<u8>(), 0..30)),
            partition in 0..i32::MAX,
            timestamp in any::<i64>(),
        ) {
            let format = RecordFormat::parse("%p{little32}%d{big64}%K{big16}%k%V{little32}%v").unwrap();
            let record = ConsumedRecord {
                partition, timestamp, key: key.map(Bytes::from), value: value.map(Bytes::from), ..record()
            };
            let mut out = Vec::new();
            format.write(&record, &mut out);
            let mut input = TextInput::new("input".to_owned(), Box::new(Cursor::new(out)));
            let (_, parsed) = format.reader().unwrap().next(&mut input).unwrap().unwrap();
            prop_assert_eq!(parsed.partition, Some(partition));
            prop_assert_eq!(parsed.timestamp, Some(timestamp));
            prop_assert_eq!(parsed.key, record.key);
            prop_assert_eq!(parsed.value, record.value);
        }

        /// Keys and values without newlines or tabs round-trip, including null and empty ones.
        #[test]
        fn lines_round_trip(
            records in vec((option::of("[a-zé ]{0,5}"), option::of("[a-zé ]{0,5}")), 1..5),
        ) {
            let format = RecordFormat::parse(r"%k\t%v\n").unwrap().with_null(Some("NULL"));
            let mut out = Vec::new();
            for (key, value) in records.iter().cloned() {
                let (key, value) = (key.map(Bytes::from), value.map(Bytes::from));
                format.write(&ConsumedRecord { key, value, ..record() }, &mut out);
            }
            let read = read(r"%k\t%v\n", Some("NULL"), &out).unwrap();
            let expected: Vec<_> =
                records.iter().map(|(key, value)| (key.as_deref(), value.as_deref())).collect();
            prop_assert_eq!(pairs(&read), expected);
        }

        #[test]
        fn never_panics(text in "[%tkvhpod{}big8hex\\\\n]{0,16}|\\PC{0,8}", input in vec(any::<u8>(), 0..32)) {
            if let Ok(mut reader) = RecordFormat::parse(&text).and_then(|format| format.reader()) {
                let mut input = TextInput::new("input".to_owned(), Box::new(Cursor::new(input)));
                while reader.next(&mut input).is_ok_and(|record| record.is_some()) {}
            }
        }
    }
}
