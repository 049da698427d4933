//! Reads offsets from the lines of a table, with or without a header.
//!
//! Each line goes through these steps:
//!
//! 1. `split` divides it into fields. Empty lines and remarks are skipped.
//! 2. A line that names a topic, a partition and an offset column is a header, unless the file began with a row.
//! 3. Any other line is a row. Without a header, it must be `TOPIC PARTITION OFFSET`, perhaps with `GROUP` in front.
//! 4. A row is rejected if a thousands separator may have *cut* a number into two fields. After `orders,1,7`, the row
//!    `orders,0,"1,200"` has the offset 1200, and `orders,0,1,200` is an error.
//! 5. Under a header, a row without an offset is skipped. A partition of a group may have only one offset.
//!
//! Spreadsheets pad lines with empty fields at the end. A line's *width* leaves those out, and its *padded width* counts
//! them: `orders,0,7,,` has a width of 3 and a padded width of 5.

use alluvium_cli_records::table::{
    numbers::{Mark, Number, are_digits, may_be_cut},
    rows::Rows,
};
use alluvium_client::TopicPartition;

use super::OffsetsOfGroups;

/// What the lines so far have shown about a table's layout.
#[derive(Default)]
pub(super) struct Table {
    header: Option<Header>,
    first_row: Option<Columns>,
}

#[derive(Clone, Copy)]
struct Header {
    columns: Columns,
    separator: u8,
}

impl Table {
    /// Adds the offset of a row to `groups`. The line may also be a header, a remark or empty.
    pub(super) fn add_line(&mut self, line: &str, groups: &mut OffsetsOfGroups) -> Result<(), String> {
        let (separator, fields) = split(line, self.header.map(|header| header.separator))?;
        if width_of(&fields) == 0 || is_remark(line) {
            return Ok(());
        }

        // A header may come again, because kafka-consumer-groups prints a table for each group.
        let may_be_header = self.first_row.is_none() || self.header.is_some();
        if may_be_header && let Some(columns) = Columns::of_headers(&fields) {
            self.header = Some(Header { columns, separator });
            return Ok(());
        }
        self.add_row(line, separator, &fields, groups)
    }

    fn add_row(
        &mut self,
        line: &str,
        separator: u8,
        fields: &[String],
        groups: &mut OffsetsOfGroups,
    ) -> Result<(), String> {
        let invalid = || format!("'{:.200}' is not TOPIC PARTITION OFFSET", line.trim());
        let columns = match self.header {
            Some(header) => header.columns,
            None => Columns::of_fields(fields).ok_or_else(invalid)?,
        };

        // After rows with three columns, `orders,0,1,200` has a cut offset. It does not name the group `orders` and
        // the topic `0`.
        let first_row = self.first_row.get_or_insert(columns);
        let is_shifted = first_row.width < columns.width && are_digits(&fields[1]);
        if is_shifted || may_have_cut_number(fields, columns, separator) {
            return Err(format!(
                "'{:.200}' does not have the columns of the first line; write numbers without separators",
                line.trim()
            ));
        }

        // Skip partitions with no committed offset, which tables show as empty or `-`.
        let lacks_offset = fields.get(columns.offset).is_none_or(|text| text.is_empty() || text == "-");
        if self.header.is_some() && lacks_offset {
            return Ok(());
        }

        let field = |index: usize| match fields.get(index) {
            Some(text) if !text.is_empty() => Ok(text.as_str()),
            _ => Err(invalid()),
        };
        let number = |index: usize| whole_number(field(index)?, separator)?.ok_or_else(invalid);
        let partition = TopicPartition {
            topic: field(columns.topic)?.into(),
            partition: number(columns.partition)?.try_into().map_err(|_| invalid())?,
        };
        let group = columns.group.map(field).transpose()?.map(str::to_owned);
        let offset = number(columns.offset)?;

        if groups.entry(group).or_default().insert(partition.clone(), offset).is_some() {
            return Err(format!("{partition} is listed twice"));
        }
        Ok(())
    }
}

