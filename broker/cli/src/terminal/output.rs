//! Command output: a complete report or a stream of rows, printed as a table, JSON, JSON lines, CSV or names.
//!
//! ```text
//! command -> Report { columns, rows (JSON objects), failures } -> table | wide | json | jsonl | csv | name
//!         -> RowStream: the same modes, row by row, for commands with unbounded output
//! ```
//! Only data goes to stdout. In `json` failures are in the document, in every other mode they go to stderr.

mod streamed_table;

use std::{
    collections::BTreeMap,
    io::{self, IsTerminal, Write},
    time::Duration,
};

use alluvium_client::failure::{Exit, Failure, exit_of};
use alluvium_formats::printable;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde::Serialize;
use serde_json::Value;
use tokio::task::JoinHandle;
use unicode_width::UnicodeWidthStr;

use self::streamed_table::StreamedTable;
use crate::terminal::error::CommandError;

/// How results are printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputMode {
    /// Aligned columns.
    #[default]
    Table,
    /// Aligned columns, including rarely needed ones.
    Wide,
    /// One JSON document.
    Json,
    /// One JSON object per line.
    Jsonl,
    /// Comma-separated values with a header line.
    Csv,
    /// Only the first column, without a header.
    Name,
}

/// When to use colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ColorChoice {
    /// On a terminal, unless `NO_COLOR` is set; `CLICOLOR_FORCE` overrides both.
    #[default]
    Auto,
    /// Always.
    Always,
    /// Never.
    Never,
}

impl ColorChoice {
    /// Whether to colour a stream. `terminal` is true if the stream is a terminal.
    pub fn enabled(self, terminal: bool, env: &dyn Fn(&str) -> Option<String>) -> bool {
        let set = |name: &str| env(name).is_some_and(|value| !value.is_empty() && value != "0");
        match self {
            Self::Always => true,
            Self::Never => false,
            Self::Auto => set("CLICOLOR_FORCE") || (terminal && env("NO_COLOR").is_none_or(|v| v.is_empty())),
        }
    }
}

/// An output column: its header, the row field it shows, and its layout.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    header: &'static str,
    /// Separate from `header` because scripts depend on CSV headers staying stable.
    csv_header: &'static str,
    field: &'static str,
    labels: &'static [(&'static str, &'static str)],
    right: bool,
    wide: bool,
    is_optional: bool,
    width: usize,
}

impl Column {
    /// A left-aligned column.
    pub const fn left(header: &'static str, field: &'static str) -> Self {
        Self {
            header,
            csv_header: header,
            field,
            labels: &[],
            right: false,
            wide: false,
            is_optional: false,
            width: 0,
        }
    }

    /// A right-aligned column, for numbers.
    pub const fn right(header: &'static str, field: &'static str) -> Self {
        Self {
            header,
            csv_header: header,
            field,
            labels: &[],
            right: true,
            wide: false,
            is_optional: false,
            width: 0,
        }
    }

    /// Shows the column only in `wide` and `csv` output.
    pub const fn wide(mut self) -> Self {
        self.wide = true;
        self
    }

    /// Shows the column only in a report's tables, and only if a row has a value for it. JSON omits a null, and
    /// CSV the whole column, because scripts depend on the number of columns.
    pub const fn optional(mut self) -> Self {
        self.is_optional = true;
        self
    }

    /// Overrides the header in `csv` output.
    pub const fn in_csv(mut self, header: &'static str) -> Self {
        self.csv_header = header;
        self
    }

    /// Sets (value, label) pairs. Tables show the label; machine-readable modes keep the value.
    pub const fn labels(mut self, labels: &'static [(&'static str, &'static str)]) -> Self {
        self.labels = labels;
        self
    }

    /// Sets the column's minimum width in streamed tables.
    pub const fn at_least(mut self, width: usize) -> Self {
        self.width = width;
        self
    }
}

/// Version of the top-level object of `-O json` output. Increment it only for changes that could break scripts.
const ENVELOPE_VERSION: u32 = 1;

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

/// The result of a command.
#[derive(Debug)]
pub struct Report {
    command: &'static str,
    columns: Vec<Column>,
    rows: Vec<Value>,
    total: Option<Value>,
    sections: Vec<Self>,
    failures: Vec<Failure>,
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

    /// Adds a second table. `json` has its rows under the name of its command, and the modes for rows omit it.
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

