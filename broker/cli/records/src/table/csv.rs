//! Reads a CSV file's separator, header and text.
//!
//! The separator is that of `--separator`, or else that of a first line such as `sep=;`. Without either, it is detected:
//!
//! 1. `sample_rows` picks the first row, or two rows if title lines may come first, and drops their quoted text.
//! 2. `separator_of` picks the most frequent of `SEPARATORS` in each. Except in a header, commas between digits count only
//!    if there is no other separator: the data row `1,5;2,5` has `;`, and `1,5,2,5` has `,`.
//! 3. If the samples disagree, the file is rejected.

use std::{
    collections::{HashMap, HashSet},
    io::{Chain, Cursor, Read},
};

use alluvium_formats::text_input::{InputError, TextInput};

use super::{Notes, Options, Row, fatal_error, numbers, row_error, rows::Rows, widths::Widths};

/// Candidate separators in tie-break order. Tab is first because column names are more likely to contain commas than
/// tabs.
const SEPARATORS: [u8; 4] = *b"\t;,|";
const JSON_STARTS: [&[u8]; 6] = [b"{\"", b"[{", b"[\n", b"{\n", b"[\r", b"{\r"];
const MAX_HEADER_BYTES: usize = 1 << 20;
const MAX_TITLE_ROWS: u64 = 20;
const ONE_COLUMN: &str = "the header has one column, but this row has a separator: is the first line a title, or --separator wrong?";

pub(super) fn parse_separator(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"\\t" | b"tab" => Ok(b'\t'),
        [one] if !b"\"\r\n".contains(one) => Ok(*one),
        _ => Err("expected one ASCII character, or tab"),
    }
}

#[derive(Default)]
pub(super) struct Header {
    /// Unique, and not empty.
    pub(super) names: Vec<String>,
    /// The number of columns, without those at the end that the file does not name.
    pub(super) named: usize,
}

/// A row as the file has it.
struct Cells {
    line: u64,
    cells: Vec<String>,
}

pub(super) struct Csv {
    text: Chain<Cursor<Vec<u8>>, TextInput>,
    rows: Rows,
    /// Judges rows that have more or fewer cells than the header.
    widths: Widths,
    pub(super) header: Header,
    null: Option<String>,
    /// `--from-line`: earlier rows are read, but not sent.
    from_line: u64,
    /// The first row of a file without a header, or one that was read ahead.
    unread: Option<Result<Cells, InputError>>,
    /// Whether the last row was the header.
    follows_header: bool,
    /// The row after the header, if it has no number and so may be a second header. The next row decides.
    possible_header: Option<Cells>,
}

impl Csv {
    /// Finds the separator and reads the header. Returns `None` if the input has no row.
    pub(super) fn start(
        mut text: TextInput,
        options: &Options,
        notes: &mut Notes,
    ) -> Result<Option<Self>, InputError> {
        let arguments = &options.arguments;
        let mut first = read_row(&mut text)?;
        if JSON_STARTS.iter().any(|start| first.trim_ascii_start().starts_with(start)) {
            return Err(fatal_error(1, "the input looks like JSON; use --jsonl".to_owned()));
        }

        let declared = declared_separator(&first);
        if declared.is_some() {
            // The line break stays, so that the lines keep their numbers.
            first.retain(|byte| b"\r\n".contains(byte));
            first.extend(read_row(&mut text)?);
        }

        let has_header = !arguments.no_header && arguments.columns.is_empty();
        let samples = sample_rows(&mut first, &mut text, options)?;
        let separator = match arguments.separator.or(declared) {
            Some(stated) => stated,
            None => detect_separator(&samples, has_header, options, notes)?,
        };
        let spaced =
            samples.iter().filter_map(|row| is_spaced(row, separator)).reduce(|one, other| one && other);

        let mut csv = Self {
            text: Cursor::new(first).chain(text),
            widths: Widths::default(),
            rows: Rows::new(separator, spaced.unwrap_or(false)),
            header: Header::default(),
            null: options.null.clone(),
            from_line: options.from_line,
            unread: None,
            follows_header: has_header,
            possible_header: None,
        };

        let Some(Cells { line, cells }) = csv.cells(notes)? else { return Ok(None) };
        if has_header {
            check_header(&cells, notes);
            csv.header = Header::new(&cells, notes);
        } else {
            csv.header = Header::new(
                &given_names(options, cells.len()).map_err(|reason| fatal_error(1, reason))?,
                notes,
            );
            csv.unread = Some(Ok(Cells { line, cells }));
        }
        Ok(Some(csv))
    }

    pub(super) fn separator(&self) -> u8 {
        self.rows.separator
    }

