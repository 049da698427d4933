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

mod reader;
mod writer;

pub use self::reader::{RecordReader, UNSPLIT_LINES};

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
    /// Whether the piece is a length or a binary integer. Input with either must not be converted as text.
    fn is_binary(&self) -> bool {
        matches!(self, Self::Field(Field::TopicLength | Field::KeyLength | Field::ValueLength, _))
            || matches!(self, Self::Field(_, Style::Big(_) | Style::Little(_)))
    }
}

/// A parsed format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordFormat {
    pieces: Vec<Piece>,
    /// The text that represents null (`--null`).
    null: Option<Vec<u8>>,
}

impl RecordFormat {
    pub fn parse(text: &str) -> Result<Self, String> {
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

    /// Whether the format has more than literal text.
    pub(crate) fn has_field(&self) -> bool {
        self.pieces.iter().any(|piece| !matches!(piece, Piece::Literal(_)))
    }

    /// Sets the text that represents a null key or value.
    pub fn with_null(self, null: Option<&str>) -> Self {
        Self { null: null.map(|text| text.as_bytes().to_vec()), ..self }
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

    let style = match braces {
        Some(modifier) => parse_style(specifier, field, modifier)?,
        None => Style::Plain,
    };
    Ok(Piece::Field(field, style))
}

/// Parses the modifier in the braces after a field.
fn parse_style(specifier: char, field: Field, modifier: &str) -> Result<Style, String> {
    let is_text = matches!(field, Field::Topic | Field::Key | Field::Value);
    let width = |prefix: &str| match modifier.strip_prefix(prefix) {
        Some("8") => Some(1),
        Some("16") => Some(2),
        Some("32") => Some(4),
        Some("64") => Some(8),
        _ => None,
    };

    let parsed = match modifier {
        "hex" if is_text => Some(Style::Hex),
        "base64" if is_text => Some(Style::Base64),
        "ascii" if !is_text => Some(Style::Plain),
        "ms" if field == Field::Timestamp => Some(Style::Milliseconds),
        "s" if field == Field::Timestamp => Some(Style::Seconds),
        "rfc3339" if field == Field::Timestamp => Some(Style::Rfc3339),
        _ if is_text => None,
        _ => width("big")
            .map(Style::Big)
            .or_else(|| width("little").map(Style::Little))
            .or_else(|| width("hex").map(Style::HexDigits)),
    };

    parsed.ok_or_else(|| {
        let choices = match field {
            _ if is_text => "hex, base64",
            Field::Timestamp => "ms, s, rfc3339, big64, little64, hex64",
            _ => "ascii, big8 to big64, little8 to little64, hex8 to hex64",
        };
        format!("%{specifier} cannot be written as '{modifier}' ({choices})")
    })
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::{collection::vec, option, prelude::*};

    use alluvium_formats::{
        records::json::{ConsumedRecord, ProducedRecord},
        text_input::{InputError, TextInput},
    };
    use bytes::Bytes;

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
                let key = key.map(Bytes::from); let value = value.map(Bytes::from);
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
