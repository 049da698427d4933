//! `produce --csv`: converts each row to a JSON object keyed by the header's column names. Values stay strings, so
//! `007` keeps its zeros.

use std::{
    collections::HashSet,
    io::{self, Cursor, Read},
};

use alluvium_formats::{
    records::json::ProducedRecord,
    text_input::{InputError, TextInput},
    time::{Instant, TIME_FORMS},
};
use bytes::Bytes;
use clap::Args;
use log_store::config::closest;
use serde_json::Value;

use super::notice::warn;

/// Candidate separators in tie-break order. Tab is first because column names are more likely to contain commas than
/// tabs.
const SEPARATORS: [u8; 4] = *b"\t;,|";
const MAX_ROW_BYTES: u64 = 100 << 20;
const MAX_HEADER_BYTES: usize = 1 << 20;
const NOT_UTF8: &str = "text that is not UTF-8 is read as Windows-1252";
const ONE_COLUMN: &str = "the header has one column, but this row has a separator: is the first line a title, or --separator wrong?";

#[derive(Args, Clone, Default)]
pub(super) struct CsvArgs {
    /// The input is CSV or TSV with a header; each row becomes a JSON object
    #[arg(long, conflicts_with_all = ["format", "jsonl", "values", "tombstone"])]
    pub(super) csv: bool,
    /// With --csv: the column to use as the record key
    #[arg(long, value_name = "NAME", requires = "csv")]
    key_column: Option<String>,
    /// With --csv: the column to use as the record timestamp
    #[arg(long, value_name = "NAME", requires = "csv")]
    timestamp_column: Option<String>,
    /// With --csv: the field separator [default: detected from the header, one of , ; tab |]
    #[arg(long, value_name = "CHARACTER", requires = "csv", value_parser = parse_separator)]
    separator: Option<u8>,
}

fn parse_separator(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"\\t" | b"tab" => Ok(b'\t'),
        [one] if !b"\"\r\n".contains(one) => Ok(*one),
        _ => Err("expected one ASCII character, or tab"),
    }
}

/// A reader that normalizes row endings to `\n`, for consistent line numbers, and detects unclosed or stray quotes.
struct Lines<R> {
    text: R,
    separator: u8,
    last: u8,
    /// `is_quoted` is set while the reader is inside a quoted cell. `ends_quotes` is set if the last byte was a closing
    /// quote.
    is_quoted: bool,
    ends_quotes: bool,
    row_bytes: u64,
    /// Set when text follows a closing quote, which is invalid CSV. The current read returns the bytes before that
    /// text, and the next read fails.
    has_stray_quote: bool,
}

impl<R: Read> Read for Lines<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        loop {
            if self.has_stray_quote {
                return Err(io::Error::other(
                    "text follows the quote that closes a cell of this row: a quote is missing, or one inside a cell is not doubled",
                ));
            }
            let (read, mut kept) = (self.text.read(into)?, 0);
            if read == 0 && self.is_quoted || self.row_bytes > MAX_ROW_BYTES {
                return Err(io::Error::other("a quote that opens a cell of this row is never closed"));
            }
            if read == 0 && self.row_bytes > 0 && !into.is_empty() {
                (into[0], self.last, self.row_bytes) = (b'\n', b'\n', 0);
                return Ok(1);
            }
            for at in 0..read {
                let byte = into[at];
                if self.ends_quotes && ![b'"', self.separator, b'\r', b'\n'].contains(&byte) {
                    self.has_stray_quote = true;
                    break;
                }
                let last = std::mem::replace(&mut self.last, byte);
                let opens =
                    !self.is_quoted && (self.ends_quotes || [self.separator, b'\n', b'\r'].contains(&last));
                self.ends_quotes = byte == b'"' && self.is_quoted;
                self.is_quoted = if byte == b'"' { opens } else { self.is_quoted };
                let ends_row = !self.is_quoted && b"\r\n".contains(&byte);
                self.row_bytes = if ends_row { 0 } else { self.row_bytes + 1 };
                if !(ends_row && [last, byte] == *b"\r\n") {
                    into[kept] = if ends_row { b'\n' } else { byte };
                    kept += 1;
                }
            }
            if kept > 0 || read == 0 {
                return Ok(kept);
            }
        }
    }
}