    pub(super) fn next(&mut self, notes: &mut Notes) -> Result<Option<Row>, InputError> {
        let row = self.unread.take().or_else(|| self.cells(notes).transpose());
        let Some(Cells { line, mut cells }) = row.transpose()? else { return Ok(None) };
        if self.widths.is_unsettled(&cells, &self.header, self.separator()) {
            self.unread = self.cells(notes).transpose();
            if let Some(Ok(following)) = &self.unread {
                self.widths.observe(&following.cells);
            }
        }

        notes.line = line;
        // Each warning is given only once, so those about rows that are not sent are discarded.
        let mut unsent = (line < self.from_line).then(|| Notes::to(|_, _| {}));
        self.widths
            .check(&cells, &self.header, self.separator(), unsent.as_mut().unwrap_or(&mut *notes))
            .map_err(|reason| row_error(line, reason))?;
        self.widths.observe(&cells);

        if self.header.names.len() == 1 && cells[0].bytes().any(|byte| SEPARATORS.contains(&byte)) {
            notes.note("one column", None, || ONE_COLUMN.to_owned());
        }
        self.check_second_header(line, &cells, notes);

        cells.resize(self.header.names.len(), String::new());
        let cells =
            cells.into_iter().map(|cell| (Some(&cell) != self.null.as_ref()).then_some(cell)).collect();
        Ok(Some(Row { line, cells, value: None }))
    }

    /// Reads the next row. Skips blank rows, which spreadsheets export as a line of separators.
    fn cells(&mut self, notes: &mut Notes) -> Result<Option<Cells>, InputError> {
        loop {
            let row = self.rows.next(&mut self.text);
            let line = self.rows.line;
            notes.line = line;
            let Some(cells) = row.map_err(|error| fatal_error(line, error.to_string()))? else {
                return Ok(None);
            };
            if cells.iter().any(|cell| !cell.trim_ascii().is_empty()) {
                let cells: Result<Vec<String>, _> = cells.into_iter().map(String::from_utf8).collect();
                let cells = cells.map_err(|error| fatal_error(line, error.to_string()))?;
                return Ok(Some(Cells { line, cells }));
            }
        }
    }

    /// Warns about a second header row. It has no numbers, and has text above a number or below an empty header cell.
    fn check_second_header(&mut self, line: u64, cells: &[String], notes: &mut Notes) {
        if let Some(Cells { line: earlier, cells: above }) = self.possible_header.take() {
            let is_label = |(at, (label, cell)): (usize, (&String, &String))| {
                let is_unnamed_column = at > 0 && self.header.names.get(at) == Some(&numbered(at));
                !label.trim().is_empty()
                    && Some(label) != self.null.as_ref()
                    && (is_unnamed_column || numbers::is_number(cell))
            };
            if above.iter().zip(cells).enumerate().any(is_label) {
                notes.line = earlier;
                notes.warn("second header", || {
                    format!("this row is taken as data, although it looks like a second header row; if it is one, --from-line {line} skips it, and --columns names the columns")
                });
            }
        }

        if std::mem::take(&mut self.follows_header)
            && line >= self.from_line
            && !cells.iter().any(|cell| numbers::has_figure(cell))
        {
            self.possible_header = Some(Cells { line, cells: cells.to_vec() });
        }
    }
}

impl Header {
    fn new(cells: &[String], notes: &mut Notes) -> Self {
        let written: HashSet<&str> = cells.iter().map(|cell| cell.trim()).collect();
        let mut counts = HashMap::new();
        let name = |(at, cell): (usize, &String)| {
            let base = if cell.trim().is_empty() { numbered(at) } else { cell.trim().to_owned() };
            let count = counts.entry(base.clone()).or_insert(0);
            loop {
                *count += 1;
                let name = format!("{base}_{count}");
                if *count == 1 {
                    return base;
                } else if !written.contains(name.as_str()) {
                    notes.warn("repeated", || format!("two columns are named '{base:.100}'; a repeated name gets a number, as in '{name:.110}'"));
                    return name;
                }
            }
        };
        Self {
            names: cells.iter().enumerate().map(name).collect(),
            named: cells.iter().rposition(|cell| !cell.trim().is_empty()).map_or(0, |last| last + 1),
        }
    }
}

fn numbered(at: usize) -> String {
    format!("column {}", at + 1)
}

/// The names for a file without a header, whose first row has `width` cells.
fn given_names(options: &Options, width: usize) -> Result<Vec<String>, String> {
    if !options.arguments.columns.is_empty() {
        return Ok(options.arguments.columns.clone());
    }
    let Some(encoder) = &options.encoders.value else { return Ok((0..width).map(numbered).collect()) };

    let names = encoder.field_names();
    if names.is_empty() || !encoder.has_field_order() {
        return Err("the schema gives its fields no order; name the columns with --columns".to_owned());
    }
    Ok(names)
}

/// Warns if the header looks like data or a title.
fn check_header(cells: &[String], notes: &mut Notes) {
    const TAKEN: &str = "the first line is taken as the header, although";
    if let Some(number) = cells.iter().find(|cell| numbers::is_number(cell)) {
        notes.warn("header", || {
            format!("{TAKEN} '{number:.40}' is a number; use --no-header or --columns if it is data")
        });
    }
    if cells.len() > 1 && cells[1..].iter().all(|cell| cell.trim().is_empty()) {
        notes.warn("header", || {
            format!("{TAKEN} it names only '{:.40}'; tail -n +2 FILE skips a title line", cells[0])
        });
    }
}

