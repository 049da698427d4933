//! Command output: a complete report or a stream of rows, printed as a table, JSON, JSON lines, CSV or names.
//!
//! A row is a JSON object. A command collects its rows and failures in a `Report`, or, if its output is unbounded, prints
//! them one by one through a `RowStream`. Only data goes to stdout. In `json` mode, failures are in the document. In every
//! other mode, they go to stderr.
//!
//! This file has the output settings, and prints errors.

mod column;
mod lines;
mod progress;
mod report;
mod row_stream;
mod streamed_table;

use std::io::{self, IsTerminal, Write};

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use serde::Serialize;
use serde_json::Value;

pub use self::{column::Column, progress::Progress, report::Report, row_stream::RowStream};
use crate::error::CommandError;

/// Version of the top-level object of `-O json` output. Increment it only for changes that could break scripts.
const ENVELOPE_VERSION: u32 = 1;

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
    /// Whether to colour a stream.
    fn enabled(self, is_terminal: bool, env: &dyn Fn(&str) -> Option<String>) -> bool {
        match self {
            Self::Always => true,
            Self::Never => false,
            Self::Auto => {
                let is_forced = env("CLICOLOR_FORCE").is_some_and(|value| !value.is_empty() && value != "0");
                let is_disabled = env("NO_COLOR").is_some_and(|value| !value.is_empty());
                is_forced || (is_terminal && !is_disabled)
            }
        }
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

    /// Writes JSON. On a terminal, it escapes the characters that could move the cursor.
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
        let mut cell = column.raw_cell(row);
        if self.escapes_formulas
            && cell.starts_with(['=', '+', '-', '@', '\t', '\r'])
            && cell.parse::<f64>().is_err()
        {
            cell.insert(0, '\'');
        }

        if self.stdout_is_terminal { printable::line(&cell).into_owned() } else { cell }
    }
}

/// A count with its noun: `3 topics`, `1 topic`.
pub fn count_of(count: usize, noun: &str) -> String {
    match count {
        1 => format!("1 {noun}"),
        _ => format!("{count} {noun}s"),
    }
}

/// Reads an environment variable. Other code takes this function as a parameter, so that tests can replace it.
pub fn process_env(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixed_env(pairs: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> + use<> {
        let map: std::collections::HashMap<String, String> =
            pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        move |name| map.get(name).cloned()
    }

    pub(super) fn terminal(mode: OutputMode) -> Terminal {
        Terminal {
            mode,
            color: false,
            error_color: false,
            stdout_is_terminal: false,
            escapes_formulas: false,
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
