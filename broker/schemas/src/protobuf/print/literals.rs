//! Prints strings, and the values of options, in Protobuf's text format.

use std::collections::BTreeSet;

use prost_reflect::{DynamicMessage, Kind, Value};

/// Prints a string literal. Control characters and invalid UTF-8 get octal escapes.
pub(in crate::protobuf) fn quoted(bytes: &[u8]) -> String {
    let mut contents = String::new();
    for chunk in bytes.utf8_chunks() {
        for char in chunk.valid().chars() {
            match char {
                '"' | '\\' => contents.extend(['\\', char]),
                _ if char.is_ascii_control() => contents.push_str(&format!("\\{:03o}", u32::from(char))),
                _ => contents.push(char),
            }
        }
        for byte in chunk.invalid() {
            contents.push_str(&format!("\\{byte:03o}"));
        }
    }

    format!("\"{contents}\"")
}

/// The name and the printed value of each option that is set. The name of a custom option is in parentheses.
pub(super) fn option_values(options: &DynamicMessage) -> Vec<(String, String)> {
    field_values(options, ['(', ')'])
}

/// The name and each printed value of every field that is set. An extension's name is between `open` and `close`.
fn field_values(message: &DynamicMessage, [open, close]: [char; 2]) -> Vec<(String, String)> {
    let mut named_values = Vec::new();
    for (field, value) in message.fields() {
        let name = field.name();
        named_values.extend(literals(value, &field.kind()).into_iter().map(|text| (name.to_owned(), text)));
    }
    for (extension, value) in message.extensions() {
        let name = format!("{open}{}{close}", extension.full_name());
        named_values.extend(literals(value, &extension.kind()).into_iter().map(|text| (name.clone(), text)));
    }
    named_values
}

/// Prints each item of a list, each entry of a map, or else the one value.
fn literals(value: &Value, kind: &Kind) -> Vec<String> {
    match (value, kind) {
        (Value::List(items), _) => items.iter().map(|item| literal(item, kind)).collect(),
        (Value::Map(map), Kind::Message(entry)) => {
            let key_kind = entry.map_entry_key_field().kind();
            let value_kind = entry.map_entry_value_field().kind();
            let entries = map.iter().map(|(key, value)| {
                let key = literal(&key.clone().into(), &key_kind);
                format!("{{ key: {key} value: {} }}", literal(value, &value_kind))
            });

            // The map has no order, but the text must have one.
            let sorted: BTreeSet<_> = entries.collect();
            sorted.into_iter().collect()
        }
        _ => vec![literal(value, kind)],
    }
}

fn literal(value: &Value, kind: &Kind) -> String {
    match (value, kind) {
        (Value::EnumNumber(number), Kind::Enum(enumeration)) => match enumeration.get_value(*number) {
            Some(known) => known.name().to_owned(),
            None => number.to_string(),
        },
        (Value::String(text), _) => quoted(text.as_bytes()),
        (Value::Bytes(bytes), _) => quoted(bytes),
        (Value::Message(message), _) => {
            let fields = field_values(message, ['[', ']']).into_iter();
            let contents: String = fields.map(|(name, value)| format!("{name}: {value} ")).collect();
            format!("{{ {contents}}}")
        }
        (other, _) => other.to_string().replace("NaN", "nan"),
    }
}
