//! Judges rows that have more or fewer cells than the header.
//!
//! Under a header of three columns, `x,1,200,` has either a needless empty cell, or the number `1,200` and an empty last
//! column. The other rows decide: a number that is cut widens its row, and moves digits into a column that has none.
//! Such a row is *shifted*.
//!
//! `Widths::check` applies these rules in order:
//!
//! 1. A row with more cells than the header is rejected if a surplus cell has text, or if the row is shifted.
//! 2. A row with a possible cut gets a warning if it has surplus cells, is shifted, or has text beyond the named columns.
//! 3. A row with fewer cells than the header has named columns gets a warning.

use super::{Notes, csv::Header, numbers};

const CUT_NUMBER: &str = "a number that contains the separator needs quotes";

/// What the rows so far have shown.
#[derive(Default)]
pub(super) struct Widths {
    /// For each cell of the widest row, whether its column has had a number.
    has_numbers: Vec<bool>,
}

impl Widths {
    pub(super) fn observe(&mut self, cells: &[String]) {
        self.has_numbers.resize(self.has_numbers.len().max(cells.len()), false);
        for (seen, cell) in self.has_numbers.iter_mut().zip(cells) {
            *seen = *seen || (cell.ends_with(|last: char| last.is_ascii_digit()) && numbers::is_number(cell));
        }
    }

    /// Whether the row needs another to be compared with.
    pub(super) fn is_unsettled(&self, cells: &[String], header: &Header, separator: u8) -> bool {
        self.has_numbers.is_empty()
            && cells.len() > header.names.len()
            && possible_cuts(cells, separator).next().is_some()
    }

    /// Rejects a row whose cells do not fit the header, and warns about one that may not.
    pub(super) fn check(
        &self,
        cells: &[String],
        header: &Header,
        separator: u8,
        notes: &mut Notes,
    ) -> Result<(), String> {
        // `names` also covers the columns at the end that the file leaves unnamed: `a,b,` has 3 columns, and 2 are named.
        let columns = header.names.len();
        let named_columns = header.named;

        let has_text_from = |at: usize| cells.iter().skip(at).any(|cell| !cell.trim().is_empty());
        let counts = || format!("the row has {} cells, and the header {named_columns}", cells.len());
        let has_surplus_cells = cells.len() > columns;
        let is_shifted = self.is_shifted(cells, separator);

        if has_text_from(columns) || (has_surplus_cells && is_shifted) {
            let reason = if cells.iter().any(|cell| cell.starts_with(" \"")) {
                format!("{}; a quote counts only right after the separator", counts())
            } else if possible_cuts(cells, separator).next().is_some() {
                format!("{}; {CUT_NUMBER}", counts())
            } else {
                counts()
            };
            return Err(reason);
        }

        if (has_surplus_cells || is_shifted || has_text_from(named_columns))
            && let Some(at) = possible_cuts(cells, separator).last()
        {
            notes.warn("cut", || {
                format!("'{:.40},{:.40}' is taken as two cells; {CUT_NUMBER}", cells[at - 1], cells[at])
            });
        }

        if cells.len() < named_columns {
            notes.warn("short", || {
                format!("{}; here and below, missing cells at the end are taken as empty", counts())
            });
        }
        Ok(())
    }

    /// Whether cut numbers explain both why the row is the widest, and why it has digits where no other row has.
    fn is_shifted(&self, cells: &[String], separator: u8) -> bool {
        // The width of the widest other row, or 0 if none has been observed.
        let widest = self.has_numbers.len();
        let is_wider_than_others = widest > 0 && cells.len() > widest;

        // Each extra cell needs a possible cut, and one of the cuts must put digits into a column that has had no number.
        is_wider_than_others
            && possible_cuts(cells, separator).count() >= cells.len() - widest
            && possible_cuts(cells, separator).any(|at| self.has_numbers.get(at) != Some(&true))
    }
}

/// Where the separator may have cut a number in two: the index of each cell like the `200` of an unquoted `1,200`.
///
/// A cell that contains a comma had quotes, so it is whole.
fn possible_cuts(cells: &[String], separator: u8) -> impl Iterator<Item = usize> {
    (1..cells.len()).filter(move |at| {
        separator == b','
            && !cells[at - 1..=*at].iter().any(|cell| cell.contains(','))
            && numbers::may_be_cut(&cells[at - 1], &cells[*at])
    })
}
