//! Writes the TOML file of `cluster export`: a table for each topic, queue, ACL and other definition of a cluster.

use alluvium_formats::printable;
use serde_json::Value;

use super::VERSION;
use crate::commands::cluster::definitions::{
    model::{Definitions, Entry, text_of},
    sections::{Field, Kind, Type},
};

/// Returns the text of a file, with `remarks` as comments at its top.
///
/// `cluster apply --delete` deletes only in the sections that the file lists as complete. That list comes last, so that a
/// file that was cut short allows no deletion.
pub(in crate::commands::cluster::definitions) fn write(
    definitions: &Definitions,
    remarks: &[String],
) -> String {
    let mut text = "# Definitions for 'alluvium cluster apply'.\n".to_owned();
    for remark in remarks {
        text += &format!("# {}\n", printable::line(remark));
    }

    for entry in definitions.entries.values() {
        write_entry(entry, &mut text);
    }

    let complete: Vec<String> = definitions.complete.iter().map(|kind| quoted(kind.name())).collect();
    text += &format!("\n[file]\nversion = {VERSION}\n");
    text += &format!("# --delete applies only to these sections.\ncomplete = [{}]\n", complete.join(", "));
    text
}

/// Appends the entry's table, without the fields that have their default.
fn write_entry(Entry { kind, fields }: &Entry, text: &mut String) {
    let section = kind.name();
    text.push('\n');
    if *kind != Kind::Cluster {
        *text += &format!("[[{section}]]\n");
    }

    for &Field { name, of_type } in kind.fields() {
        let value = &fields[name];
        if *value == of_type.default() {
            continue;
        }

        if let Type::Settings(_) = of_type {
            *text += &format!("[{section}.{name}]\n");
            for (setting, value) in value.as_object().into_iter().flatten() {
                *text += &format!("{} = {}\n", key(setting), setting_value(text_of(value)));
            }
        } else {
            let written = inline(value).unwrap_or_else(|| quoted(&value.to_string()));
            *text += &format!("{name} = {written}\n");
        }
    }
}

/// Quotes a setting's value, unless it is a boolean or an integer that reads back as the same text.
fn setting_value(text: String) -> String {
    let is_plain =
        text.parse::<bool>().is_ok() || text.parse::<i64>().is_ok_and(|number| number.to_string() == text);
    if is_plain { text } else { quoted(&text) }
}

/// Writes a value on one line. Returns `None` if it contains a null, which TOML lacks.
fn inline(value: &Value) -> Option<String> {
    match value {
        Value::Null => None,
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::String(text) => Some(quoted(text)),
        Value::Array(items) => {
            let items: Vec<String> = items.iter().map(inline).collect::<Option<_>>()?;
            Some(format!("[{}]", items.join(", ")))
        }
        Value::Object(fields) => {
            let mut pairs = Vec::new();
            for (name, value) in fields {
                pairs.push(format!("{} = {}", key(name), inline(value)?));
            }
            Some(format!("{{ {} }}", pairs.join(", ")))
        }
    }
}

fn key(name: &str) -> String {
    let is_bare =
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_bare { name.to_owned() } else { quoted(name) }
}

/// Writes a basic string, or a literal string where that avoids escaping quotes.
fn quoted(text: &str) -> String {
    if text.contains('"') && !text.contains(|character: char| character == '\'' || character.is_control()) {
        return format!("'{text}'");
    }

    let mut quoted = String::from('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => quoted.extend(['\\', character]),
            _ if character.is_control() => quoted += &format!("\\u{:04X}", u32::from(character)),
            _ => quoted.push(character),
        }
    }
    quoted + "\""
}
