//! A command's complete result, which is printed at once so that its columns fit all rows.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use alluvium_client::failure::{Exit, Failure, exit_of};
use serde::Serialize;
use serde_json::Value;
use unicode_width::UnicodeWidthStr;

use super::{
    Column, ENVELOPE_VERSION, OutputMode, Terminal,
    lines::{write_csv, write_line, write_name},
};
use crate::error::CommandError;

/// The result of a command.
#[derive(Debug)]
pub struct Report {
    command: &'static str,
    columns: Vec<Column>,
    pub(super) rows: Vec<Value>,
    total: Option<Value>,
    sections: Vec<Self>,
    pub(super) failures: Vec<Failure>,
}

impl Report {
    /// An empty report of `command` (as the user types it, without the program's name).
    pub fn new(command: &'static str, columns: &[Column]) -> Self {
        Self {
            command,
            columns: columns.to_vec(),
            rows: Vec::new(),
            total: None,
            sections: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Adds a row: a JSON object that has at least the fields of the columns.
    pub fn row(&mut self, mut row: Value) {
        debug_assert!(row.is_object(), "a row is an object");

        for column in self.columns.iter().filter(|column| column.is_optional) {
            if row[column.field].is_null()
                && let Some(fields) = row.as_object_mut()
            {
                fields.remove(column.field);
            }
        }
        self.rows.push(row);
    }

    /// Sets the totals, keyed by column field. Tables print them as a last row and `json` as `total`; the other modes
    /// omit them.
    pub fn total(&mut self, total: Value) {
        self.total = Some(total);
    }

    /// Adds a second table. `json` has its rows under the name of its command, and `jsonl`, `csv` and `name` omit it.
    pub fn section(&mut self, section: Self) {
        self.sections.push(section);
    }

    /// Adds a failed item.
    pub fn fail(&mut self, failure: Failure) {
        self.failures.push(failure);
    }

    pub fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Prints everything and returns the exit code.
    pub fn print(&self, terminal: &Terminal) -> Result<Exit, CommandError> {
        let mut out = io::BufWriter::new(io::stdout().lock());
        self.write(terminal, &mut out)?;
        out.flush()?;
        drop(out);

        if terminal.mode != OutputMode::Json {
            for failure in &self.failures {
                terminal.print_failure(failure);
            }
        }
        Ok(exit_of(&self.failures))
    }

    /// Writes what belongs on stdout.
    pub(super) fn write(&self, terminal: &Terminal, out: &mut dyn Write) -> io::Result<()> {
        match terminal.mode {
            OutputMode::Table | OutputMode::Wide => {
                self.write_table(terminal, out)?;
                for section in self.sections.iter().filter(|section| !section.rows.is_empty()) {
                    writeln!(out)?;
                    section.write(terminal, out)?;
                }
            }
            OutputMode::Json => {
                terminal.write_json(out, &self.envelope())?;
                writeln!(out)?;
            }
            OutputMode::Jsonl => {
                for row in &self.rows {
                    terminal.write_json(out, row)?;
                    writeln!(out)?;
                }
            }
            OutputMode::Csv => {
                let columns: Vec<&Column> =
                    self.columns.iter().filter(|column| !column.is_optional).collect();
                write_csv(out, columns.iter().map(|column| column.csv_header()))?;
                for row in &self.rows {
                    write_csv(out, columns.iter().map(|column| terminal.csv_cell(row, column)))?;
                }
            }
            OutputMode::Name => {
                for row in &self.rows {
                    write_name(out, &self.columns, row)?;
                }
            }
        }
        Ok(())
    }

    fn envelope(&self) -> Envelope<'_> {
        Envelope {
            v: ENVELOPE_VERSION,
            command: self.command,
            data: &self.rows,
            total: self.total.as_ref(),
            sections: self.sections.iter().map(|section| (section.command, &section.rows[..])).collect(),
            errors: &self.failures,
        }
    }

    fn write_table(&self, terminal: &Terminal, out: &mut dyn Write) -> io::Result<()> {
        if self.rows.is_empty() && self.has_failures() {
            return Ok(());
        }

        let columns = self.table_columns(terminal.mode);
        let headers: Vec<String> = columns.iter().map(|column| column.header.to_owned()).collect();
        let lines = self.table_lines(&columns);

        let mut widths: Vec<usize> = headers.iter().map(String::len).collect();
        for cells in &lines {
            for (width, cell) in widths.iter_mut().zip(cells) {
                *width = cell.width().max(*width);
            }
        }

        write_line(out, &columns, &widths, &headers, terminal.color)?;
        for cells in &lines {
            write_line(out, &columns, &widths, cells, false)?;
        }
        Ok(())
    }

    fn table_columns(&self, mode: OutputMode) -> Vec<&Column> {
        let has_value = |column: &Column| self.rows.iter().any(|row| !row[column.field].is_null());

        self.columns
            .iter()
            .filter(|column| mode == OutputMode::Wide || !column.is_wide)
            .filter(|column| !column.is_optional || has_value(column))
            .collect()
    }

    /// The cells of each row, followed by those of the totals.
    fn table_lines(&self, columns: &[&Column]) -> Vec<Vec<String>> {
        let cells_of = |row| columns.iter().map(|column| column.table_cell(row)).collect();
        let mut lines: Vec<Vec<String>> = self.rows.iter().map(cells_of).collect();

        if let Some(total) = &self.total {
            let sums = columns.iter().skip(1).map(|column| column.raw_cell(total));
            lines.push(std::iter::once("TOTAL".to_owned()).chain(sums).collect());
        }
        lines
    }
}

/// The top-level object of `-O json`.
#[derive(Serialize)]
struct Envelope<'a> {
    v: u32,
    command: &'a str,
    data: &'a [Value],
    #[serde(skip_serializing_if = "Option::is_none")]
    total: Option<&'a Value>,
    #[serde(flatten)]
    sections: BTreeMap<&'a str, &'a [Value]>,
    errors: &'a [Failure],
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::tests::terminal;

