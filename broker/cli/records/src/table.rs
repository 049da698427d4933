//! Turns tables into records: the rows of a CSV file, or plain JSON objects. `deploy/manual/reference/file-formats.md` states the rules.
//!
//! `csv` or `objects` reads each `Row`. `columns` assigns its cells to the key, the timestamp and the fields of the value,
//! and `cells` converts them to the types of the schema.
//!
//! A cell such as `2/1/2024` or `1,200` has two readings. The column's other cells show which *convention* it follows, such
//! as day first or a decimal comma, so the reader may have to read ahead. `Notes` tells the user of every guess.

mod cells;
mod columns;
mod convention;
mod csv;
mod dates;
mod notes;
pub mod numbers;
mod objects;
pub mod rows;
#[cfg(test)]
mod tests;
mod widths;

use std::{collections::VecDeque, io::Cursor, sync::Arc};

use alluvium_formats::{
    records::json::ProducedRecord,
    text_input::{InputError, TextInput},
    time_zone::TimeZone,
};
use alluvium_schemas::{Encoder, Encoders, Format, JsonStyle, Schema};
use bytes::Bytes;
use clap::Args;

pub use self::notes::Notes;
use self::{
    cells::{CellError, Context},
    columns::Columns,
    csv::Csv,
    dates::DateFormat,
    numbers::Mark,
    objects::Objects,
};

/// The memory for rows that are read ahead.
const READ_AHEAD_BYTES: usize = 64 << 20;

#[derive(Args, Clone, Default)]
pub struct TableArgs {
    /// The input is CSV or TSV; each row becomes a JSON object, whose values have the types of --schema
    #[arg(long, conflicts_with_all = ["format", "jsonl", "values", "tombstone"])]
    csv: bool,
    /// The CSV column, or the field of plain JSON objects, to use as the record key
    #[arg(long, alias = "key-field", value_name = "NAME", conflicts_with_all = ["format", "values", "tombstone"])]
    key_column: Option<String>,
    /// The CSV column, or the field of plain JSON objects, to use as the record timestamp
    #[arg(long, alias = "timestamp-field", value_name = "NAME", conflicts_with_all = ["format", "values", "tombstone"])]
    timestamp_column: Option<String>,
    /// Give the current time to the records whose timestamp column is empty, instead of rejecting them
    #[arg(long, requires = "timestamp_column")]
    allow_missing_timestamps: bool,
    /// With --csv: the field separator [default: detected from the first row, one of , ; tab |]
    #[arg(long, value_name = "CHARACTER", requires = "csv", value_parser = csv::parse_separator)]
    separator: Option<u8>,
    /// With --csv: the first row is data; the columns are the schema's fields in order, or 'column 1' and so on
    #[arg(long, requires = "csv")]
    no_header: bool,
    /// With --csv: the names of the columns, for a file without a header
    #[arg(long, value_name = "NAME,..", requires = "csv", value_delimiter = ',')]
    columns: Vec<String>,
    /// With --csv: columns to leave out of the value
    #[arg(long, value_name = "NAME,..", requires = "csv", value_delimiter = ',')]
    skip_columns: Vec<String>,
    /// With --csv and a schema: point or comma [default: detected for each column]
    #[arg(long, value_name = "MARK", requires = "csv", value_parser = Mark::parse)]
    decimal_separator: Option<Mark>,
    /// How columns write dates: dmy, mdy, or a strptime pattern such as '%d/%m/%Y %H:%M'; may be repeated [default: detected]
    #[arg(long, value_name = "FORMAT", value_parser = DateFormat::parse)]
    date_format: Vec<DateFormat>,
    /// The zone of the times in columns that state none, such as Europe/Berlin or +01:00 [default: UTC]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true, value_parser = dates::parse_zone)]
    time_zone: Option<TimeZone>,
}

impl TableArgs {
    pub fn is_table(&self) -> bool {
        self.csv || self.key_column.is_some() || self.timestamp_column.is_some()
    }

    pub fn describes_times(&self) -> bool {
        !self.date_format.is_empty() || self.time_zone.is_some()
    }
}

pub const NO_TIMES: &str = "--date-format and --time-zone have no effect: they apply to --timestamp-column, and to CSV \
     columns that have a date or time type in an Avro or Protobuf schema";

#[derive(Default)]
pub struct Options {
    pub arguments: TableArgs,
    /// The cell text that represents null.
    pub null: Option<String>,
    pub encoders: Encoders,
    /// Earlier rows will not be sent.
    pub from_line: u64,
}

struct Row {
    line: u64,
    /// One for each column. `None` is null.
    cells: Vec<Option<String>>,
    /// The record's value, unless it is built from the cells.
    value: Option<Bytes>,
}

/// Approximate memory of a row that was read ahead.
fn memory_of(row: &Result<Row, InputError>) -> usize {
    const ROW_BYTES: usize = 100;
    const CELL_BYTES: usize = 40;

    match row {
        Ok(row) => {
            let cells: usize =
                row.cells.iter().map(|cell| CELL_BYTES + cell.as_ref().map_or(0, String::len)).sum();
            ROW_BYTES + cells + row.value.as_ref().map_or(0, Bytes::len)
        }
        Err(error) => ROW_BYTES + error.reason.len(),
    }
}