    fn write(&self, terminal: &Terminal, out: &mut dyn Write) -> io::Result<()> {
        match terminal.mode {
            OutputMode::Table | OutputMode::Wide => {
                self.write_table(terminal.mode == OutputMode::Wide, terminal.color, out)?;
                for section in self.sections.iter().filter(|section| !section.rows.is_empty()) {
                    writeln!(out)?;
                    section.write(terminal, out)?;
                }
                Ok(())
            }
            OutputMode::Json => {
                let envelope = Envelope {
                    v: ENVELOPE_VERSION,
                    command: self.command,
                    data: &self.rows,
                    total: self.total.as_ref(),
                    sections: self
                        .sections
                        .iter()
                        .map(|section| (section.command, &section.rows[..]))
                        .collect(),
                    errors: &self.failures,
                };
                terminal.write_json(out, &envelope)?;
                writeln!(out)
            }
            OutputMode::Jsonl => {
                for row in &self.rows {
                    terminal.write_json(out, row)?;
                    writeln!(out)?;
                }
                Ok(())
            }
            OutputMode::Csv => {
                let columns: Vec<&Column> =
                    self.columns.iter().filter(|column| !column.is_optional).collect();
                write_csv(out, columns.iter().map(|column| column.csv_header.to_lowercase()))?;
                for row in &self.rows {
                    write_csv(out, columns.iter().map(|column| terminal.csv_cell(row, column)))?;
                }
                Ok(())
            }
            OutputMode::Name => {
                for row in &self.rows {
                    if let Some(column) = self.columns.first() {
                        writeln!(out, "{}", printable::line(&raw_cell(row, column)))?;
                    }
                }
                Ok(())
            }
        }
    }

    fn write_table(&self, wide: bool, color: bool, out: &mut dyn Write) -> io::Result<()> {
        if self.rows.is_empty() && !self.failures.is_empty() {
            return Ok(());
        }
        let has_value = |column: &Column| self.rows.iter().any(|row| !row[column.field].is_null());
        let mut columns: Vec<&Column> = self.columns.iter().filter(|column| wide || !column.wide).collect();
        columns.retain(|column| !column.is_optional || has_value(column));
        let mut cells: Vec<Vec<String>> = self
            .rows
            .iter()
            .map(|row| columns.iter().map(|column| table_cell(row, column)).collect())
            .collect();
        if let Some(total) = &self.total {
            let sums = columns.iter().skip(1).map(|column| raw_cell(total, column));
            cells.push(std::iter::once("TOTAL".to_owned()).chain(sums).collect());
        }
        let widths: Vec<usize> = columns
            .iter()
            .enumerate()
            .map(|(index, column)| {
                cells.iter().map(|row| row[index].width()).chain([column.header.len()]).max().unwrap_or(0)
            })
            .collect();
        let headers: Vec<String> = columns.iter().map(|column| column.header.to_owned()).collect();
        write_line(out, &columns, &widths, &headers, color)?;
        for row in &cells {
            write_line(out, &columns, &widths, row, false)?;
        }
        Ok(())
    }
}

/// Writes one line of a table, without trailing blanks.
fn write_line(
    out: &mut dyn Write,
    columns: &[&Column],
    widths: &[usize],
    cells: &[String],
    bold: bool,
) -> io::Result<()> {
    let mut line = String::new();
    for (index, cell) in cells.iter().enumerate() {
        let padding = || std::iter::repeat_n(' ', widths[index].saturating_sub(cell.width()));
        if index > 0 {
            line.push_str("  ");
        }
        if columns[index].right {
            line.extend(padding());
        }
        line.push_str(cell);
        // The last cell is often a whole record, which would take long to measure.
        if !columns[index].right && index + 1 < cells.len() {
            line.extend(padding());
        }
    }
    let line = line.trim_end();
    if bold { writeln!(out, "\x1b[1m{line}\x1b[0m") } else { writeln!(out, "{line}") }
}

/// A cell's unescaped text; empty for a null or missing field.
fn raw_cell(row: &Value, column: &Column) -> String {
    match row.get(column.field) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(Value::Array(items)) => items
            .iter()
            .map(|item| item.as_str().map_or_else(|| item.to_string(), str::to_owned))
            .collect::<Vec<_>>()
            .join(","),
        Some(other) => other.to_string(),
    }
}

/// A cell's text for display: `-` if empty, and with control characters escaped so that record data cannot move the
/// cursor or break a line.
fn table_cell(row: &Value, column: &Column) -> String {
    let raw = raw_cell(row, column);
    if raw.is_empty() {
        return "-".to_owned();
    }
    match column.labels.iter().find(|(value, _)| *value == raw) {
        Some((_, label)) => (*label).to_owned(),
        None => printable::line(&raw).into_owned(),
    }
}

/// Writes one line of CSV (RFC 4180, but lines end in LF).
fn write_csv(out: &mut dyn Write, cells: impl Iterator<Item = String>) -> io::Result<()> {
    let line: Vec<String> = cells
        .map(|cell| {
            if cell.contains([',', '"', '\n', '\r']) {
                format!("\"{}\"", cell.replace('"', "\"\""))
            } else {
                cell
            }
        })
        .collect();
    writeln!(out, "{}", line.join(","))
}

