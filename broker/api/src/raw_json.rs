//! Builds the request fields that the broker keeps as JSON text, so that it can check their size before it parses them.

use serde_json::{
    Value,
    value::{RawValue, to_raw_value},
};

/// The JSON text of a value.
pub fn raw_json(value: impl Into<Value>) -> Box<RawValue> {
    to_raw_value(&value.into()).expect("a JSON value always serializes")
}
