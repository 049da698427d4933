//! Aligns a table whose rows arrive over time. The columns fit the rows that are written together, and never shrink.

use std::io::{self, Write};

use unicode_width::UnicodeWidthStr;

use super::{Column, Terminal, lines::write_line};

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
    /// Holds a row until the next `write`.
    pub(super) fn add(&mut self, cells: Vec<String>) {
        self.held_bytes += cells.iter().map(String::len).sum::<usize>();
        self.held.push(cells);
    }

    pub(super) fn is_full(&self) -> bool {
        self.held_bytes > MAX_HELD_BYTES
    }

    /// Writes the held rows. A terminal gets the header again when a column has grown, and a pipe gets it only once.
    pub(super) fn write(
        &mut self,
        columns: &[Column],
        terminal: &Terminal,
        out: &mut dyn Write,
    ) -> io::Result<()> {
        let widths = (0..columns.len()).map(|index| self.width_of(columns, index)).collect();
        // Takes the held rows and the old widths, and leaves only the new widths.
        let earlier = std::mem::replace(self, Self { widths, ..Self::default() });

        let columns: Vec<_> = columns.iter().collect();
        if earlier.widths.is_empty() || (terminal.stdout_is_terminal && earlier.widths != self.widths) {
            let headers: Vec<_> = columns.iter().map(|column| column.header.to_owned()).collect();
            write_line(out, &columns, &self.widths, &headers, terminal.color)?;
        }

        for cells in &earlier.held {
            write_line(out, &columns, &self.widths, cells, false)?;
        }
        Ok(())
    }

    /// The width that a column needs for the held rows.
    fn width_of(&self, columns: &[Column], index: usize) -> usize {
        let column = &columns[index];
        let current = self.widths.get(index).copied().unwrap_or(column.min_width.max(column.header.len()));

        let is_padded = column.is_right_aligned || index + 1 < columns.len();
        if !is_padded {
            return current;
        }

        let cell_widths = self.held.iter().map(|cells| cells[index].width());
        cell_widths.filter(|width| *width <= MAX_WIDTH).fold(current, usize::max)
    }
}
