//! Converts the arguments of an exchange, a queue or a binding between JSON and AMQP's field tables.

use alluvium_formats::amqp::table::{Table, Value};
use alluvium_service::error::ServiceError;
use bytes::Bytes;
use serde_json::{Map, Value as JsonValue, value::RawValue};

use super::check_length;

/// Limits the JSON text, which takes many times its size once it is parsed. The limit for what is stored is 4 KiB.
const MAX_ARGUMENT_BYTES: usize = 32 << 10;

/// Converts a table to a JSON object. Returns `None` if converting that back would not give equivalent arguments.
pub(crate) fn arguments_as_json(table: &Table) -> Option<JsonValue> {
    let mut fields = Map::new();
    for (name, value) in table.iter() {
        let json = json_of(&value)?;
        let parsed_again = value_of(json.clone()).ok()?;
        if !parsed_again.is_equivalent(&value) {
            return None;
        }
        fields.insert(str::from_utf8(name).ok()?.to_owned(), json);
    }
    Some(fields.into())
}

pub(super) fn parse_arguments(json: Option<&RawValue>) -> Result<Table, ServiceError> {
    let invalid = || ServiceError::invalid("arguments must be an object of at most 4 KiB and 32 levels");

    let text = json.map_or("{}", RawValue::get);
    if text.len() > MAX_ARGUMENT_BYTES {
        return Err(invalid());
    }
    let Ok(JsonValue::Object(fields)) = serde_json::from_str::<JsonValue>(text) else {
        return Err(invalid());
    };

    // Every node decodes the stored table, so it must be within the decoder's limits.
    let mut encoded = Vec::new();
    table_of(fields)?.encode(&mut encoded);
    Table::decode(&mut Bytes::from(encoded)).map_err(|_| invalid())
}

fn json_of(value: &Value) -> Option<JsonValue> {
    match value {
        Value::Void => Some(JsonValue::Null),
        Value::Bool(flag) => Some((*flag).into()),
        Value::Integer { value, .. } => Some((*value).into()),
        Value::Double(bits) => Some(f64::from_bits(*bits).into()),
        Value::Array(items) => items.iter().map(|item| json_of(&item)).collect(),
        Value::Table(table) => arguments_as_json(table),
        other => other.as_str().map(JsonValue::from),
    }
}

fn table_of(fields: Map<String, JsonValue>) -> Result<Table, ServiceError> {
    let mut table = Vec::new();
    for (name, json) in fields {
        check_length("the name of an argument", &name, 0)?;
        table.push((name, value_of(json)?));
    }
    Ok(table.into_iter().collect())
}

fn value_of(json: JsonValue) -> Result<Value, ServiceError> {
    Ok(match json {
        JsonValue::Null => Value::Void,
        JsonValue::Bool(flag) => Value::Bool(flag),
        JsonValue::Number(number) => match number.as_i64() {
            Some(integer) => Value::from(integer),
            None => Value::Double(number.as_f64().unwrap_or_default().to_bits()),
        },
        JsonValue::String(text) => Value::Text(text.into()),
        JsonValue::Array(items) => Value::Array(items.into_iter().map(value_of).collect::<Result<_, _>>()?),
        JsonValue::Object(fields) => Value::Table(table_of(fields)?),
    })
}
