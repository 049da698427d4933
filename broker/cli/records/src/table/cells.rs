//! Converts a cell to the JSON for its field's type. A value is converted exactly, or with a note, or not at all.
//!
//! A type has one or more *branches*, as a union does, and the first that accepts the cell is used. A cell such as `1,200` or
//! `2/1/2024` depends on a *convention*: the decimal separator (`Mark`), or the `Order` of day and month. `Evidence` collects
//! the conventions that unambiguous cells have shown, for each column and for the whole file.

mod numeric;
mod temporal;

use alluvium_schemas::fields::{FieldType, Kind, Presence};
use serde_json::{Value, value::RawValue};

use super::{
    Notes, TableArgs,
    convention::{Convention, Evidence, FirstUse, Reading},
    dates::{Order, Written, has_points},
    numbers::{Mark, Number},
};

pub(super) enum CellError {
    Invalid(String),
    /// The cell is ambiguous, and a later row may settle it.
    Unsettled,
}

/// `None` if the text is not a value of the type.
type Converted<T = String> = Result<Option<T>, CellError>;

/// What all columns share.
pub(super) struct Context {
    arguments: TableArgs,
    /// The decimal separator that goes with the file's field separator.
    usual_mark: Mark,
    marks: Evidence<Mark>,
    orders: Evidence<Order>,
    /// False once no further row can be read to settle the current one.
    pub(super) can_read_ahead: bool,
    pub(super) notes: Notes,
}

impl Context {
    pub(super) fn new(arguments: TableArgs, usual_mark: Mark, notes: Notes) -> Self {
        Self {
            arguments,
            usual_mark,
            marks: Evidence::default(),
            orders: Evidence::default(),
            can_read_ahead: true,
            notes,
        }
    }
}

/// Converts the cells of one column.
pub(super) struct Converter {
    /// The column's position in a row.
    pub(super) at: usize,
    /// Such as `column 'id'`.
    label: String,
    field_type: FieldType,
    marks: Evidence<Mark>,
    /// Index 0 is for dates such as `2/1/2024`, and 1 for dates with points, `2.1.2024`, which usually have the day first.
    orders: [Evidence<Order>; 2],
}

impl Converter {
    pub(super) fn new(at: usize, label: String, mut field_type: FieldType) -> Self {
        // The branch that changes a cell least comes first.
        field_type.branches.sort_by_key(|branch| match branch.kind {
            Kind::Text | Kind::NonEmptyText if branch.wrapper.is_none() => 0,
            Kind::Enum(_) => 1,
            Kind::Integer(_) => 2,
            Kind::Double | Kind::Decimal => 3,
            Kind::Boolean => 5,
            _ => 4,
        });
        Self { at, label, field_type, marks: Evidence::default(), orders: Default::default() }
    }

    pub(super) fn has_dates(&self) -> bool {
        self.field_type.branches.iter().any(|branch| temporal::has_date(&branch.kind))
    }

    /// Records the convention that a cell shows, without converting it. Returns whether that is new for the column.
    pub(super) fn observe(&mut self, text: &str, line: u64, context: &mut Context) -> bool {
        if self.has_dates()
            && let Reading::Only(order, _) = Reading::of(|order| Written::parse(text.trim(), order))
        {
            context.orders.add(order, line);
            return self.orders[usize::from(has_points(text))].add(order, line);
        }

        if self.field_type.branches.iter().any(|branch| numeric::is_numeric(&branch.kind))
            && let Reading::Only(mark, _) = Reading::of(|mark| Number::parse(text.trim(), mark))
        {
            context.marks.add(mark, line);
            return self.marks.add(mark, line);
        }
        false
    }

    /// The JSON for a cell, or `None` to leave its field out.
    pub(super) fn json(
        &mut self,
        text: Option<&str>,
        context: &mut Context,
    ) -> Result<Option<String>, CellError> {
        let mut cell = self.cell(text.unwrap_or_default(), context);
        let field_type = cell.field_type;
        if let Some(text) = text {
            for branch in &field_type.branches {
                match (cell.convert(text, &branch.kind)?, &branch.wrapper) {
                    (Some(json), Some(key)) => return Ok(Some(format!("{{{}:{json}}}", quoted(key)))),
                    (Some(json), None) => return Ok(Some(json)),
                    (None, _) => {}
                }
            }
        }

        // No branch takes the text. An empty cell may still stand for a missing value.
        match field_type.presence {
            _ if !cell.text.is_empty() => Err(cell.mismatch()),
            _ if field_type.is_nullable => Ok(Some("null".to_owned())),
            Presence::Optional => Ok(None),
            Presence::Defaulted => {
                cell.note("default", || "so the field gets its default value".to_owned());
                Ok(None)
            }
            Presence::Required => Err(cell.invalid("but the schema requires a value")),
        }
    }