    fn report() -> Report {
        let mut report = Report::new(
            "topic list",
            &[
                Column::left("NAME", "name"),
                Column::right("PARTITIONS", "partitions"),
                Column::left("TOPIC-ID", "topic_id").wide(),
                Column::left("REPLICAS", "replicas"),
            ],
        );
        report.row(json!({"name": "orders", "partitions": 6, "topic_id": "x,y", "replicas": [1, 2]}));
        report.row(json!({"name": "a\nb", "partitions": 12, "topic_id": null, "replicas": []}));
        report
    }

    fn printed(mode: OutputMode) -> String {
        let mut out = Vec::new();
        report().write(&terminal(mode), &mut out).unwrap();
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn tables_align_and_escape() {
        assert_eq!(
            printed(OutputMode::Table),
            "NAME    PARTITIONS  REPLICAS\norders           6  1,2\na\\nb            12  -\n"
        );
        assert!(printed(OutputMode::Wide).starts_with("NAME    PARTITIONS  TOPIC-ID  REPLICAS\n"));
    }

    #[test]
    fn tables_align_by_display_width() {
        let mut report = Report::new("", &[Column::left("KEY", "key"), Column::right("N", "n")]);
        report.row(json!({"key": "東京", "n": 1}));
        report.row(json!({"key": "e\u{301}", "n": 2}));
        let mut out = Vec::new();
        report.write(&terminal(OutputMode::Table), &mut out).unwrap();
        assert_eq!(String::from_utf8(out).unwrap(), "KEY   N\n東京  1\ne\u{301}     2\n");
    }

    #[test]
    fn machine_modes() {
        assert_eq!(
            printed(OutputMode::Csv),
            "name,partitions,topic-id,replicas\norders,6,\"x,y\",\"1,2\"\n\"a\nb\",12,,\n"
        );
        assert_eq!(printed(OutputMode::Name), "orders\na\\nb\n");
        assert_eq!(printed(OutputMode::Jsonl).lines().count(), 2);
        let document: Value = serde_json::from_str(&printed(OutputMode::Json)).unwrap();
        assert_eq!(document["v"], 1);
        assert_eq!(document["command"], "topic list");
        assert_eq!(document["data"][0]["partitions"], 6);
        assert_eq!(document["errors"], json!([]));
    }
}
