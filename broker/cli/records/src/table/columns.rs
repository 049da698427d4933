//! Assigns a table's columns to the key, the timestamp and the fields of the value, and builds a record from each row.
//!
//! A `Converter` turns one column's cells into JSON of a `FieldType`, whose *branches* are the types that it accepts, as in
//! a union. `at` is always a column's position.

use alluvium_formats::records::json::ProducedRecord;
use alluvium_schemas::{
    Encoder,
    fields::{Branch, FieldType, Kind, Presence},
};
use log_store::config::closest;

use super::{
    Notes, Options, Row,
    cells::{CellError, Context, Converter, quoted},
    csv::Header,
    objects::{KEY_CELL, TIMESTAMP_CELL},
};

#[derive(Default)]
pub(super) struct Columns {
    fields: Vec<Field>,
    key: Option<Key>,
    timestamp: Option<Converter>,
}

struct Field {
    /// The field's name, as a JSON string.
    name: String,
    /// Whether the column is after the last one with a name. Spreadsheets leave such columns empty.
    is_trailing: bool,
    converter: Converter,
}

enum Key {
    /// The text of the cell at this position.
    Text(usize),
    /// The column is also an integer field of the value, and the key is that number.
    Field(Converter),
    /// The cell is converted for the key's schema.
    Typed(Converter),
}

impl Columns {
    pub(super) fn of_objects(options: &Options) -> Self {
        let arguments = &options.arguments;
        Self {
            fields: Vec::new(),
            key: arguments
                .key_column
                .as_ref()
                .map(|name| Key::new(KEY_CELL, name, format!("field '{name}'"), options)),
            timestamp: arguments.timestamp_column.as_ref().map(|name| {
                Converter::new(TIMESTAMP_CELL, format!("field '{name}'"), nullable(Kind::TimestampText))
            }),
        }
    }

    pub(super) fn of_header(header: &Header, options: &Options, notes: &mut Notes) -> Result<Self, String> {
        let arguments = &options.arguments;
        let names = &header.names;
        let label = |at: usize| format!("column '{:.100}'", names[at]);
        let key = arguments.key_column.as_ref().map(|name| position(name, names)).transpose()?;
        let timestamp = arguments.timestamp_column.as_ref().map(|name| position(name, names)).transpose()?;
        let skipped: Vec<_> =
            arguments.skip_columns.iter().map(|name| position(name, names)).collect::<Result<_, _>>()?;

        let mut schema = options.encoders.value.as_ref().map(|encoder| SchemaFields::new(encoder, names));
        let mut fields = Vec::new();
        let mut integer_key = None;
        for (at, name) in names.iter().enumerate() {
            if skipped.contains(&at) {
                continue;
            }

            let is_trailing = at >= header.named;
            let (field, field_type) = match schema.as_mut().map(|schema| schema.take(name)) {
                Some(Ok(found)) => found,
                // The column of the key or the timestamp need not be a field of the value.
                Some(Err(_)) if [key, timestamp].contains(&Some(at)) => continue,
                Some(Err(reason)) if !is_trailing => {
                    return Err(format!("{reason}; --skip-columns {} leaves the column out", at + 1));
                }
                _ => (name.clone(), nullable(Kind::Text)),
            };

            if key == Some(at)
                && let [Branch { kind: kind @ Kind::Integer(_), .. }] = &field_type.branches[..]
            {
                integer_key = Some(nullable(kind.clone()));
            }
            if field != *name {
                notes.note("renamed", Some(at), || format!("{} fills the field '{field:.100}'", label(at)));
            }
            fields.push(Field {
                name: quoted(&field),
                is_trailing,
                converter: Converter::new(at, label(at), field_type),
            });
        }

        let key = key.map(|at| match integer_key {
            Some(integer) if options.encoders.key.is_none() => {
                Key::Field(Converter::new(at, label(at), integer))
            }
            _ => Key::new(at, &names[at], label(at), options),
        });
        Ok(Self {
            fields,
            key,
            timestamp: timestamp.map(|at| Converter::new(at, label(at), nullable(Kind::TimestampText))),
        })
    }

    pub(super) fn has_times(&self) -> bool {
        self.timestamp.is_some()
            || self.fields.iter().any(|field| field.converter.has_dates())
            || matches!(&self.key, Some(Key::Typed(key)) if key.has_dates())
    }

    /// Records the conventions that a row shows, such as a decimal comma. Returns whether any is new for its column.
    pub(super) fn observe(&mut self, row: &Row, context: &mut Context) -> bool {
        let key = match &mut self.key {
            Some(Key::Typed(converter) | Key::Field(converter)) => Some(converter),
            _ => None,
        };
        let fields = self.fields.iter_mut().map(|field| &mut field.converter);

        let mut shows_new_convention = false;
        for converter in fields.chain(key).chain(&mut self.timestamp) {
            if let Some(text) = &row.cells[converter.at] {
                shows_new_convention |= converter.observe(text, row.line, context);
            }
        }
        shows_new_convention
    }

    pub(super) fn record(&mut self, row: &Row, context: &mut Context) -> Result<ProducedRecord, CellError> {
        let filled = |at: usize| row.cells[at].as_deref().filter(|text| !text.is_empty());
        let key = match &mut self.key {
            Some(Key::Field(column) | Key::Typed(column)) if filled(column.at).is_some() => {
                column.json(filled(column.at), context)?
            }
            Some(Key::Text(at)) => filled(*at).map(str::to_owned),
            _ => None,
        };
        let timestamp = match &mut self.timestamp {
            Some(column) => column.timestamp_ms(filled(column.at), context)?,
            None => None,
        };
        let value = match &row.value {
            Some(value) => value.clone(),
            None => self.value(row, context)?.into(),
        };
        Ok(ProducedRecord {
            key: key.map(Into::into),
            value: Some(value),
            timestamp,
            ..ProducedRecord::default()
        })
    }