/// Prints rows incrementally. `json` output is a valid document even if the command fails, provided that `finish` is
/// called.
pub struct RowStream<'a> {
    columns: Vec<Column>,
    terminal: &'a Terminal,
    out: Box<dyn Write + 'a>,
    table: StreamedTable,
    rows: u64,
    failures: Vec<Failure>,
}

impl<'a> RowStream<'a> {
    /// Starts a stream on stdout.
    pub fn start(
        command: &'static str,
        columns: &[Column],
        terminal: &'a Terminal,
    ) -> Result<Self, CommandError> {
        Self::start_on(
            command,
            columns,
            terminal,
            Box::new(io::BufWriter::with_capacity(1 << 16, io::stdout())),
        )
    }

    fn start_on(
        command: &'static str,
        columns: &[Column],
        terminal: &'a Terminal,
        mut out: Box<dyn Write + 'a>,
    ) -> Result<Self, CommandError> {
        let columns: Vec<Column> = columns
            .iter()
            .filter(|column| !column.is_optional && (terminal.mode != OutputMode::Table || !column.wide))
            .copied()
            .collect();
        match terminal.mode {
            OutputMode::Json => {
                let command = Value::from(command);
                write!(out, "{{\"v\":{ENVELOPE_VERSION},\"command\":{command},\"data\":[")?;
            }
            OutputMode::Csv => {
                write_csv(&mut out, columns.iter().map(|column| column.csv_header.to_lowercase()))?
            }
            OutputMode::Table | OutputMode::Wide | OutputMode::Jsonl | OutputMode::Name => {}
        }
        Ok(Self { columns, terminal, out, table: StreamedTable::default(), rows: 0, failures: Vec::new() })
    }