/// An error after which the next row can be read.
fn row_error(number: u64, reason: String) -> InputError {
    InputError { number, reason, hint: None, last: false }
}

/// An error that ends the input.
fn fatal_error(number: u64, reason: String) -> InputError {
    InputError { last: true, ..row_error(number, reason) }
}

enum Source {
    Csv(Box<Csv>),
    Objects(Box<Objects>),
    Ended,
}

/// Reads a record from each row.
pub struct TableReader {
    source: Source,
    columns: Columns,
    context: Context,
    /// The rows that were read to settle an ambiguous cell.
    ahead: VecDeque<Result<Row, InputError>>,
    ahead_bytes: usize,
}

impl TableReader {
    /// Reads the header.
    pub fn start(text: TextInput, options: &Options, mut notes: Notes) -> Result<Self, InputError> {
        // The decimal separator that is likely in this file.
        let mut usual_mark = Mark::Point;
        let (source, columns) = if !options.arguments.csv {
            (Source::Objects(Box::new(Objects::new(text, options))), Columns::of_objects(options))
        } else if let Some(csv) = Csv::start(text, options, &mut notes)? {
            usual_mark = Mark::usual_with(csv.separator());
            let columns = Columns::of_header(&csv.header, options, &mut notes);
            (Source::Csv(Box::new(csv)), columns.map_err(|reason| fatal_error(1, reason))?)
        } else {
            (Source::Ended, Columns::default())
        };

        if options.arguments.describes_times() && !columns.has_times() && !matches!(source, Source::Ended) {
            notes.warn("times", || NO_TIMES.to_owned());
        }

        let context = Context::new(options.arguments.clone(), usual_mark, notes);
        Ok(Self { source, columns, context, ahead: VecDeque::new(), ahead_bytes: 0 })
    }

    /// The next record and the line on which it begins; `None` at the end.
    pub fn next_record(&mut self) -> Result<Option<(u64, ProducedRecord)>, InputError> {
        let Some(row) = self.next_row().transpose()? else { return Ok(None) };

        self.context.can_read_ahead = true;
        loop {
            self.context.notes.line = row.line;
            match self.columns.record(&row, &mut self.context) {
                Ok(record) => return Ok(Some((row.line, record))),
                Err(CellError::Invalid(reason)) => return Err(row_error(row.line, reason)),
                Err(CellError::Unsettled) => {
                    self.columns.observe(&row, &mut self.context);
                    self.context.can_read_ahead = self.read_ahead();
                }
            }
        }
    }

    fn next_row(&mut self) -> Option<Result<Row, InputError>> {
        let Some(row) = self.ahead.pop_front() else { return self.read() };
        self.ahead_bytes -= memory_of(&row);
        Some(row)
    }

    /// Reads until a row shows a convention that its column had not shown. Returns false if no more can be read.
    fn read_ahead(&mut self) -> bool {
        while self.ahead_bytes < READ_AHEAD_BYTES
            && let Some(row) = self.read()
        {
            let shows_new_convention =
                row.as_ref().is_ok_and(|row| self.columns.observe(row, &mut self.context));
            self.ahead_bytes += memory_of(&row);
            self.ahead.push_back(row);
            if shows_new_convention {
                return true;
            }
        }
        false
    }

    fn read(&mut self) -> Option<Result<Row, InputError>> {
        let row = match &mut self.source {
            Source::Csv(csv) => csv.next(&mut self.context.notes),
            Source::Objects(objects) => objects.next(&mut self.context.notes),
            Source::Ended => Ok(None),
        };
        if matches!(row, Ok(None) | Err(InputError { last: true, .. })) {
            self.source = Source::Ended;
        }
        row.transpose()
    }
}

fn schema_of(format: Format, text: &str) -> Result<Arc<Schema>, String> {
    let source = alluvium_schemas::Source { format, text: text.to_owned(), references: Vec::new() };
    Schema::parse(Arc::new(source), &|_| None).map(Arc::new)
}

/// Reads `TABLE \0 SCHEMA` as CSV and as JSON objects.
pub fn fuzz(input: &[u8]) {
    let mut parts = input.splitn(2, |byte| *byte == 0);
    let table = parts.next().unwrap_or_default();
    let text = || TextInput::new(String::new(), Box::new(Cursor::new(table.to_vec())));

    let schema = parts.next().map(String::from_utf8_lossy);
    let schema =
        schema.and_then(|text| Format::ALL.into_iter().find_map(|format| schema_of(format, &text).ok()));
    let encoder = schema.and_then(|schema| Encoder::new(1, schema, None, JsonStyle::Plain).ok());

    for csv in [true, false] {
        // A flag may give a column by its number.
        let column = Some("1".to_owned());
        let arguments =
            TableArgs { csv, key_column: column.clone(), timestamp_column: column, ..TableArgs::default() };
        let encoders = Encoders { key: None, value: encoder.clone() };
        let options = Options { arguments, encoders, ..Options::default() };
        let Ok(mut reader) = TableReader::start(text(), &options, Notes::to(|_, _| {})) else { continue };
        for (_, record) in std::iter::from_fn(|| reader.next_record().transpose()).flatten() {
            let value = record.value.unwrap_or_default();
            serde_json::from_slice::<serde::de::IgnoredAny>(&value).expect("a value must be JSON");
        }
    }
}
