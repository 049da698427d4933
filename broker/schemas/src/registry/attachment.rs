//! An *attachment* is the JSON of a schema version's `metadata` or `ruleSet`. It is kept as text, because a tree would
//! take many times the memory.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
use serde_json::value::{RawValue, to_raw_value};

use crate::{
    tree::{self, Counted, LEVELS, Value},
    work::checkpoint,
};

/// The deepest nesting. A JSON parser must still read the attachment inside a list of versions, which adds two levels.
const MAX_LEVELS: usize = LEVELS - 2;

/// JSON with sorted keys and without whitespace, so that equal values have equal text.
#[derive(Clone, Debug)]
pub struct Attachment(Arc<RawValue>);

impl Attachment {
    pub fn text(&self) -> &str {
        self.0.get()
    }

    /// Whether the metadata's `properties` have each of these keys, with this value.
    pub fn has_properties(&self, wanted: &[(String, String)]) -> bool {
        let properties = self.properties();
        wanted.iter().all(|(key, value)| properties[key.as_str()].as_str() == Some(value.as_str()))
    }

    /// Parses the attachment of a request. Returns `None` if it is empty, and fails if it would not be stored unchanged.
    pub(super) fn requested(json: &str) -> Result<Option<Self>, String> {
        let value = Counted::new(json.as_bytes(), MAX_LEVELS)?.parse()?;
        if let Some(number) = value.long_numbers().first() {
            return Err(format!("the number {number} does not fit into 64 bits: write it as a string"));
        }

        Ok(has_content(&value).then(|| Self::new(&value)))
    }

    /// The value of the field `properties`, or null.
    pub(super) fn properties(&self) -> Value {
        checkpoint();
        tree::parse(self.text()).map_or(Value::Null, |json| json["properties"].clone())
    }

    fn new(value: &Value) -> Self {
        Self(to_raw_value(value).expect("the keys are strings").into())
    }
}

impl PartialEq for Attachment {
    fn eq(&self, other: &Self) -> bool {
        self.text() == other.text()
    }
}

impl Serialize for Attachment {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        (*self.0).serialize(out)
    }
}

impl<'a> Deserialize<'a> for Attachment {
    fn deserialize<D: Deserializer<'a>>(json: D) -> Result<Self, D::Error> {
        let text = Box::<RawValue>::deserialize(json)?;
        let value = tree::parse(text.get()).map_err(D::Error::custom)?;
        Ok(Self::new(&value))
    }
}

/// Whether `value` has anything but nulls, empty lists, and objects of those.
fn has_content(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.iter().any(|(_, field)| has_content(field)),
        Value::Array(items) => !items.is_empty(),
        other => !other.is_null(),
    }
}