    /// A record's timestamp. `None` stands for the current time.
    pub(super) fn timestamp_ms(&mut self, text: Option<&str>, context: &mut Context) -> Converted<i64> {
        let allows_missing = context.arguments.allow_missing_timestamps;
        let mut cell = self.cell(text.unwrap_or_default(), context);
        if !cell.text.is_empty() {
            cell.timestamp_ms()?.map(Some).ok_or_else(|| cell.mismatch())
        } else if allows_missing {
            Ok(None)
        } else {
            Err(cell.invalid(
                "but it is the timestamp; --allow-missing-timestamps gives such records the current time",
            ))
        }
    }

    fn cell<'a>(&'a mut self, text: &'a str, context: &'a mut Context) -> Cell<'a> {
        let Self { at, label, field_type, marks, orders } = self;
        Cell { text: text.trim(), at: *at, label, field_type, marks, orders, context }
    }
}

/// A cell, with the state of its column.
struct Cell<'a> {
    /// Without spaces around it.
    text: &'a str,
    at: usize,
    label: &'a str,
    field_type: &'a FieldType,
    marks: &'a mut Evidence<Mark>,
    orders: &'a mut [Evidence<Order>; 2],
    context: &'a mut Context,
}

/// How to read an ambiguous cell if its column has shown no convention.
enum Fallback<C> {
    /// The standard notation, which needs no note.
    Standard(C),
    /// Guess this at once, with a note.
    Customary(C),
    /// Read ahead. If no row decides, guess this, or fail if it is `None`.
    ReadAhead(Option<C>),
}

