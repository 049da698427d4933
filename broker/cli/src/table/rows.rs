//! Splits CSV into rows and cells. The `csv` crate would accept unclosed and stray quotes, and so change cells without an error.

use std::io::BufRead;

const MAX_ROW_BYTES: usize = 100 << 20;
const MAX_CELLS: usize = 1 << 16;
const UNCLOSED: &str = "a quote that opens a cell of this row is never closed";
const STRAY: &str = "text follows the quote that closes a cell of this row: a quote is missing, or one inside a cell is not doubled";

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Start,
    Bare,
    Quoted,
    /// After a quote that closes the cell, unless another follows.
    Quote,
    Closed,
}

pub(crate) struct Splitter {
    pub(super) separator: u8,
    /// Whether spaces before a cell, and after its closing quote, are layout.
    skips_spaces: bool,
    /// The line on which the next row begins.
    pub(super) line: u64,
    follows_return: bool,
}

impl Splitter {
    pub(crate) fn new(separator: u8, skips_spaces: bool) -> Self {
        Self { separator, skips_spaces, line: 1, follows_return: false }
    }

    /// The cells of the next row, which ends in `\n`, `\r\n` or `\r`. No row can be read after an error.
    pub(crate) fn next(&mut self, text: &mut impl BufRead) -> Result<Option<Vec<Vec<u8>>>, String> {
        let mut cells = Vec::new();
        let mut cell = Vec::new();
        let mut state = State::Start;
        let mut length = 0;
        loop {
            let piece = text.fill_buf().map_err(|it| it.to_string())?;
            let mut has_ended = piece.is_empty();
            match state {
                State::Quoted if has_ended || length > MAX_ROW_BYTES => return Err(UNCLOSED.to_owned()),
                State::Start if has_ended && cells.is_empty() => return Ok(None),
                _ => {}
            }
            let mut taken = 0;
            while !has_ended && taken < piece.len() {
                let byte = piece[taken];
                taken += 1;
                match (state, byte) {
                    (State::Quoted, b'"') => state = State::Quote,
                    (State::Quoted, _) => {
                        self.line += u64::from(byte == b'\n');
                        cell.push(byte);
                    }
                    (_, b'\n') if self.follows_return => {}
                    (_, b'\n' | b'\r') => has_ended = true,
                    _ if byte == self.separator => {
                        cells.push(std::mem::take(&mut cell));
                        state = State::Start;
                    }
                    (State::Bare, _) => cell.push(byte),
                    _ => state = self.at_edge(state, byte, &mut cell)?,
                }
                self.follows_return = byte == b'\r';
            }
            text.consume(taken);
            length += taken;
            if cells.len() >= MAX_CELLS || length > MAX_ROW_BYTES && state != State::Quoted {
                return Err(format!("a row may have {MAX_CELLS} cells and {} MiB", MAX_ROW_BYTES >> 20));
            }
            if has_ended {
                self.line += 1;
                cells.push(cell);
                return Ok(Some(cells));
            }
        }
    }

    /// Handles a byte at the start of a cell, or after a quote in a quoted cell.
    fn at_edge(&self, state: State, byte: u8, cell: &mut Vec<u8>) -> Result<State, &'static str> {
        let next = match (state, byte) {
            (State::Start, b' ') if self.skips_spaces => return Ok(State::Start),
            (State::Start, b'"') => return Ok(State::Quoted),
            (State::Start, _) => State::Bare,
            (State::Quote, b'"') => State::Quoted,
            // Most programs write TSV without quoting, so the quotes in `"Heroes" (live)` are text.
            (State::Quote, _) if self.separator == b'\t' && !cell.iter().any(|it| b"\t\r\n".contains(it)) => {
                let written = Vec::from_iter(cell.split(|it| *it == b'"')).join(&b"\"\""[..]);
                *cell = [&b"\""[..], &written[..], &b"\""[..]].concat();
                State::Bare
            }
            (_, b' ') if self.skips_spaces => return Ok(State::Closed),
            _ => return Err(STRAY),
        };
        cell.push(byte);
        Ok(next)
    }
}