pub(super) struct CsvReader {
    rows: csv::Reader<Lines<Box<dyn Read + Send>>>,
    row: csv::ByteRecord,
    /// Column names, already encoded as JSON strings.
    names: Vec<String>,
    key: Option<usize>,
    timestamp: Option<usize>,
    /// The cell text that represents null (`--null`).
    null: Option<String>,
    /// Lines before the header.
    skipped: u64,
}

/// Decodes a cell as UTF-8, falling back to Windows-1252. The flag is true if it was valid UTF-8.
fn decode(cell: &[u8]) -> (String, bool) {
    match str::from_utf8(cell) {
        Ok(text) => (text.to_owned(), true),
        Err(_) => (encoding_rs::WINDOWS_1252.decode_without_bom_handling(cell).0.into_owned(), false),
    }
}

/// Reads through the first non-empty row, including its line terminator.
fn first_row(text: &mut TextInput) -> io::Result<Vec<u8>> {
    let (mut row, mut is_quoted, mut has_text) = (Vec::new(), false, false);
    for byte in text.bytes_of_text().take(MAX_HEADER_BYTES) {
        let byte = byte?;
        row.push(byte);
        is_quoted ^= byte == b'"';
        match b"\r\n".contains(&byte) {
            true if has_text && !is_quoted => break,
            is_end => has_text |= !is_end,
        }
    }
    Ok(row)
}

/// Picks the separator that occurs most often in the header, outside quotes.
fn separator_of(header: &[u8]) -> u8 {
    let bare = || header.split(|byte| *byte == b'"').step_by(2).flatten();
    SEPARATORS
        .into_iter()
        .rev()
        .max_by_key(|separator| bare().filter(|byte| *byte == separator).count())
        .unwrap_or(b',')
}

impl CsvReader {
    /// Reads the header.
    pub(super) fn start(
        mut text: TextInput,
        arguments: &CsvArgs,
        null: Option<String>,
    ) -> Result<Self, InputError> {
        let invalid = |reason: String| InputError { number: 1, reason, hint: None, last: true };
        let mut header = first_row(&mut text).map_err(|error| invalid(error.to_string()))?;
        if [&b"{\""[..], b"[{", b"[\n", b"{\n"]
            .iter()
            .any(|start| header.trim_ascii_start().starts_with(start))
        {
            return Err(invalid("the input looks like JSON; use --jsonl".to_owned()));
        }
        // Excel declares the separator in a leading `sep=;` line.
        let named = header
            .trim_ascii_start()
            .strip_prefix(b"sep=")
            .filter(|rest| rest.len() == 2)
            .map(|rest| rest[0]);
        if named.is_some() {
            let ends_with_return = header.ends_with(b"\r");
            header = first_row(&mut text).map_err(|error| invalid(error.to_string()))?;
            header.drain(..usize::from(ends_with_return && header.starts_with(b"\n")));
        }
        let separator = arguments.separator.or(named).unwrap_or_else(|| separator_of(&header));
        let text: Box<dyn Read + Send> = Box::new(Cursor::new(header).chain(text));
        let lines = Lines {
            text,
            separator,
            last: b'\n',
            is_quoted: false,
            ends_quotes: false,
            row_bytes: 0,
            has_stray_quote: false,
        };
        let mut rows = csv::ReaderBuilder::new().delimiter(separator).flexible(true).from_reader(lines);
        let names: Vec<String> = rows
            .byte_headers()
            .map_err(|error| invalid(error.to_string()))?
            .iter()
            .map(|it| decode(it).0.trim().to_owned())
            .collect();
        if let Some(number) = names.iter().find(|name| name.parse().is_ok_and(f64::is_finite)) {
            warn(format!("the first line is taken as the header, although '{number:.40}' is a number"));
        }
        if let [title, rest @ ..] = &names[..]
            && !rest.is_empty()
            && rest.iter().all(String::is_empty)
        {
            warn(format!(
                "the first line is taken as the header, although it names only '{title:.40}'; tail -n +2 FILE skips a title line"
            ));
        }
        let mut seen = HashSet::new();
        if let Some(twice) = names.iter().find(|name| !name.is_empty() && !seen.insert(*name)) {
            return Err(invalid(format!(
                "two columns are named '{twice:.100}'; the first line must be a header with unique names"
            )));
        }
        let column = |wanted: &Option<String>| {
            let find = |wanted: &String| {
                names.iter().position(|name| name == wanted).ok_or_else(|| {
                    let near = closest(wanted, names.iter().map(String::as_str))
                        .map(|near| format!("; did you mean '{near}'?"));
                    invalid(format!(
                        "no column is named '{wanted}'{}",
                        near.unwrap_or_else(|| format!("; the header has {:.300}", names.join(", ")))
                    ))
                })
            };
            wanted.as_ref().filter(|_| !names.is_empty()).map(find).transpose()
        };
        let (key, timestamp) = (column(&arguments.key_column)?, column(&arguments.timestamp_column)?);
        let name = |(at, name): (usize, String)| {
            Value::from(if name.is_empty() { format!("column {}", at + 1) } else { name }).to_string()
        };
        let names = names.into_iter().enumerate().map(name).collect();
        Ok(Self {
            rows,
            row: csv::ByteRecord::new(),
            names,
            key,
            timestamp,
            null,
            skipped: named.is_some().into(),
        })
    }