/// Column indexes in an offsets file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Columns {
    group: Option<usize>,
    topic: usize,
    partition: usize,
    offset: usize,
    /// The width of the header, or of the row itself if there is none.
    width: usize,
    /// The padded width of the header, or `width` if there is none.
    padded_width: usize,
}

impl Columns {
    /// Finds the columns from a header line, as written by this CLI, Kafka's tools or a spreadsheet.
    fn of_headers(fields: &[String]) -> Option<Self> {
        let names: Vec<String> =
            fields.iter().map(|field| field.to_lowercase().replace(['-', '_', ' '], "")).collect();
        let find =
            |wanted: &[&str]| wanted.iter().find_map(|wanted| names.iter().position(|name| name == wanted));
        Some(Self {
            group: find(&["group", "groupid"]),
            topic: find(&["topic"])?,
            partition: find(&["partition"])?,
            offset: find(&["offset", "newoffset", "committed", "committedoffset", "currentoffset"])?,
            width: width_of(fields),
            padded_width: fields.len(),
        })
    }

    /// Infers the columns from the field count, for a file without a header.
    fn of_fields(fields: &[String]) -> Option<Self> {
        match width_of(fields) {
            3 => Some(Self { group: None, topic: 0, partition: 1, offset: 2, width: 3, padded_width: 3 }),
            4 => Some(Self { group: Some(0), topic: 1, partition: 2, offset: 3, width: 4, padded_width: 4 }),
            _ => None,
        }
    }
}

/// Whether the line is Excel's declaration of the separator, or a note of kafka-consumer-groups.
fn is_remark(line: &str) -> bool {
    let declares_separator = line.len() == "sep=;".len() && line.starts_with("sep=");
    declares_separator || line.starts_with("Consumer group '")
}

/// The number of fields, without the empty ones at the end.
fn width_of(fields: &[String]) -> usize {
    fields.iter().rposition(|field| !field.is_empty()).map_or(0, |last| last + 1)
}

/// A line's separator and its fields. The separator is the first of these that fits:
///
/// 1. the header's, because a field's text may contain the others;
/// 2. `;`, `,` or a tab, in this order;
/// 3. `:`, if the line is one word;
/// 4. whitespace, for which `b' '` stands.
fn split(line: &str, header_separator: Option<u8>) -> Result<(u8, Vec<String>), String> {
    let words: Vec<_> = line.split_ascii_whitespace().map(str::to_owned).collect();
    let mut candidates = header_separator.into_iter().chain(*b";,\t");

    if let Some(separator) = candidates.find(|candidate| separates(*candidate, line, &words))
        && separator != b' '
    {
        let skips_spaces = true;
        let row = Rows::new(separator, skips_spaces).next(&mut line.as_bytes());
        let cells = row.map_err(|error| error.to_string())?.unwrap_or_default();
        let fields = cells.iter().map(|cell| String::from_utf8_lossy(cell).trim().to_owned());
        return Ok((separator, fields.collect()));
    }

    match words.len() {
        // ASCII whitespace gives enough fields, so a no-break space is a thousands separator and stays in its field.
        3.. => Ok((b' ', words)),
        // kafka-get-offsets prints `orders:0:42`.
        1 => Ok((b':', words[0].split(':').map(str::to_owned).collect())),
        // ASCII whitespace gives too few fields, so no-break spaces divide them too.
        _ => Ok((b' ', line.split_whitespace().map(str::to_owned).collect())),
    }
}