/// Reads through the first row that is not blank, including its line terminator.
fn read_row(text: &mut TextInput) -> Result<Vec<u8>, InputError> {
    let first_line = text.number() + 1;
    let mut row: Vec<u8> = Vec::new();
    let mut is_quoted = false;
    let mut has_text = false;
    for byte in text.bytes_of_text().take(MAX_HEADER_BYTES) {
        let byte = byte.map_err(|error| {
            let ended_lines = row.iter().filter(|byte| **byte == b'\n').count() as u64;
            fatal_error(first_line + ended_lines, error.to_string())
        })?;

        // The quote in `5" disk` opens nothing.
        let follows_word = row.last().is_some_and(u8::is_ascii_alphanumeric);
        if byte == b'"' && (is_quoted || !follows_word) {
            is_quoted = !is_quoted;
        }
        row.push(byte);
        if b"\r\n".contains(&byte) && has_text && !is_quoted {
            break;
        }
        has_text |= !byte.is_ascii_whitespace();
    }
    Ok(row)
}

/// Returns two rows in which to look for the separator, without their quoted text. Usually both are the first row, which
/// is in `read`.
///
/// With `--columns`, the rows before `--from-line` may be titles. The rows up to that line are then appended to `read`, and
/// the samples are the first and the last of them that have enough cells.
fn sample_rows(
    read: &mut Vec<u8>,
    text: &mut TextInput,
    options: &Options,
) -> Result<[Vec<u8>; 2], InputError> {
    let unquoted = |row: &[u8]| row.split(|byte| *byte == b'"').step_by(2).collect::<Vec<_>>().join(&b'"');
    let columns = options.arguments.columns.len();
    let mut rows = vec![unquoted(read)];
    if columns > 0 {
        for _ in 1..options.from_line.min(MAX_TITLE_ROWS) {
            let row = read_row(text)?;
            if !row.trim_ascii().is_empty() {
                rows.push(unquoted(&row));
            }
            read.extend(row);
        }
    }

    let fits = |row: &&Vec<u8>| {
        let mut separators = SEPARATORS.into_iter().chain(options.arguments.separator);
        separators.any(|separator| row.split(|byte| *byte == separator).count() >= columns)
    };
    Ok([rows.iter().find(fits), rows.iter().rfind(fits)]
        .map(|row| row.unwrap_or(&rows[rows.len() - 1]).clone()))
}

/// The separator that Excel declares in a leading line such as `sep=;`.
fn declared_separator(first_row: &[u8]) -> Option<u8> {
    match first_row.trim_ascii_start().strip_prefix(b"sep=")? {
        [separator, _line_break] => Some(*separator),
        _ => None,
    }
}

/// Finds the separator in the rows from `sample_rows`, which must agree. A doubtful choice gets a note.
fn detect_separator(
    samples: &[Vec<u8>; 2],
    has_header: bool,
    options: &Options,
    notes: &mut Notes,
) -> Result<u8, InputError> {
    let [separator, later] = samples.each_ref().map(|row| separator_of(row, has_header));
    if separator != later {
        let [one, other] = [separator, later].map(u8::escape_ascii);
        let reason = format!("the separator may be '{one}' or '{other}'; name it with --separator");
        return Err(fatal_error(1, reason));
    }

    let is_ambiguous =
        |row: &Vec<u8>| SEPARATORS.iter().filter(|candidate| row.contains(candidate)).count() > 1;
    let may_be_titles = !options.arguments.columns.is_empty() && options.from_line > MAX_TITLE_ROWS;
    if !has_header && (may_be_titles || samples.iter().any(is_ambiguous)) {
        notes.note("separator", None, || {
            format!("'{}' is taken as the separator; --separator names another", separator.escape_ascii())
        });
    }
    Ok(separator)
}

/// Picks the separator that occurs most often in a row's text outside quotes. In data, commas between digits count last.
fn separator_of(unquoted: &[u8], is_header: bool) -> u8 {
    let in_numbers =
        unquoted.windows(3).filter(|bytes| matches!(bytes, [b'0'..=b'9', b',', b'0'..=b'9'])).count();
    let rank = |separator: &u8| {
        let count = unquoted.iter().filter(|byte| *byte == separator).count();
        let outside_numbers = if *separator == b',' && !is_header { count - in_numbers } else { count };
        (outside_numbers, count > 0)
    };
    // Of equals, `max_by_key` returns the last.
    SEPARATORS.into_iter().rev().max_by_key(rank).unwrap_or(b',')
}

/// Whether a space follows every separator, as in `id, name`. `None` if only the first cell has text.
fn is_spaced(unquoted: &[u8], separator: u8) -> Option<bool> {
    let mut later = unquoted
        .split(|byte| *byte == separator)
        .skip(1)
        .filter(|cell| !cell.trim_ascii().is_empty())
        .peekable();
    later.peek()?;
    Some(later.all(|cell| cell.starts_with(b" ")))
}