    fn value(&mut self, row: &Row, context: &mut Context) -> Result<String, CellError> {
        let mut object = String::from("{");
        for Field { name, is_trailing, converter } in &mut self.fields {
            let text = row.cells[converter.at].as_deref();
            if *is_trailing && text.is_none_or(|text| text.trim().is_empty()) {
                continue;
            }
            if let Some(json) = converter.json(text, context)? {
                let comma = if object.len() > 1 { "," } else { "" };
                object.extend([comma, name.as_str(), ":", json.as_str()]);
            }
        }
        Ok(object + "}")
    }
}

impl Key {
    fn new(at: usize, name: &str, label: String, options: &Options) -> Self {
        match options.encoders.key.as_ref().and_then(|encoder| key_type(encoder, name)) {
            Some(field_type) => Self::Typed(Converter::new(at, label, field_type)),
            None => Self::Text(at),
        }
    }
}

/// The type of the key's column, or `None` if its text needs no conversion.
///
/// A cell is the whole key, or the value of the key's only field or of the field with the column's name.
fn key_type(encoder: &Encoder, column: &str) -> Option<FieldType> {
    let mut whole = encoder.field_type(None)?;
    // The encoder reads these itself, as JSON or as a string.
    let is_text = |branch: &Branch| matches!(branch.kind, Kind::Text | Kind::NonEmptyText | Kind::Enum(_));
    if whole.branches.iter().any(is_text) {
        return None;
    }

    let fields = encoder.field_names();
    let only_field = (fields.len() == 1).then_some(0);
    if let Some(index) = similar(column, &fields).or(only_field) {
        let field = &fields[index];
        for branch in encoder.field_type(Some(field))?.branches {
            if branch.wrapper.is_none() {
                // With a wrapper, the cell becomes `{"FIELD": CELL}`.
                whole.branches.push(Branch { wrapper: Some(field.clone()), ..branch });
            }
        }
    }
    Some(whole)
}

/// Finds the field for each column.
struct SchemaFields<'a> {
    encoder: &'a Encoder,
    declared: Vec<String>,
    /// The declared fields that have no column yet.
    unfilled: Vec<String>,
    /// Whether a required field has no column of exactly its name.
    lacks_required: bool,
}

impl<'a> SchemaFields<'a> {
    fn new(encoder: &'a Encoder, columns: &[String]) -> Self {
        let declared = encoder.field_names();
        let unfilled: Vec<_> = declared.iter().filter(|name| !columns.contains(name)).cloned().collect();
        let is_required = |name: &String| {
            encoder.field_type(Some(name)).is_some_and(|field_type| field_type.presence == Presence::Required)
        };
        Self { encoder, declared, lacks_required: unfilled.iter().any(is_required), unfilled }
    }

    /// Finds a column's field, and returns its name and type.
    ///
    /// A JSON Schema may allow any name. A column then keeps its own, unless the record would be invalid.
    fn take(&mut self, column: &str) -> Result<(String, FieldType), String> {
        let is_declared = self.declared.iter().any(|name| name == column);
        let may_rename =
            !is_declared && (self.lacks_required || self.encoder.field_type(Some(column)).is_none());
        let renamed = if may_rename { similar(column, &self.unfilled) } else { None };
        let name = match renamed {
            Some(at) => self.unfilled.remove(at),
            None => column.to_owned(),
        };

        let field_type = self.encoder.field_type(Some(&name)).ok_or_else(|| {
            format!(
                "the header names '{column:.100}', which is no field of the schema ({})",
                suggestion(column, "schema", &self.declared)
            )
        })?;
        Ok((name, field_type))
    }
}

/// A nullable type with one branch.
fn nullable(kind: Kind) -> FieldType {
    FieldType { branches: vec![kind.into()], is_nullable: true, presence: Presence::Required }
}

/// The position of `wanted`, or of the only name that differs from it as `Order ID` does from `order_id`.
fn similar(wanted: &str, names: &[String]) -> Option<usize> {
    let folded = |name: &str| name.to_lowercase().replace([' ', '_', '-'], "");
    names.iter().position(|name| name == wanted).or_else(|| {
        let wanted = folded(wanted);
        let mut all = (0..names.len()).filter(|at| folded(&names[*at]) == wanted);
        let first = all.next()?;
        if all.next().is_some() { None } else { Some(first) }
    })
}

/// Finds the column that a flag names or numbers.
fn position(wanted: &str, names: &[String]) -> Result<usize, String> {
    similar(wanted, names)
        .or_else(|| wanted.parse::<usize>().ok()?.checked_sub(1).filter(|at| *at < names.len()))
        .ok_or_else(|| format!("no column is named '{wanted}'; {}", suggestion(wanted, "header", names)))
}

pub(super) fn suggestion(wanted: &str, owner: &str, names: &[String]) -> String {
    match closest(&wanted[..wanted.floor_char_boundary(100)], names.iter().map(String::as_str)) {
        Some(near) => format!("did you mean '{near}'?"),
        None if names.is_empty() => format!("the {owner} has no fields"),
        None => format!("the {owner} has {:.300}", names.join(", ")),
    }
}