/// Whether `separator` is what divides the fields of `line`. `words` are the line's parts between ASCII whitespace.
///
/// A row has at least three fields, so the separator must occur at least twice outside quotes.
fn separates(separator: u8, line: &str, words: &[String]) -> bool {
    if separator == b' ' {
        // `orders, 0, 42` has three words too. Only the first two are searched, because an offset may be `1,200`.
        let has_other_separator = || line.contains('\t') || words[..2].concat().contains([',', ';']);
        return words.len() >= 3 && !has_other_separator();
    }

    let outside_quotes = line.split('"').step_by(2).collect::<Vec<_>>().join("\"").into_bytes();
    let count = outside_quotes.iter().filter(|byte| **byte == separator).count();

    // The commas in `orders 0 1,200,000` separate no fields.
    let is_comma_in_number = |bytes: &&[u8]| matches!(bytes, [b'0'..=b'9', b',', b'0'..=b'9']);
    let commas_in_numbers = outside_quotes.windows(3).filter(is_comma_in_number).count();
    let are_thousands = separator == b',' && count == commas_in_numbers && words.len() >= 3;

    // A spreadsheet may write an empty row as a lone separator.
    let is_empty_row = count == 1 && line.trim().len() == 1;
    (count >= 2 && !are_thousands) || is_empty_row
}

/// Whether the row has more fields than the header names, and the reason may be a cut in the offset or a number before it.
fn may_have_cut_number(fields: &[String], columns: Columns, separator: u8) -> bool {
    // Such a cut moves digits into the field after the offset's.
    let after_offset = fields.get(columns.offset + 1);
    let digits_follow_offset =
        after_offset.is_some_and(|field| field.starts_with(|first: char| first.is_ascii_digit()));
    let has_surplus_fields = fields.len() > columns.width;
    if !digits_follow_offset || !has_surplus_fields {
        return false;
    }

    match separator {
        // A surplus field has text: `orders,0,1,200` under `topic,partition,offset`.
        b',' if width_of(fields) > columns.width => true,
        // The surplus fields are empty: `orders,0,1,200,` under `topic,partition,offset,lag`. They are only padding if the
        // header has as many.
        b',' => fields.len() != columns.padded_width && is_cut_at_thousands(&fields[columns.offset..]),
        // The last column may be text with spaces, so surplus words are suspect only if there is a number from that column
        // on: `orders 0 1 200` under `TOPIC PARTITION OFFSET`.
        b' ' => {
            let has_trailing_number = fields[columns.width - 1..].iter().any(|field| are_digits(field));
            let through_field_after_offset = &fields[..=columns.offset + 1];
            has_trailing_number && through_field_after_offset.windows(2).any(is_cut_at_thousands)
        }
        // The other separators do not occur in numbers.
        _ => false,
    }
}

/// Whether the first two fields may be one number that was divided at a thousands separator.
fn is_cut_at_thousands(fields: &[String]) -> bool {
    let before = &fields[0];
    let after = &fields[1];
    may_be_cut(before, after) && after.split(['.', ',']).next().is_some_and(|digits| digits.len() == 3)
}

/// Reads `1200`, `1,200`, `1.200` or `1200.0`. Returns `None` for any other text, and fails if it is ambiguous.
fn whole_number(text: &str, separator: u8) -> Result<Option<i64>, String> {
    // A number with an exponent has probably been rounded.
    if text.contains(['e', 'E']) {
        return Ok(None);
    }

    // A `Mark` is the decimal separator. If the text is a whole number with either, prefer the one that spreadsheets use
    // with this field separator.
    let usual = Mark::usual_with(separator);
    let read = |mark| Number::parse(text, mark)?.whole();
    let number = match (read(Mark::Point), read(Mark::Comma)) {
        (Some(_), Some(_)) if text.contains(usual.thousands()) => read(usual),
        (Some(by_point), Some(by_comma)) if by_point != by_comma => {
            return Err(format!("'{text}' may mean {by_point} or {by_comma}; write it without a separator"));
        }
        (by_point, by_comma) => by_point.or(by_comma),
    };
    Ok(number.and_then(|number| i64::try_from(number).ok()).filter(|number| *number >= 0))
}
