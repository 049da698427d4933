//! Aligns a table whose rows arrive over time. The columns fit the rows that are written together, and never shrink.

use std::io::{self, Write};

use unicode_width::UnicodeWidthStr;

use super::{Column, Terminal, write_line};

/// A longer cell does not widen its column, so that one record cannot push all others off the screen.
const MAX_WIDTH: usize = 80;
const MAX_HELD_BYTES: usize = 256 << 10;

#[derive(Default)]
pub(super) struct StreamedTable {
    /// Empty until the header is written.
    widths: Vec<usize>,
    held: Vec<Vec<String>>,
    held_bytes: usize,
}

impl StreamedTable {
    /// Holds a row until the next `write`. Returns whether that is due.
    pub(super) fn add(&mut self, cells: Vec<String>) -> bool {
        self.held_bytes += cells.iter().map(String::len).sum::<usize>();
        self.held.push(cells);
        self.held_bytes > MAX_HELD_BYTES
    }

    /// A terminal gets the header again when a column has grown. A pipe gets it only once.
    pub(super) fn write(
        &mut self,
        columns: &[Column],
        terminal: &Terminal,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let Self { widths: earlier, held, .. } = std::mem::take(self);
        let width = |(at, column): (usize, &Column)| {
            let least = earlier.get(at).copied().unwrap_or(column.width.max(column.header.len()));
            let is_padded = column.right || at + 1 < columns.len();
            if !is_padded {
                return least;
            }
            held.iter().map(|row| row[at].width()).filter(|width| *width <= MAX_WIDTH).fold(least, usize::max)
        };
        self.widths = columns.iter().enumerate().map(width).collect();
        let columns: Vec<_> = columns.iter().collect();
        if earlier.is_empty() || terminal.stdout_is_terminal && earlier != self.widths {
            let headers: Vec<_> = columns.iter().map(|column| column.header.to_owned()).collect();
            write_line(out, &columns, &self.widths, &headers, terminal.color)?;
        }
        held.iter().try_for_each(|cells| write_line(out, &columns, &self.widths, cells, false))
    }
}