    /// The next record and the line on which it begins; `None` at the end.
    pub(super) fn next(&mut self) -> Result<Option<(u64, ProducedRecord)>, InputError> {
        loop {
            let before = self.rows.position().line();
            let has_row = self.rows.read_byte_record(&mut self.row);
            if !has_row.map_err(|error| InputError {
                number: before + self.skipped,
                reason: error.to_string(),
                hint: None,
                last: true,
            })? {
                return Ok(None);
            }
            // Compute the row's first line number from its last, because the CSV reader may have skipped blank lines
            // before it.
            let inner = self.row.as_slice().iter().filter(|byte| **byte == b'\n').count() as u64;
            let number = self.rows.position().line() - inner - 1 + self.skipped;
            // Skip blank rows, which spreadsheets export as a line of separators.
            if self.row.iter().any(|cell| !cell.trim_ascii().is_empty()) {
                return self.record().map(|record| Some((number, record))).map_err(|reason| InputError {
                    number,
                    reason,
                    hint: None,
                    last: false,
                });
            }
        }
    }

    fn record(&self) -> Result<ProducedRecord, String> {
        if self.row.len() < self.names.len()
            || self.row.iter().skip(self.names.len()).any(|cell| !cell.is_empty())
        {
            let is_spaced = self.row.iter().any(|cell| cell.starts_with(b" \""));
            let cause = if is_spaced { "; a quote counts only right after the separator" } else { "" };
            return Err(format!(
                "the row has {} cells, and the header {}{cause}",
                self.row.len(),
                self.names.len()
            ));
        }
        let (mut record, mut fields) = (ProducedRecord::default(), Vec::new());
        for (at, (name, (text, is_utf8))) in self.names.iter().zip(self.row.iter().map(decode)).enumerate() {
            record.remark = record.remark.or((!is_utf8).then_some(NOT_UTF8));
            let is_undivided = self.names.len() == 1 && text.bytes().any(|byte| SEPARATORS.contains(&byte));
            record.remark = record.remark.or(is_undivided.then_some(ONE_COLUMN));
            let cell = Some(text).filter(|text| Some(text) != self.null.as_ref());
            let filled = cell.as_deref().filter(|text| !text.is_empty());
            if Some(at) == self.key {
                record.key = filled.map(|text| Bytes::from(text.to_owned()));
            }
            if Some(at) == self.timestamp
                && let Some(text) = filled
            {
                let time = time_of(text).ok_or_else(|| format!("column {name} has '{text:.100}', which is an invalid or ambiguous time; use {TIME_FORMS}"))?;
                (record.timestamp, record.remark) = (Some(time.ms), record.remark.or(time.remark));
            }
            fields.push(format!("{name}:{}", Value::from(cell)));
        }
        Ok(ProducedRecord { value: Some(format!("{{{}}}", fields.join(",")).into()), ..record })
    }
}

/// Parses a timestamp, including spreadsheet formats such as `15.01.2013 10:00` (day first). A date with slashes is
/// accepted only if its day and month are unambiguous.
fn time_of(text: &str) -> Option<Instant> {
    Instant::parse(text).or_else(|| {
        let (date, clock) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
        let [first, second, year] =
            date.split(['.', '/', '-']).map(str::parse).collect::<Result<Vec<u32>, _>>().ok()?[..]
        else {
            return None;
        };
        let (day, month) = match date.contains('.') || first > 12 || first == second {
            true => (first, second),
            false => (Some(second).filter(|day| *day > 12)?, first),
        };
        Instant::parse(&format!("{year}-{month:02}-{day:02} {}", clock_of(clock)?)).filter(|_| year >= 1000)
    })
}

