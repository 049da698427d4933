//! Reads and checks those attributes of a type or a field that contain no other type.

use std::collections::HashMap;

use super::primitive;
use crate::{
    avro::{Decimal, Symbols, unqualified},
    limits::{Mismatch, NAME_BYTES},
    tree::{Object, Value},
};

/// The full name of a named type. `enclosing` is the namespace that applies unless the type states its own.
pub(super) fn full_name(object: &Object, enclosing: &str) -> Result<String, Mismatch> {
    let namespace = object.get("namespace").and_then(Value::as_str).unwrap_or(enclosing);
    let full_name = qualified(required_string(object, "name")?, namespace);

    check_name(unqualified(&full_name))?;
    if primitive(&full_name).is_some() || full_name.len() > NAME_BYTES {
        return Err(Mismatch::new(format!("a type cannot be named '{full_name:.100}'")));
    }
    Ok(full_name)
}

/// Puts `name` into `namespace`, unless it has a namespace of its own.
pub(super) fn qualified(name: &str, namespace: &str) -> String {
    if name.contains('.') || namespace.is_empty() {
        name.trim_start_matches('.').to_owned()
    } else {
        format!("{namespace}.{name}")
    }
}

pub(super) fn check_name(name: &str) -> Result<(), Mismatch> {
    let is_valid = name.starts_with(|first: char| first.is_alphabetic() || first == '_')
        && name.chars().all(|char| char.is_alphanumeric() || char == '_')
        && name.len() <= NAME_BYTES;
    if !is_valid {
        return Err(Mismatch::new(format!(
            "'{name:.100}' is not a valid name: use up to {NAME_BYTES} letters, digits and '_', and no digit first"
        )));
    }
    Ok(())
}

/// The logical type `decimal`, if it is valid. The specification says to ignore an invalid logical type.
pub(super) fn decimal(object: &Object) -> Option<Decimal> {
    let number = |key: &str| u32::try_from(object.get(key)?.as_u64()?).ok();
    let precision = number("precision")?;
    let scale = number("scale").unwrap_or(0);

    let is_valid = object.get("logicalType")?.as_str()? == "decimal" && scale <= precision;
    is_valid.then_some(Decimal { precision, scale })
}

/// The size of a fixed type.
pub(super) fn size(object: &Object) -> Result<usize, Mismatch> {
    match required(object, "size")?.as_u64() {
        Some(size) if size <= i32::MAX as u64 => Ok(size as usize),
        _ => Err(Mismatch::new("'size' must be a number of bytes")),
    }
}

pub(super) fn symbols(object: &Object) -> Result<Symbols, Mismatch> {
    required(object, "symbols")?;
    let names = string_list(object, "symbols")?;

    let mut indexes = HashMap::new();
    for (index, name) in names.iter().enumerate() {
        check_name(name)?;
        if indexes.insert(name.clone(), index).is_some() {
            return Err(Mismatch::new(format!("the symbol '{name:.100}' is listed twice")));
        }
    }

    // Java ignores a default that is not a string.
    let default = object.get("default").and_then(Value::as_str);
    if default.is_some_and(|symbol| !indexes.contains_key(symbol)) {
        return Err(Mismatch::new("the default of an enum must be one of its symbols"));
    }
    Ok(Symbols { names, indexes, has_default: default.is_some() })
}

pub(super) fn required<'a>(object: &'a Object, key: &str) -> Result<&'a Value, Mismatch> {
    object.get(key).ok_or_else(|| Mismatch::new(format!("'{key}' is missing")))
}

pub(super) fn required_string<'a>(object: &'a Object, key: &str) -> Result<&'a str, Mismatch> {
    required(object, key)?.as_str().ok_or_else(|| Mismatch::new(format!("'{key}' must be a string")))
}

/// A list of strings, which is empty if the attribute is missing or null.
pub(super) fn string_list(object: &Object, key: &str) -> Result<Vec<String>, Mismatch> {
    let invalid = || Mismatch::new(format!("'{key}' must be a list of strings"));

    match object.get(key) {
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(Value::Array(items)) => {
            items.iter().map(|item| item.as_str().map(str::to_owned).ok_or_else(invalid)).collect()
        }
        Some(_) => Err(invalid()),
    }
}