impl Cell<'_> {
    /// The cell's JSON as a value of `kind`.
    fn convert(&mut self, untrimmed: &str, kind: &Kind) -> Converted {
        let text = self.text;
        let is_any = |words: [&str; 5]| words.iter().any(|word| word.eq_ignore_ascii_case(text));

        Ok(match kind {
            Kind::Text => Some(quoted(untrimmed)),
            Kind::NonEmptyText => (!untrimmed.is_empty()).then(|| quoted(untrimmed)),
            Kind::Enum(symbols) => symbol(untrimmed, symbols).map(quoted),
            _ if text.is_empty() => None,
            Kind::Boolean if is_any(["true", "t", "yes", "y", "1"]) => Some("true".to_owned()),
            Kind::Boolean => is_any(["false", "f", "no", "n", "0"]).then(|| "false".to_owned()),
            Kind::UuidBytes => uuid_bytes(text),
            Kind::Nested => is_nested_json(text).then(|| text.to_owned()),
            _ if numeric::is_numeric(kind) => self.numeric(kind)?,
            _ => self.temporal(kind)?,
        })
    }

    /// Reads the cell by its column's convention. `evidence` selects the column's evidence and that of the whole file.
    fn settle<C: Convention, T: PartialEq>(
        &mut self,
        evidence: fn(&mut Self) -> [&mut Evidence<C>; 2],
        fallback: Fallback<C>,
        read: impl Fn(C) -> Option<T>,
    ) -> Converted<T> {
        let line = self.context.notes.line;
        let [column, file] = evidence(self);
        let applied = column.applied;

        match Reading::of(&read) {
            Reading::Invalid => Ok(None),
            Reading::Same(value) => Ok(Some(value)),
            Reading::Only(shown, value) => {
                column.add(shown, line);
                file.add(shown, line);
                // It is an error if an earlier, ambiguous cell was read by the other convention.
                let Some(FirstUse { convention: other, line: earlier }) =
                    applied.filter(|applied| applied.convention != shown)
                else {
                    return Ok(Some(value));
                };
                Err(self.invalid(&format!(
                    "with {}, but line {earlier} was read with {}; check the records from there on, and use {}",
                    shown.describe(),
                    other.describe(),
                    C::FLAGS
                )))
            }
            Reading::Ambiguous => {
                if let Some(FirstUse { convention, .. }) = applied {
                    return Ok(read(convention));
                }

                let shown = column.shown.clone();
                let chosen = self.choose(&shown, fallback)?;
                let [column, _] = evidence(self);
                column.applied = Some(FirstUse { convention: chosen, line });
                Ok(read(chosen))
            }
        }
    }

    /// Chooses the convention for the first ambiguous cell of a column, and tells the user unless it is the standard.
    fn choose<C: Convention>(
        &mut self,
        shown: &[FirstUse<C>],
        fallback: Fallback<C>,
    ) -> Result<C, CellError> {
        let (chosen, reason) = match (shown, fallback) {
            ([], Fallback::Standard(standard)) => return Ok(standard),
            ([only], Fallback::Standard(standard)) if only.convention == standard => return Ok(standard),
            ([only], _) => (only.convention, format!("as in line {}", only.line)),
            ([], Fallback::ReadAhead(_)) if self.context.can_read_ahead => {
                // A pipe may not deliver more rows for a long time.
                self.note("ahead", || {
                    "which has two readings; looking for a later row that decides".to_owned()
                });
                return Err(CellError::Unsettled);
            }
            ([], Fallback::Customary(guess) | Fallback::ReadAhead(Some(guess))) => {
                (guess, "as a guess".to_owned())
            }
            ([FirstUse { line: one, .. }, FirstUse { line: other, .. }], _) => {
                return Err(self.invalid(&format!(
                    "which is ambiguous, and lines {one} and {other} disagree; use {}",
                    C::FLAGS
                )));
            }
            _ => return Err(self.invalid(&format!("which is ambiguous; use {}", C::FLAGS))),
        };

        self.note(C::FLAGS, || {
            format!("which is read with {}, {reason}; {} states it", chosen.describe(), C::FLAGS)
        });
        Ok(chosen)
    }

    /// Tells the user about this cell, once for each column and `subject`.
    fn note(&mut self, subject: &'static str, clause: impl FnOnce() -> String) {
        self.context.notes.note(subject, Some(self.at), || sentence(self.label, self.text, &clause()));
    }

    fn invalid(&self, clause: &str) -> CellError {
        CellError::Invalid(sentence(self.label, self.text, clause))
    }

    /// The error for a cell that is no value of its field's type.
    fn mismatch(&self) -> CellError {
        const NULLS: [&str; 8] = ["NA", "N/A", "#N/A", "NULL", "None", "NaN", "\\N", "-"];
        let kinds: Vec<_> =
            self.field_type.branches.iter().map(|branch| self.expected(&branch.kind)).collect();
        let expected = kinds.join(" or ");
        let reason = if expected.is_empty() {
            "but its field's type cannot be filled from text".to_owned()
        } else if NULLS.iter().any(|null| null.eq_ignore_ascii_case(self.text)) {
            format!("which is not {expected}; --null '{}' reads it as null", self.text)
        } else {
            format!("which is not {expected}")
        };
        self.invalid(&reason)
    }

    /// Describes the values of `kind`, for an error.
    fn expected(&self, kind: &Kind) -> String {
        let arguments = &self.context.arguments;
        match kind {
            Kind::Enum(symbols) => return format!("one of {:.200}", symbols.join(", ")),
            Kind::Integer(range) if *range.end() < i128::MAX => {
                return format!("a whole number from {} to {}", range.start(), range.end());
            }
            Kind::Integer(_) => "a whole number",
            Kind::Text | Kind::NonEmptyText => "text",
            Kind::Boolean => "true or false",
            Kind::UuidBytes => "a UUID",
            Kind::Nested => "a JSON object or array",
            Kind::Time { .. } | Kind::TimeMessage => "a time of day, such as 17:30:00",
            _ if temporal::has_date(kind) && !arguments.date_format.is_empty() => {
                "a valid date in the form of --date-format"
            }
            _ if temporal::has_date(kind) => {
                "a valid date, such as 2013-01-15 or 2013-01-15T10:00:00Z (--date-format names another form)"
            }
            _ if arguments.decimal_separator == Some(Mark::Comma) => "a number, such as -1234,5",
            _ => "a number, such as -1234.5",
        }
        .to_owned()
    }
}

fn sentence(label: &str, text: &str, clause: &str) -> String {
    match text {
        "" => format!("{label} is empty, {clause}"),
        _ => format!("{label} has '{text:.100}', {clause}"),
    }
}

pub(super) fn quoted(text: &str) -> String {
    Value::from(text).to_string()
}

/// A UUID as a JSON string with one character for each byte.
fn uuid_bytes(text: &str) -> Option<String> {
    let uuid: uuid::Uuid = text.parse().ok()?;
    let characters: String = uuid.into_bytes().into_iter().map(char::from).collect();
    Some(quoted(&characters))
}

fn is_nested_json(text: &str) -> bool {
    text.starts_with(['[', '{']) && serde_json::from_str::<&RawValue>(text).is_ok()
}

/// The symbol that is equal to the text, or the only one that differs in case.
fn symbol<'a>(text: &str, symbols: &'a [String]) -> Option<&'a str> {
    let exact = |text: &str| symbols.iter().find(|symbol| *symbol == text);
    if let Some(found) = exact(text).or_else(|| exact(text.trim())) {
        return Some(found);
    }

    let mut similar = symbols.iter().filter(|symbol| symbol.eq_ignore_ascii_case(text.trim()));
    let first = similar.next()?;
    if similar.next().is_some() { None } else { Some(first) }
}