    pub fn row(&mut self, row: &Value) -> Result<(), CommandError> {
        match self.terminal.mode {
            OutputMode::Json => {
                self.out.write_all(if self.rows == 0 { b"\n" } else { b",\n" })?;
                self.terminal.write_json(&mut self.out, row)?;
            }
            OutputMode::Jsonl => {
                self.terminal.write_json(&mut self.out, row)?;
                self.out.write_all(b"\n")?;
            }
            OutputMode::Csv => {
                write_csv(
                    &mut self.out,
                    self.columns.iter().map(|column| self.terminal.csv_cell(row, column)),
                )?;
            }
            OutputMode::Table | OutputMode::Wide => {
                if self.table.add(self.columns.iter().map(|column| table_cell(row, column)).collect()) {
                    self.flush()?;
                }
            }
            OutputMode::Name => {
                if let Some(column) = self.columns.first() {
                    writeln!(self.out, "{}", printable::line(&raw_cell(row, column)))?;
                }
            }
        }
        self.rows += 1;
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
            self.out.write_all(if self.rows == 0 { b"],\"errors\":" } else { b"\n],\"errors\":" })?;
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

/// Output settings for stdout and stderr.
#[derive(Clone, Copy, Debug)]
pub struct Terminal {
    pub mode: OutputMode,
    /// Whether stdout gets colour.
    pub color: bool,
    /// Whether stderr gets colour.
    pub error_color: bool,
    pub stdout_is_terminal: bool,
    /// Whether to escape CSV cells that a spreadsheet would evaluate as formulas (`--escape-formulas`).
    pub escapes_formulas: bool,
}

impl Terminal {
    /// Decides separately for stdout and stderr whether to use colour.
    pub fn new(mode: OutputMode, color: ColorChoice, env: &dyn Fn(&str) -> Option<String>) -> Self {
        Self {
            mode,
            color: color.enabled(io::stdout().is_terminal(), env),
            error_color: color.enabled(io::stderr().is_terminal(), env),
            stdout_is_terminal: io::stdout().is_terminal(),
            escapes_formulas: false,
        }
    }

    /// Whether the output is for people, not for programs.
    pub fn is_table(&self) -> bool {
        matches!(self.mode, OutputMode::Table | OutputMode::Wide)
    }

    fn write_json(&self, out: &mut dyn Write, value: &impl Serialize) -> io::Result<()> {
        if self.stdout_is_terminal {
            out.write_all(printable::json(&serde_json::to_string(value)?).as_bytes())
        } else {
            Ok(serde_json::to_writer(out, value)?)
        }
    }

    /// Returns a CSV cell's text. Control characters are escaped only if stdout is a terminal. Text that looks like a
    /// spreadsheet formula is escaped only with `--escape-formulas`.
    fn csv_cell(&self, row: &Value, column: &Column) -> String {
        let mut cell = raw_cell(row, column);
        if self.escapes_formulas
            && cell.starts_with(['=', '+', '-', '@', '\t', '\r'])
            && cell.parse::<f64>().is_err()
        {
            cell.insert(0, '\'');
        }
        if self.stdout_is_terminal { printable::line(&cell).into_owned() } else { cell }
    }

    /// Prints a failure and its hint to stderr.
    pub fn print_failure(&self, failure: &Failure) {
        let message = failure.to_string();
        let message = printable::message(&message);
        let mut text = if self.error_color {
            format!("\x1b[1;31merror:\x1b[0m {message}\n")
        } else {
            format!("error: {message}\n")
        };
        if let Some(hint) = &failure.hint {
            text.push_str("  try: ");
            text.push_str(&printable::message(hint));
            text.push('\n');
        }
        // Ignore write errors: stderr may be closed.
        let _ = io::stderr().write_all(text.as_bytes());
    }

    /// Prints a warning to stderr.
    pub fn warn(&self, text: &str) {
        // Ignore write errors: stderr may be closed.
        let _ = writeln!(io::stderr(), "warning: {}", printable::message(text));
    }

    /// Prints a command's fatal error in the current output mode, and returns the exit status.
    pub fn end(&self, command: &'static str, error: &CommandError) -> Exit {
        match error {
            CommandError::Failure(failure) => {
                if self.mode == OutputMode::Json {
                    let mut report = Report::new(command, &[]);
                    report.fail(failure.clone());
                    let mut out = io::stdout().lock();
                    let _ = report.write(self, &mut out).and_then(|()| out.flush());
                } else {
                    self.print_failure(failure);
                }
                failure.exit()
            }
            CommandError::OutputClosed => Exit::Success,
            CommandError::Output(_) => {
                self.print_failure(&Failure::local(Exit::Failed, "OUTPUT", "stdout", error.to_string()));
                Exit::Failed
            }
        }
    }
}

/// A count with its noun: `3 topics`, `1 topic`.
pub fn count_of(count: usize, noun: &str) -> String {
    match count {
        1 => format!("1 {noun}"),
        _ => format!("{count} {noun}s"),
    }
}

/// A progress indicator on stderr. It appears after one second, only on a terminal, and is cleared on drop.
pub struct Progress {
    bar: ProgressBar,
    shows: Option<JoinHandle<()>>,
}

impl Progress {
    /// `template` uses the syntax of the `indicatif` crate.
    pub fn start(template: &str) -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style);
        }
        let shown = bar.clone();
        let shows = io::stderr().is_terminal().then(|| {
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(1)).await;
                shown.set_draw_target(ProgressDrawTarget::stderr());
                shown.enable_steady_tick(Duration::from_millis(200));
            })
        });
        Self { bar, shows }
    }

    pub fn at(&self, position: u64) {
        self.bar.set_position(position);
    }

    /// Sets the position at which the work is complete.
    pub fn ends_at(&self, length: u64) {
        self.bar.set_length(length);
    }

    /// Hides the indicator while `print` writes to the terminal.
    pub fn hidden<T>(&self, print: impl FnOnce() -> T) -> T {
        self.bar.suspend(print)
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(shows) = &self.shows {
            shows.abort();
        }
        self.bar.finish_and_clear();
    }
}

/// Reads an environment variable. Other code takes this function as a parameter, so that tests can replace it.
pub fn process_env(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// An environment in memory, for tests.
#[cfg(test)]
pub(crate) fn fixed_env(pairs: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> + use<> {
    let map: std::collections::HashMap<String, String> =
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    move |name| map.get(name).cloned()
}

#[cfg(test)]
mod tests {
    use alluvium_protocol::ErrorCode;
    use serde_json::json;

    use super::*;

    fn terminal(mode: OutputMode) -> Terminal {
        Terminal {
            mode,
            color: false,
            error_color: false,
            stdout_is_terminal: false,
            escapes_formulas: false,
        }
    }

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

    #[test]
    fn colour_rules() {
        let auto = ColorChoice::Auto;
        assert!(auto.enabled(true, &fixed_env(&[])));
        assert!(!auto.enabled(false, &fixed_env(&[])));
        assert!(!auto.enabled(true, &fixed_env(&[("NO_COLOR", "1")])));
        assert!(auto.enabled(false, &fixed_env(&[("CLICOLOR_FORCE", "1"), ("NO_COLOR", "1")])));
        assert!(!auto.enabled(false, &fixed_env(&[("CLICOLOR_FORCE", "0")])));
        assert!(ColorChoice::Always.enabled(false, &fixed_env(&[("NO_COLOR", "1")])));
        assert!(!ColorChoice::Never.enabled(true, &fixed_env(&[("CLICOLOR_FORCE", "1")])));
    }
}
