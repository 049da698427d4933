//! A version's `metadata` or `ruleSet`. It stays text, because a tree would take many times the memory.

use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};
use serde_json::value::{RawValue, to_raw_value};

use crate::tree::{self, Counted, LEVELS, Value};

/// JSON with sorted keys and without whitespace, so that equal values have equal text.
#[derive(Clone, Debug)]
pub struct Attachment(Arc<RawValue>);

fn has_content(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.iter().any(|it| has_content(it.1)),
        Value::Array(items) => !items.is_empty(),
        other => !other.is_null(),
    }
}

impl Attachment {
    /// `None` if it is empty. Fails if it could not be stored and returned unchanged.
    pub(super) fn requested(json: &str) -> Result<Option<Self>, String> {
        // A list of versions adds two levels.
        let value = Counted::new(json.as_bytes(), LEVELS - 2)?.parse()?;
        match value.long_numbers().first() {
            Some(number) => {
                Err(format!("the number {number} does not fit into 64 bits: write it as a string"))
            }
            None => Ok(has_content(&value).then(|| Self::of(&value))),
        }
    }

    fn of(value: &Value) -> Self {
        Self(to_raw_value(value).expect("the keys are strings").into())
    }

    pub fn text(&self) -> &str {
        self.0.get()
    }

    pub(super) fn properties(&self) -> Value {
        crate::work::checkpoint();
        tree::parse(self.text()).map_or(Value::Null, |it| it["properties"].clone())
    }

    pub fn has_properties(&self, wanted: &[(String, String)]) -> bool {
        let properties = self.properties();
        wanted.iter().all(|(key, value)| properties[key.as_str()].as_str() == Some(value.as_str()))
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
        Ok(Self::of(&tree::parse(text.get()).map_err(D::Error::custom)?))
    }
}
