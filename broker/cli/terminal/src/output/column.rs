//! The columns of a report, and the text of their cells.

use alluvium_formats::printable;
use serde_json::Value;

/// An output column: its header, the row field it shows, and its layout.
#[derive(Clone, Copy, Debug)]
pub struct Column {
    pub(super) header: &'static str,
    /// Separate from `header` because scripts depend on CSV headers staying stable.
    csv_header: &'static str,
    pub(super) field: &'static str,
    labels: &'static [(&'static str, &'static str)],
    pub(super) is_right_aligned: bool,
    pub(super) is_wide: bool,
    pub(super) is_optional: bool,
    pub(super) min_width: usize,
}

impl Column {
    /// A left-aligned column.
    pub const fn left(header: &'static str, field: &'static str) -> Self {
        Self {
            header,
            csv_header: header,
            field,
            labels: &[],
            is_right_aligned: false,
            is_wide: false,
            is_optional: false,
            min_width: 0,
        }
    }

    /// A right-aligned column, for numbers.
    pub const fn right(header: &'static str, field: &'static str) -> Self {
        Self { is_right_aligned: true, ..Self::left(header, field) }
    }

    /// Shows the column only in `wide` and `csv` output.
    pub const fn wide(mut self) -> Self {
        self.is_wide = true;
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
        self.min_width = width;
        self
    }

    pub(super) fn csv_header(&self) -> String {
        self.csv_header.to_lowercase()
    }

    /// A cell's unescaped text; empty for a null or missing field.
    pub(super) fn raw_cell(&self, row: &Value) -> String {
        let text_of = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);

        match row.get(self.field) {
            None | Some(Value::Null) => String::new(),
            Some(Value::Array(items)) => items.iter().map(text_of).collect::<Vec<_>>().join(","),
            Some(value) => text_of(value),
        }
    }

    /// A cell's text for display: `-` if empty, and with control characters escaped so that record data cannot move the
    /// cursor or break a line.
    pub(super) fn table_cell(&self, row: &Value) -> String {
        let raw = self.raw_cell(row);
        if raw.is_empty() {
            return "-".to_owned();
        }

        match self.labels.iter().find(|(value, _)| *value == raw) {
            Some((_, label)) => (*label).to_owned(),
            None => printable::line(&raw).into_owned(),
        }
    }
}
