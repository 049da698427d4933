//! Prints records for `consume` and `search`: as rows, as JSON lines, or in the user's format.

use std::{
    borrow::Cow,
    io::{self, IsTerminal, Write},
};

use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, RowStream, Terminal},
};
use alluvium_client::failure::Failure;
use alluvium_formats::{
    printable,
    records::json::{ConsumedRecord, to_json},
    time::Rfc3339,
};
use alluvium_schemas::{
    JsonStyle, Notes,
    wire::{Part, Parts, SchemaKey},
};
use clap::Args;
use serde_json::{Value, json};

use crate::{record_format::RecordFormat, typed_json::TypedLine};

#[derive(Args)]
pub struct PrintArgs {
    /// How to print each record; json is the same as --jsonl
    #[arg(short, long, value_name = "FORMAT", conflicts_with_all = ["jsonl", "hex"])]
    format: Option<String>,
    /// Text that --format prints for a null key or value; `produce --null` reads it back as null [default: empty]
    #[arg(long, value_name = "TEXT")]
    null: Option<String>,
    /// Print one JSON object per line; with --decode, its key and value are JSON and its times RFC 3339
    #[arg(long, conflicts_with = "hex")]
    jsonl: bool,
    /// Print keys and values in hexadecimal
    #[arg(long)]
    pub hex: bool,
    /// Print keys and values that name a schema of the registry as JSON, and apply the conditions to that
    #[arg(long, conflicts_with = "hex")]
    pub decode: bool,
}

impl PrintArgs {
    /// Parses `--format`.
    pub fn format(&self) -> Result<Option<RecordFormat>, Failure> {
        let Some(text) = self.format.as_ref().filter(|_| !self.prints_json_lines()) else { return Ok(None) };
        let format = RecordFormat::parse(text)
            .map_err(|reason| Failure::usage("--format", format!("--format {text}: {reason}")))?;
        if !format.has_field() {
            let message = format!("--format {text} would print nothing of the records");
            return Err(Failure::usage("--format", message)
                .hint(r"--format json, or fields as in --format '%k %v\n'"));
        }
        Ok(Some(format.with_null(self.null.as_deref())))
    }

    /// `--format json` is rpk's spelling.
    fn prints_json_lines(&self) -> bool {
        self.jsonl || self.format.as_deref() == Some("json")
    }

    /// The style in which records are decoded for this output.
    pub fn style(&self) -> JsonStyle {
        if self.decode && self.prints_json_lines() { JsonStyle::Typed } else { JsonStyle::Plain }
    }

    /// Starts the output of `command`. `format` is the result of `Self::format`.
    pub fn open<'a>(
        &self,
        command: &'static str,
        format: Option<RecordFormat>,
        topic_width: usize,
        terminal: &'a Terminal,
    ) -> Result<Sink<'a>, CommandError> {
        if let Some(format) = format {
            return Ok(Sink::Format(format, Vec::new()));
        }
        if self.prints_json_lines() {
            return Ok(Sink::Jsonl(self.style(), Vec::new()));
        }

        let columns = [
            Column::left("TOPIC", "topic").at_least(topic_width),
            Column::right("PARTITION", "partition"),
            Column::right("OFFSET", "offset").at_least(8),
            Column::left("TIMESTAMP", "timestamp").at_least(24),
            Column::left("KEY", "key").at_least(10),
            Column::left("VALUE", "value"),
            Column::left("HEADERS", "headers").wide(),
        ];
        Ok(Sink::Rows(RowStream::start(command, &columns, terminal)?, self.hex))
    }
}

/// The output format for records, with its buffer.
pub enum Sink<'a> {
    /// The flag says whether keys and values are printed in hexadecimal.
    Rows(RowStream<'a>, bool),
    Format(RecordFormat, Vec<u8>),
    Jsonl(JsonStyle, Vec<u8>),
}

impl Sink<'_> {
    /// Whether it prints records as they are stored, for `produce --jsonl` to read.
    pub fn is_export(&self) -> bool {
        matches!(self, Sink::Jsonl(JsonStyle::Plain, _))
    }

    /// Buffers a record. `notes` say how `--decode` decoded it. An export also has the `guids` of the schemas of its key
    /// and value.
    pub fn record(
        &mut self,
        record: &ConsumedRecord,
        notes: &Notes,
        guids: [Option<impl ToString>; 2],
    ) -> Result<(), CommandError> {
        match self {
            Sink::Rows(rows, is_hex) => {
                let mut row = annotated_json(record, notes);
                if *is_hex {
                    row["key"] = Value::from(record.key.as_deref().map(hex));
                    row["value"] = Value::from(record.value.as_deref().map(hex));
                }
                if rows.is_table() {
                    make_readable(&mut row, record);
                }
                rows.row(&row)
            }
            Sink::Format(format, out) => {
                format.write(record, out);
                Ok(())
            }
            Sink::Jsonl(style, out) => {
                let written = if *style == JsonStyle::Typed {
                    serde_json::to_writer(&mut *out, &TypedLine::new(record, notes))
                } else {
                    let mut line = annotated_json(record, notes);
                    for (field, guid) in ["key_schema_guid", "value_schema_guid"].into_iter().zip(guids) {
                        if let Some(guid) = guid {
                            line[field] = guid.to_string().into();
                        }
                    }
                    serde_json::to_writer(&mut *out, &line)
                };
                written.map_err(io::Error::from)?;
                out.push(b'\n');
                Ok(())
            }
        }
    }

    pub fn is_table(&self) -> bool {
        matches!(self, Sink::Rows(rows, _) if rows.is_table())
    }

    pub fn flush(&mut self) -> Result<(), CommandError> {
        match self {
            Sink::Rows(rows, _) => rows.flush(),
            Sink::Format(_, buffer) => print_buffer(buffer, printable::lines),
            Sink::Jsonl(_, buffer) => print_buffer(buffer, printable::json),
        }
    }
}

/// The registry's schema that a record's value, or else its key, refers to.
pub fn schema_of(record: &ConsumedRecord) -> Option<SchemaKey> {
    let parts = Parts::from(record);
    parts.schema_key(Part::Value).or_else(|| parts.schema_key(Part::Key))
}

/// A record as JSON, with the notes on its decoding.
fn annotated_json(record: &ConsumedRecord, notes: &Notes) -> Value {
    let mut row = to_json(record);
    if *notes != Notes::default()
        && let (Value::Object(row), Value::Object(notes)) = (&mut row, json!(notes))
    {
        row.extend(notes);
    }
    row
}

/// Adapts a record's row to a table that people read.
fn make_readable(row: &mut Value, record: &ConsumedRecord) {
    if record.timestamp >= 0 {
        row["timestamp"] = Value::from(Rfc3339(record.timestamp).to_string());
    }

    // Show an empty string as `""` to distinguish it from null, which tables show as a dash.
    for field in ["key", "value"] {
        if row[field] == "" {
            row[field] = Value::from("\"\"");
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Prints and clears `buffer`. On a terminal, `escape` makes its control characters harmless.
fn print_buffer(buffer: &mut Vec<u8>, escape: fn(&str) -> Cow<'_, str>) -> Result<(), CommandError> {
    let mut stdout = io::stdout().lock();
    if stdout.is_terminal() {
        stdout.write_all(escape(&String::from_utf8_lossy(buffer)).as_bytes())?;
    } else {
        stdout.write_all(buffer)?;
    }
    stdout.flush()?;

    buffer.clear();
    Ok(())
}