/// Normalizes a time of day such as `9:30` or `9:30 PM` to a two-digit, 24-hour form.
fn clock_of(text: &str) -> Option<String> {
    let Some((hour, rest)) = text.split_once(':') else { return Some(text.to_owned()) };
    let hour: u32 = hour.parse().ok()?;
    let (hour, rest) = match (rest.strip_suffix("AM"), rest.strip_suffix("PM")) {
        (None, None) => (hour, rest),
        _ if hour > 12 => return None,
        (Some(rest), _) => (hour % 12, rest),
        (_, Some(rest)) => (hour % 12 + 12, rest),
    };
    Some(format!("{hour:02}:{}", rest.trim_end()))
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use serde_json::json;

    use super::*;

    fn read(bytes: &[u8], arguments: &CsvArgs) -> Result<Vec<(u64, ProducedRecord)>, InputError> {
        let text = TextInput::new("table".to_owned(), Box::new(Cursor::new(bytes.to_vec())));
        let mut reader = CsvReader::start(text, arguments, Some("NA".to_owned()))?;
        std::iter::from_fn(|| reader.next().transpose()).collect()
    }

    fn value(record: &ProducedRecord) -> Value {
        serde_json::from_slice(record.value.as_deref().unwrap()).unwrap()
    }

    #[test]
    fn keys_and_times_come_from_columns() {
        let arguments = CsvArgs {
            key_column: Some("id".into()),
            timestamp_column: Some("at".into()),
            ..CsvArgs::default()
        };
        let rows = read(
            b"sep=;\r\nid;at;city\r\n007;15.01.2013 10:00;Z\xfcrich\r\n;;\r\n\r\nNA;1/15/2013 10:00 AM;5\" disk",
            &arguments,
        )
        .unwrap();
        let seen =
            rows.iter().map(|(line, it)| (*line, it.key.clone(), it.timestamp, value(it)["city"].clone()));
        let time = Some(1_358_244_000_000);
        assert_eq!(
            Vec::from_iter(seen),
            [(3, Some("007".into()), time, json!("Zürich")), (6, None, time, json!("5\" disk"))]
        );
        for (table, line, words) in [
            ("id,ts\n", 1, "no column is named 'at'"),
            ("id,at,id\n", 1, "two columns"),
            ("id,at\n1,\n2\n", 3, "1 cells, and the header 2"),
            ("id,at\n1,01/02/2013\n", 2, "ambiguous"),
            ("id,at\n1,\n\"2,\n3,\n", 3, "never closed"),
            ("id,at\n1,\n\"open,\n2,\n\"y\",\n", 3, "a quote is missing"),
        ] {
            let invalid = read(table.as_bytes(), &arguments).unwrap_err();
            assert!(invalid.number == line && invalid.reason.contains(words), "{table}: {invalid:?}");
        }
    }

    proptest! {
        #[test]
        fn separators_line_endings_and_encodings_give_the_same_rows(
            rows in vec(("[a-zä,;\t|\"\n ]{0,6}", "[0-9]{1,3}"), 0..6),
            separator in proptest::sample::select(&[",", ";", "\t", "|"][..]),
            end in proptest::sample::select(&["\n", "\r\n", "\r"][..]),
            (has_last_end, is_utf16) in any::<(bool, bool)>(),
            noise in vec(any::<u8>(), 0..20),
        ) {
            drop(read(&noise, &CsvArgs::default()));
            let lines = rows.iter().map(|(text, number)| format!("\"{}\"{separator}{number}", text.replace('"', "\"\"")));
            let mut table = Vec::from_iter([format!("\u{feff}text{separator}number")].into_iter().chain(lines)).join(end);
            table += if has_last_end { end } else { "" };
            let bytes: Vec<u8> = if is_utf16 { table.encode_utf16().flat_map(u16::to_le_bytes).collect() } else { table.into() };
            let (read, mut line) = (read(&bytes, &CsvArgs::default()).unwrap(), 2);
            prop_assert_eq!(read.len(), rows.len());
            for ((number, record), (text, cell)) in read.iter().zip(&rows) {
                prop_assert_eq!((*number, value(record)), (line, json!({"text": text, "number": cell})));
                line += 1 + text.matches('\n').count() as u64;
            }
        }
    }
}
