//! Reads RabbitMQ's exported definitions. An error names its place, and quotes no value: the file holds credentials.

use std::path::Path;

use alluvium_formats::text_input::read_text;
use serde_json::{Map, Value};

const MAX_BYTES: u64 = 256 << 20;
/// An export has at least one of these keys.
const SECTIONS: [&str; 6] = ["queues", "exchanges", "bindings", "policies", "vhosts", "users"];

pub(super) type Fields = Map<String, Value>;

/// An object in the file.
pub(super) struct Entry {
    /// Such as `queues[3]`. It is empty for the whole file.
    pub(super) place: String,
    pub(super) fields: Fields,
}

pub(super) fn read(path: &Path) -> Result<Entry, String> {
    let text = read_text(path, MAX_BYTES)?;
    let json = serde_json::from_str(&text).map_err(|error| format!("it is not valid JSON: {error}"))?;

    match json {
        Value::Object(fields) if SECTIONS.iter().any(|section| fields.contains_key(*section)) => {
            Ok(Entry { place: String::new(), fields })
        }
        _ => Err(
            "expected an object with queues, exchanges and bindings, from `rabbitmqctl export_definitions`"
                .to_owned(),
        ),
    }
}

impl Entry {
    pub(super) fn get(&self, key: &str) -> &Value {
        self.fields.get(key).unwrap_or(&Value::Null)
    }

    fn place_of(&self, key: &str) -> String {
        if self.place.is_empty() { key.to_owned() } else { format!("{}.{key}", self.place) }
    }

    /// The error for a key whose value is not `what`.
    pub(super) fn expected(&self, key: &str, what: &str) -> String {
        let problem = if self.get(key).is_null() { " is missing" } else { "" };
        format!("{}{problem}: expected {what}", self.place_of(key))
    }

    pub(super) fn text(&self, key: &str) -> Result<&str, String> {
        self.get(key).as_str().ok_or_else(|| self.expected(key, "a string"))
    }

    pub(super) fn text_or<'a>(&'a self, key: &str, default: &'a str) -> Result<&'a str, String> {
        if self.get(key).is_null() { Ok(default) } else { self.text(key) }
    }

    pub(super) fn flag(&self, key: &str, default: bool) -> Result<bool, String> {
        match self.get(key) {
            Value::Null => Ok(default),
            value => value.as_bool().ok_or_else(|| self.expected(key, "true or false")),
        }
    }

    /// Reads an object. A missing one is empty. Erlang's form, a list of pairs, counts too.
    pub(super) fn object(&self, key: &str) -> Result<Self, String> {
        let field_of = |pair: &Value| Some((pair[0].as_str()?.to_owned(), pair.get(1)?.clone()));
        let fields = match self.get(key) {
            Value::Null => Some(Fields::new()),
            Value::Array(pairs) => pairs.iter().map(field_of).collect::<Option<Fields>>(),
            other => other.as_object().cloned(),
        };
        Ok(Self { place: self.place_of(key), fields: fields.ok_or_else(|| self.expected(key, "an object"))? })
    }

    /// Reads a list of objects. A missing one is empty.
    pub(super) fn list(&self, key: &str) -> Result<Vec<Self>, String> {
        let values = match self.get(key) {
            Value::Null => return Ok(Vec::new()),
            Value::Array(values) => values,
            _ => return Err(self.expected(key, "a list")),
        };

        let mut entries = Vec::new();
        for (index, value) in values.iter().enumerate() {
            let place = format!("{}[{index}]", self.place_of(key));
            let Value::Object(fields) = value else { return Err(format!("{place}: expected an object")) };
            entries.push(Self { place, fields: fields.clone() });
        }
        Ok(entries)
    }
}
