//! Prints records for `consume` and `search`: as rows, as JSON lines, or in the user's format.

use std::io::{self, Write};

use alluvium_client::failure::Failure;
use alluvium_formats::{
    records::json::{ConsumedRecord, to_json},
    time::Rfc3339,
};
use alluvium_schemas::{
    Notes,
    wire::{Part, Parts, SchemaKey},
};
use clap::Args;
use serde_json::{Value, json};

use crate::{
    records::record_format::RecordFormat,
    terminal::{
        error::CommandError,
        output::{Column, RowStream, Terminal},
    },
};

#[derive(Args)]
pub(crate) struct PrintArgs {
    /// How to print each record
    #[arg(short, long, value_name = "FORMAT", conflicts_with_all = ["jsonl", "hex"])]
    format: Option<String>,
    /// Text that --format prints for a null key or value; `produce --null` reads it back as null [default: empty]
    #[arg(long, value_name = "TEXT")]
    null: Option<String>,
    /// Print one JSON object per line
    #[arg(long, conflicts_with = "hex")]
    jsonl: bool,
    /// Print keys and values in hexadecimal
    #[arg(long)]
    pub(crate) hex: bool,
    /// Print keys and values that name a schema of the registry as JSON text
    #[arg(long, conflicts_with = "hex")]
    pub(crate) decode: bool,
}

impl PrintArgs {
    /// Parses `--format`.
    pub(crate) fn format(&self) -> Result<Option<RecordFormat>, Failure> {
        let Some(text) = &self.format else { return Ok(None) };
        let format = RecordFormat::parse(text)
            .map_err(|reason| Failure::usage("--format", format!("--format {text}: {reason}")))?;
        Ok(Some(format.with_null(self.null.as_deref())))
    }

    /// Starts the output of `command`. `format` is the result of `Self::format`.
    pub(crate) fn open<'a>(
        &self,
        command: &'static str,
        format: Option<RecordFormat>,
        topic_width: usize,
        terminal: &'a Terminal,
    ) -> Result<Sink<'a>, CommandError> {
        if let Some(format) = format {
            return Ok(Sink::Format(format, Vec::new()));
        }
        if self.jsonl {
            return Ok(Sink::Jsonl(Vec::new()));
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
pub(crate) enum Sink<'a> {
    Rows(RowStream<'a>, bool),
    Format(RecordFormat, Vec<u8>),
    Jsonl(Vec<u8>),
}

impl Sink<'_> {
    pub(crate) fn record(&mut self, record: &ConsumedRecord, notes: &Notes) -> Result<(), CommandError> {
        let to_json = |record| {
            let mut row = to_json(record);
            if *notes != Notes::default()
                && let (Value::Object(row), Value::Object(notes)) = (&mut row, json!(notes))
            {
                row.extend(notes);
            }
            row
        };
        match self {
            Sink::Rows(rows, hex) => {
                let human = rows.is_table();
                let mut row = to_json(record);
                if human && record.timestamp >= 0 {
                    row["timestamp"] = Value::from(Rfc3339(record.timestamp).to_string());
                }
                if *hex {
                    let digits = |bytes: Option<&[u8]>| {
                        bytes.map(|bytes| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>())
                    };
                    row["key"] = Value::from(digits(record.key.as_deref()));
                    row["value"] = Value::from(digits(record.value.as_deref()));
                }
                // Show an empty string as `""` to distinguish it from null, which tables show as a dash.
                if human {
                    for field in ["key", "value"] {
                        if row[field] == "" {
                            row[field] = Value::from("\"\"");
                        }
                    }
                }
                rows.row(&row)
            }
            Sink::Format(format, out) => {
                format.write(record, out);
                Ok(())
            }
            Sink::Jsonl(out) => {
                serde_json::to_writer(&mut *out, &to_json(record)).map_err(io::Error::from)?;
                out.push(b'\n');
                Ok(())
            }
        }
    }

    pub(crate) fn is_table(&self) -> bool {
        matches!(self, Sink::Rows(rows, _) if rows.is_table())
    }

    pub(crate) fn flush(&mut self) -> Result<(), CommandError> {
        let shown = if matches!(self, Sink::Jsonl(_)) {
            alluvium_formats::printable::json
        } else {
            alluvium_formats::printable::lines
        };
        match self {
            Sink::Rows(rows, _) => rows.flush(),
            Sink::Format(_, out) | Sink::Jsonl(out) => {
                let mut stdout = io::stdout().lock();
                if io::IsTerminal::is_terminal(&stdout) {
                    stdout.write_all(shown(&String::from_utf8_lossy(out)).as_bytes())?;
                } else {
                    stdout.write_all(out)?;
                }
                stdout.flush()?;
                out.clear();
                Ok(())
            }
        }
    }
}

/// The schema that a record names. Binary integers also begin with a zero byte, but their ID would be 0.
pub(crate) fn schema_of(record: &ConsumedRecord) -> Option<SchemaKey> {
    let named = Part::BOTH.into_iter().filter_map(|part| Parts::from(record).framed(part)?.ok());
    named.map(|it| it.key).rfind(|it| *it != SchemaKey::Id(0))
}
