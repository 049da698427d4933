//! Writes single lines of the output modes `table`, `csv` and `name`, for reports and streams alike.

use std::io::{self, Write};

use alluvium_formats::printable;
use serde_json::Value;
use unicode_width::UnicodeWidthStr;

use super::Column;

/// Writes one line of a table, without trailing blanks.
pub(super) fn write_line(
    out: &mut dyn Write,
    columns: &[&Column],
    widths: &[usize],
    cells: &[String],
    is_bold: bool,
) -> io::Result<()> {
    let mut line = String::new();
    for (index, cell) in cells.iter().enumerate() {
        if index > 0 {
            line.push_str("  ");
        }

        let padding = || std::iter::repeat_n(' ', widths[index].saturating_sub(cell.width()));
        if columns[index].is_right_aligned {
            line.extend(padding());
            line.push_str(cell);
        } else {
            line.push_str(cell);
            // The last cell is often a whole record, which would take long to measure.
            if index + 1 < cells.len() {
                line.extend(padding());
            }
        }
    }

    let line = line.trim_end();
    if is_bold { writeln!(out, "\x1b[1m{line}\x1b[0m") } else { writeln!(out, "{line}") }
}

/// Writes one line of CSV (RFC 4180, but lines end in LF).
pub(super) fn write_csv(out: &mut dyn Write, cells: impl Iterator<Item = String>) -> io::Result<()> {
    let cells: Vec<String> = cells.map(quoted_for_csv).collect();
    writeln!(out, "{}", cells.join(","))
}

/// Writes a row's first cell.
pub(super) fn write_name(out: &mut dyn Write, columns: &[Column], row: &Value) -> io::Result<()> {
    let Some(column) = columns.first() else { return Ok(()) };
    writeln!(out, "{}", printable::line(&column.raw_cell(row)))
}

fn quoted_for_csv(cell: String) -> String {
    if cell.contains([',', '"', '\n', '\r']) { format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell }
}
