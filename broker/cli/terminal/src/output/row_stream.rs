//! The output of a command whose rows arrive over time, or do not fit in memory.

use std::io::{self, Write};

use alluvium_client::failure::{Exit, Failure, exit_of};
use serde_json::Value;

use super::{
    Column, ENVELOPE_VERSION, OutputMode, Report, Terminal,
    lines::{write_csv, write_name},
    streamed_table::StreamedTable,
};
use crate::error::CommandError;

const BUFFER_BYTES: usize = 64 << 10;

/// Prints rows incrementally. `json` output is a valid document even if the command fails, provided that `finish` is
/// called.
pub struct RowStream<'a> {
    columns: Vec<Column>,
    terminal: &'a Terminal,
    out: Box<dyn Write + 'a>,
    table: StreamedTable,
    has_rows: bool,
    failures: Vec<Failure>,
}

impl<'a> RowStream<'a> {
    /// Starts a stream on stdout.
    pub fn start(
        command: &'static str,
        columns: &[Column],
        terminal: &'a Terminal,
    ) -> Result<Self, CommandError> {
        let out = io::BufWriter::with_capacity(BUFFER_BYTES, io::stdout());
        Self::start_on(command, columns, terminal, Box::new(out))
    }

    fn start_on(
        command: &'static str,
        columns: &[Column],
        terminal: &'a Terminal,
        mut out: Box<dyn Write + 'a>,
    ) -> Result<Self, CommandError> {
        let columns: Vec<Column> = columns
            .iter()
            .filter(|column| !column.is_optional && (terminal.mode != OutputMode::Table || !column.is_wide))
            .copied()
            .collect();

        match terminal.mode {
            OutputMode::Json => {
                let command = Value::from(command);
                write!(out, "{{\"v\":{ENVELOPE_VERSION},\"command\":{command},\"data\":[")?;
            }
            OutputMode::Csv => write_csv(&mut out, columns.iter().map(Column::csv_header))?,
            OutputMode::Table | OutputMode::Wide | OutputMode::Jsonl | OutputMode::Name => {}
        }

        Ok(Self {
            columns,
            terminal,
            out,
            table: StreamedTable::default(),
            has_rows: false,
            failures: Vec::new(),
        })
    }

    pub fn row(&mut self, row: &Value) -> Result<(), CommandError> {
        match self.terminal.mode {
            OutputMode::Json => {
                self.out.write_all(if self.has_rows { b",\n" } else { b"\n" })?;
                self.terminal.write_json(&mut self.out, row)?;
            }
            OutputMode::Jsonl => {
                self.terminal.write_json(&mut self.out, row)?;
                self.out.write_all(b"\n")?;
            }
            OutputMode::Csv => {
                let cells = self.columns.iter().map(|column| self.terminal.csv_cell(row, column));
                write_csv(&mut self.out, cells)?;
            }
            OutputMode::Table | OutputMode::Wide => {
                self.table.add(self.columns.iter().map(|column| column.table_cell(row)).collect());
                if self.table.is_full() {
                    self.flush()?;
                }
            }
            OutputMode::Name => write_name(&mut self.out, &self.columns, row)?,
        }

        self.has_rows = true;
        Ok(())
    }

    /// Appends a report's rows and failures to the stream and flushes. Returns the exit status for those failures.
    pub fn report(&mut self, report: Report) -> Result<Exit, CommandError> {
        for row in &report.rows {
            self.row(row)?;
        }
        self.flush()?;

        let exit = exit_of(&report.failures);
        for failure in report.failures {
            self.fail(failure);
        }
        Ok(exit)
    }

    /// Records a failure. In `json` mode, the failure is printed at the end of the JSON document. In other modes, it is
    /// printed to stderr immediately.
    pub fn fail(&mut self, failure: Failure) {
        if self.terminal.mode != OutputMode::Json {
            self.terminal.print_failure(&failure);
        }
        self.failures.push(failure);
    }

    pub fn flush(&mut self) -> Result<(), CommandError> {
        if self.is_table() {
            self.table.write(&self.columns, self.terminal, &mut self.out)?;
        }
        Ok(self.out.flush()?)
    }

    pub fn is_table(&self) -> bool {
        self.terminal.is_table()
    }

    /// Ends the stream and returns the exit code.
    pub fn finish(mut self) -> Result<Exit, CommandError> {
        if self.terminal.mode == OutputMode::Json {
            self.out.write_all(if self.has_rows { b"\n],\"errors\":" } else { b"],\"errors\":" })?;
            self.terminal.write_json(&mut self.out, &self.failures)?;
            self.out.write_all(b"}\n")?;
        }

        self.flush()?;
        Ok(exit_of(&self.failures))
    }
}

impl Drop for RowStream<'_> {
    /// A command that fails still prints the rows that it has.
    fn drop(&mut self) {
        drop(self.flush());
    }
}

#[cfg(test)]
mod tests {
    use alluvium_protocol::ErrorCode;
    use serde_json::json;

    use super::*;
    use crate::output::tests::terminal;

    #[test]
    fn streamed_json_is_one_document() {
        #[derive(Clone, Default)]
        struct Shared(std::rc::Rc<std::cell::RefCell<Vec<u8>>>);
        impl Write for Shared {
            fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
                self.0.borrow_mut().extend_from_slice(bytes);
                Ok(bytes.len())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        for rows in 0..3 {
            let out = Shared::default();
            let terminal = terminal(OutputMode::Json);
            let mut stream = RowStream::start_on("consume", &[], &terminal, Box::new(out.clone())).unwrap();
            for row in 0..rows {
                stream.row(&json!({"offset": row})).unwrap();
            }
            stream.fail(Failure::kafka(ErrorCode::UnknownTopicOrPartition.number(), "t", "no such topic"));
            assert_eq!(stream.finish().unwrap(), Exit::NotFound);
            let document: Value = serde_json::from_slice(&out.0.borrow()).unwrap();
            assert_eq!(document["data"].as_array().unwrap().len(), rows);
            assert_eq!(document["errors"][0]["code"], 3);
        }
    }
}
