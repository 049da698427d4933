//! Limits the memory of a schema with its references inlined, which is built as a `serde_json::Value`.

use super::{Object, Value};

const MAX_BYTES: usize = 48 << 20;
/// A `serde_json::Map` is a B-tree. This is the size of one node, and the entries that a half-empty node holds.
const NODE_BYTES: usize = 640;
const ENTRIES_PER_NODE: usize = 6;

/// The memory that one inlined schema has taken so far.
#[derive(Default)]
pub(crate) struct InlineBudget {
    used_bytes: usize,
}

impl InlineBudget {
    /// Converts a tree, if the result fits into the budget.
    pub(crate) fn convert(&mut self, value: &Value) -> Result<serde_json::Value, String> {
        self.take_value(value)?;
        Ok(serde_json::json!(value))
    }

    /// Charges for an object and its keys, but not for its values.
    pub(crate) fn take_object(&mut self, object: &Object) -> Result<(), String> {
        let key_bytes: usize = object.iter().map(|(key, _)| key.len()).sum();
        self.take(NODE_BYTES * object.len().div_ceil(ENTRIES_PER_NODE) + key_bytes)
    }

    fn take_value(&mut self, value: &Value) -> Result<(), String> {
        self.take(size_of::<serde_json::Value>() + value.as_str().map_or(0, str::len))?;
        if let Some(object) = value.as_object() {
            self.take_object(object)?;
        }

        for child in value.children() {
            self.take_value(child)?;
        }
        Ok(())
    }

    fn take(&mut self, bytes: usize) -> Result<(), String> {
        self.used_bytes += bytes;
        if self.used_bytes > MAX_BYTES {
            return Err("it is too large with its references inlined".to_owned());
        }
        Ok(())
    }
}
