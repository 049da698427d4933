//! Reads plain JSON objects. Each is a record's value, and its row has two cells: the key and the time.

use std::collections::BTreeMap;

use alluvium_formats::{
    records::{json::JsonReader, json_text::canonical},
    text_input::{InputError, TextInput},
};
use serde_json::value::RawValue;

use super::{Notes, Options, Row, columns::suggestion, row_error};

/// The positions of the cells in an object's row.
pub(super) const KEY_CELL: usize = 0;
pub(super) const TIMESTAMP_CELL: usize = 1;

type Object<'a> = BTreeMap<String, &'a RawValue>;

pub(super) struct Objects {
    text: TextInput,
    reader: JsonReader,
    /// The text that represents null (`--null`).
    null: Option<String>,
    /// The fields of the key and of the timestamp, if the flags name them.
    fields: [Option<Field>; 2],
}

struct Field {
    name: String,
    /// Whether any object has had the field. Until then, a missing field is taken as a mistake in its name.
    was_seen: bool,
}

impl Objects {
    pub(super) fn new(text: TextInput, options: &Options) -> Self {
        let fields = [&options.arguments.key_column, &options.arguments.timestamp_column]
            .map(|name| name.clone().map(|name| Field { name, was_seen: false }));
        Self { text, reader: JsonReader::of_values(), null: options.null.clone(), fields }
    }

    pub(super) fn next(&mut self, notes: &mut Notes) -> Result<Option<Row>, InputError> {
        let Some((line, record)) = self.reader.next(&mut self.text)? else { return Ok(None) };
        notes.line = line;

        let cells = self.cells(record.value.as_deref().unwrap_or_default(), notes);
        Ok(Some(Row { line, cells: cells.map_err(|reason| row_error(line, reason))?, value: record.value }))
    }

    fn cells(&mut self, json: &[u8], notes: &mut Notes) -> Result<Vec<Option<String>>, String> {
        let object: Object<'_> = serde_json::from_slice(json).map_err(|_| "it is not a JSON object")?;

        let mut cells = vec![None, None];
        for (at, field) in self.fields.iter_mut().enumerate() {
            let Some(Field { name, was_seen }) = field else { continue };
            match find(&object, name) {
                Some(json) => {
                    *was_seen = true;
                    cells[at] = text_of(json)?.filter(|text| Some(text) != self.null.as_ref());
                }
                None if *was_seen && at == KEY_CELL => {
                    notes.note("missing", Some(at), || {
                        format!("an object without the field '{name}' gets no key")
                    });
                }
                // `Columns` decides about a missing timestamp.
                None if *was_seen => {}
                None => {
                    let names: Vec<_> = object.into_keys().collect();
                    return Err(format!(
                        "no field is named '{name}'; {}",
                        suggestion(name, "object", &names)
                    ));
                }
            }
        }
        Ok(cells)
    }
}

/// Finds a field by its name, or by a path such as `customer.id`.
fn find<'a>(object: &Object<'a>, name: &str) -> Option<&'a RawValue> {
    object.get(name).copied().or_else(|| {
        let (first, rest) = name.split_once('.')?;
        let inner: &'a RawValue = object.get(first).copied()?;
        find(&serde_json::from_str(inner.get()).ok()?, rest)
    })
}

/// A string's text, or the JSON of any other value but null.
fn text_of(json: &RawValue) -> Result<Option<String>, &'static str> {
    // A string, or `null`.
    if json.get().starts_with(['"', 'n']) {
        serde_json::from_str(json.get()).map_err(|_| "a field contains an unpaired Unicode surrogate")
    } else {
        Ok(Some(canonical(json)))
    }
}
