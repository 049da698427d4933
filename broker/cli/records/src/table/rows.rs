//! Reads the rows of CSV with `csv_core`, which accepts unclosed and stray quotes, and so would change cells without an error.
//! Each quoted cell is therefore compared with its text in the file, which the `csv` crate's own reader does not expose.

use std::io::{self, BufRead};

use csv_core::{ReadFieldResult, Reader, ReaderBuilder};

const MAX_ROW_BYTES: usize = 100 << 20;
const MAX_CELLS: usize = 1 << 20;
const TOO_LONG: &str = "a row may have 100 MiB and 1,048,576 cells; is a quote never closed?";
const UNCLOSED: &str = "a quote that opens a cell of this row is never closed";
const STRAY: &str = "text follows the quote that closes a cell of this row: a quote is missing, or one inside a cell is not doubled";

pub struct Rows {
    reader: Reader,
    pub(super) separator: u8,
    /// Whether spaces before a cell, and after its closing quote, are layout.
    skips_spaces: bool,
    /// The line on which the last row began.
    pub(super) line: u64,
    next_line: u64,
    /// Whether the last byte was a carriage return, so that a line feed begins no further line.
    follows_return: bool,
    /// The last cell as the file has it.
    written: Vec<u8>,
}

impl Rows {
    pub fn new(separator: u8, skips_spaces: bool) -> Self {
        let reader = ReaderBuilder::new().delimiter(separator).build();
        Self {
            reader,
            separator,
            skips_spaces,
            line: 1,
            next_line: 1,
            follows_return: false,
            written: Vec::new(),
        }
    }

    /// The cells of the next row that is not empty. No row can be read after an error.
    pub fn next(&mut self, text: &mut impl BufRead) -> io::Result<Option<Vec<Vec<u8>>>> {
        if !self.find_row(text)? {
            return Ok(None);
        }

        let mut cells = Vec::new();
        let mut bytes_left = MAX_ROW_BYTES;
        while cells.len() < MAX_CELLS {
            let mut is_indented = false;
            while self.skips_spaces && text.fill_buf()?.starts_with(b" ") {
                text.consume(1);
                is_indented = true;
            }

            let (cell, is_last) = self.read_cell(text, &mut bytes_left)?;
            cells.push(self.checked(cell, is_indented).map_err(io::Error::other)?);
            if is_last {
                self.next_line += 1 + cells.iter().flatten().filter(|byte| **byte == b'\n').count() as u64;
                return Ok(Some(cells));
            }
        }
        Err(io::Error::other(TOO_LONG))
    }

    /// Skips and counts empty lines. Returns false at the end of the text.
    fn find_row(&mut self, text: &mut impl BufRead) -> io::Result<bool> {
        loop {
            self.line = self.next_line;
            let byte = text.fill_buf()?.first().copied();
            match byte {
                Some(b'\n') if self.follows_return => {}
                Some(b'\n' | b'\r') => self.next_line += 1,
                Some(b' ') if self.skips_spaces => {}
                _ => return Ok(byte.is_some()),
            }
            self.follows_return = byte == Some(b'\r');
            text.consume(1);
        }
    }

    /// Returns a cell, and whether it ends its row.
    fn read_cell(&mut self, text: &mut impl BufRead, bytes_left: &mut usize) -> io::Result<(Vec<u8>, bool)> {
        let mut cell = Vec::new();
        let mut output = [0; 128];
        self.written.clear();
        loop {
            let piece = text.fill_buf()?;
            let (result, read, length) = self.reader.read_field(piece, &mut output);
            self.written.extend_from_slice(&piece[..read]);
            cell.extend_from_slice(&output[..length]);
            text.consume(read);
            *bytes_left = bytes_left.checked_sub(read).ok_or_else(|| io::Error::other(TOO_LONG))?;

            match result {
                ReadFieldResult::InputEmpty | ReadFieldResult::OutputFull => {}
                ReadFieldResult::End => return Ok((cell, true)),
                ReadFieldResult::Field { record_end } => {
                    let terminator = self.written.pop_if(|_| read > 0);
                    self.follows_return = terminator == Some(b'\r');
                    return Ok((cell, record_end));
                }
            }
        }
    }

    /// Checks the quotes of the cell that was just read, and returns its text.
    fn checked(&self, mut cell: Vec<u8>, is_indented: bool) -> Result<Vec<u8>, &'static str> {
        let Some(mut rest) = self.written.strip_prefix(b"\"") else { return Ok(cell) };
        let after_quotes = loop {
            rest = rest.splitn(2, |byte| *byte == b'"').nth(1).ok_or(UNCLOSED)?;
            match rest.strip_prefix(b"\"") {
                Some(after_doubled) => rest = after_doubled,
                None => break rest,
            }
        };

        if after_quotes.iter().all(|byte| self.skips_spaces && *byte == b' ') {
            cell.truncate(cell.len() - after_quotes.len());
            return Ok(cell);
        }

        // Most programs write TSV without quoting, so the quotes in `"Heroes" (live)` are text.
        let is_text = (self.separator == b'\t' || is_indented)
            && !cell.iter().any(|byte| [self.separator, b'\r', b'\n'].contains(byte));
        if is_text { Ok(self.written.clone()) } else { Err(STRAY) }
    }
}
