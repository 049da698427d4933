//! Reads and writes definitions as TOML.

use std::{net::IpAddr, path::Path};

use alluvium_config::{toml_error, topic_names};
use alluvium_formats::{printable, text_input::read_text};
use alluvium_service::operations::sqs::attributes;
use replication::metadata::Configs;
use serde_json::{Value, json};

use super::{
    access,
    model::{Definitions, Entry, Kind, Type, items_of, text_of},
    settings::Family,
};

const VERSION: i64 = 1;
const MAX_BYTES: u64 = 256 << 20;
/// The limits of strings in the two protocols.
const MAX_TEXT_BYTES: usize = i16::MAX as usize;
const MAX_AMQP_BYTES: usize = 255;

pub(super) fn read(path: &Path) -> Result<Definitions, String> {
    parse(&read_text(path, MAX_BYTES)?)
}

/// What parses must also be written in a form that parses.
pub fn fuzz(input: &[u8]) {
    if let Ok(definitions) = parse(&String::from_utf8_lossy(input)) {
        assert_eq!(parse(&write(&definitions, &[])).err(), None);
    }
}

fn parse(text: &str) -> Result<Definitions, String> {
    let mut sections: toml::Table = text.parse().map_err(|it| toml_error(text, &it))?;
    if sections.is_empty() {
        return Err("it is empty".to_owned());
    }
    let mut definitions = Definitions::default();
    if let Some(trailer) = sections.remove("file") {
        definitions.complete.extend(parse_trailer(&trailer).map_err(|it| format!("[file]: {it}"))?);
    }
    for (section, value) in &sections {
        let kind = Kind::parse(section).map_err(|it| format!("the section {it}"))?;
        let tables = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        for (index, table) in tables.iter().enumerate() {
            let at = |reason: String| {
                let header = format!("[[{section}]]");
                match (1..)
                    .zip(text.lines())
                    .filter(|(_, line)| line.trim_start().starts_with(&header))
                    .nth(index)
                {
                    Some((number, _)) => format!("the {section} at line {number}: {reason}"),
                    None if tables.len() == 1 => format!("{section}: {reason}"),
                    None => format!("{section} number {}: {reason}", index + 1),
                }
            };
            let entry = parse_entry(kind, table).map_err(at)?;
            let label = entry.label();
            if !definitions.add(entry) {
                return Err(at(format!("'{label}' is defined twice")));
            }
        }
    }
    Ok(definitions)
}

fn parse_trailer(trailer: &toml::Value) -> Result<Vec<Kind>, String> {
    let trailer = json_of(trailer)?;
    if trailer.get("version").is_some_and(|it| *it != VERSION) {
        return Err(format!("this program reads version {VERSION}, not {}", trailer["version"]));
    }
    let is_known =
        |(name, value): (&String, &Value)| name == "version" || name == "complete" && value.is_array();
    if !trailer.as_object().is_some_and(|it| it.iter().all(is_known)) {
        return Err("expected only 'version', and 'complete' with a list of sections".to_owned());
    }
    items_of(&trailer["complete"]).iter().map(|it| Kind::parse(&text_of(it))).collect()
}

fn json_of(value: &toml::Value) -> Result<Value, String> {
    match value {
        toml::Value::String(text) if text.len() > MAX_TEXT_BYTES => {
            Err(format!("a string has at most {MAX_TEXT_BYTES} bytes"))
        }
        toml::Value::String(text) => Ok(text.as_str().into()),
        toml::Value::Integer(number) => Ok((*number).into()),
        toml::Value::Float(number) if number.is_finite() => Ok((*number).into()),
        toml::Value::Boolean(flag) => Ok((*flag).into()),
        toml::Value::Array(items) => items.iter().map(json_of).collect(),
        toml::Value::Table(table) => {
            table.iter().map(|(name, it)| Ok((name.as_str(), json_of(it)?))).collect()
        }
        toml::Value::Float(_) | toml::Value::Datetime(_) => Err("dates, nan and inf need quotes".to_owned()),
    }
}

fn parse_entry(kind: Kind, table: &toml::Value) -> Result<Entry, String> {
    let mut fields = json!({});
    for (name, value) in table.as_table().ok_or("expected a table")? {
        let Some((_, of_type)) = kind.fields().iter().find(|it| it.0 == name) else {
            let known: Vec<_> = kind.fields().iter().map(|(name, _)| *name).collect();
            return Err(format!("the field '{name}' is not one of {}", known.join(", ")));
        };
        fields[name] = parse_field(*of_type, value).map_err(|it| format!("{name}: {it}"))?;
    }
    let mut required = kind.fields().iter().filter(|it| matches!(it.1, Type::Required | Type::Words));
    match required.find(|it| fields[it.0].is_null() || fields[it.0] == "") {
        Some((name, _)) => Err(format!("'{name}' is missing")),
        None => checked(Entry::new(kind, &fields)),
    }
}

fn parse_field(of_type: Type, value: &toml::Value) -> Result<Value, String> {
    let mut value = json_of(value)?;
    let (is_valid, expected) = match of_type {
        Type::Required | Type::Optional | Type::Text(_) => (value.is_string(), "a string"),
        Type::Flag(_) => (value.is_boolean(), "true or false"),
        Type::Count(max) if value.as_i64().is_some_and(|it| (1..=i64::from(max)).contains(&it)) => {
            return Ok(value);
        }
        Type::Count(max) => return Err(format!("expected a whole number from 1 to {max}")),
        Type::Words => (!items_of(&value).is_empty(), "a list that is not empty"),
        Type::Arguments => {
            if let Some(json) = value.as_str() {
                value = serde_json::from_str(json).unwrap_or_default();
            }
            (value.is_object(), "a table, or a string with a JSON object")
        }
        Type::Settings(family) => {
            let mut settings = Configs::new();
            flatten(family, "", &value, &mut settings)?;
            return Ok(json!(settings));
        }
    };
    if is_valid { Ok(value) } else { Err(format!("expected {expected}")) }
}

/// TOML reads a name with dots and without quotes as nested tables.
fn flatten(family: Family, prefix: &str, table: &Value, settings: &mut Configs) -> Result<(), String> {
    for (name, value) in table.as_object().ok_or("expected a table")? {
        let name = format!("{prefix}{name}");
        let text = match value {
            Value::Object(_) if family != Family::Sqs => {
                flatten(family, &format!("{name}."), value, settings)?;
                continue;
            }
            Value::Array(items) => items.iter().map(text_of).collect::<Vec<_>>().join(","),
            _ => text_of(value),
        };
        let (normal_name, text) = family.normalize(&name, &text)?;
        if settings.insert(normal_name, text).is_some() {
            return Err(format!("'{name}' is set twice"));
        }
    }
    Ok(())
}

/// Applies the rules of the entry's kind.
fn checked(mut entry: Entry) -> Result<Entry, String> {
    let name = entry.text("name");
    let problem = match entry.kind {
        Kind::Topic | Kind::Queue if topic_names::is_listed_as_internal(name) => {
            Some(format!("'{name}' is an internal topic"))
        }
        Kind::Topic | Kind::Queue => topic_names::creation_error(name),
        Kind::SqsQueue => attributes::parse(name, &entry.configs("attributes"), &entry.configs("tags")).err(),
        Kind::Binding if !["queue", "exchange"].contains(&entry.text("destination_type")) => {
            Some("destination_type: expected queue or exchange".to_owned())
        }
        Kind::AmqpQueue | Kind::Exchange if name.starts_with("amq.") => {
            Some("names that begin with 'amq.' are reserved".to_owned())
        }
        Kind::AmqpQueue | Kind::Exchange | Kind::Binding => {
            let long = entry.kind.fields().iter().find(|it| entry.text(it.0).len() > MAX_AMQP_BYTES);
            long.map(|(field, _)| format!("{field}: expected at most {MAX_AMQP_BYTES} bytes"))
        }
        Kind::Quota => {
            if let Ok(address) = entry.text("ip").parse::<IpAddr>() {
                entry.fields["ip"] = address.to_string().into();
            }
            access::entity_of(&entry).is_empty().then(|| "'user', 'client_id' or 'ip' is missing".to_owned())
        }
        Kind::Acl => return Ok(access::entry_of(&access::acls_of(&entry)?)),
        Kind::Cluster | Kind::Group | Kind::User => None,
    };
    problem.map_or(Ok(entry), Err)
}

/// The list of complete sections comes last, so that a file that was cut short allows no deletion.
pub(super) fn write(definitions: &Definitions, remarks: &[String]) -> String {
    let mut text = "# Definitions for 'alluvium cluster apply'.\n".to_owned();
    text.extend(remarks.iter().map(|it| format!("# {}\n", printable::line(it))));
    for Entry { kind, fields } in definitions.entries.values() {
        let section = kind.name();
        text += &if *kind == Kind::Cluster { "\n".to_owned() } else { format!("\n[[{section}]]\n") };
        for (name, of_type) in kind.fields().iter().filter(|it| fields[it.0] != it.1.default()) {
            let value = &fields[name];
            if let Type::Settings(_) = of_type {
                text += &format!("[{section}.{name}]\n");
                let settings = value.as_object().into_iter().flatten();
                text.extend(settings.map(|(name, it)| format!("{} = {}\n", key(name), setting(text_of(it)))));
            } else {
                text +=
                    &format!("{name} = {}\n", inline(value).unwrap_or_else(|| quoted(&value.to_string())));
            }
        }
    }
    let complete = definitions.complete.iter().map(|kind| quoted(kind.name())).collect::<Vec<_>>().join(", ");
    text + &format!(
        "\n[file]\nversion = {VERSION}\n# --delete applies only to these sections.\ncomplete = [{complete}]\n"
    )
}

fn setting(text: String) -> String {
    let is_plain = text.parse::<bool>().is_ok() || text.parse::<i64>().is_ok_and(|it| it.to_string() == text);
    if is_plain { text } else { quoted(&text) }
}

/// `None` if the value contains a null, which TOML lacks.
fn inline(value: &Value) -> Option<String> {
    Some(match value {
        Value::Null => return None,
        Value::String(text) => quoted(text),
        Value::Array(items) => {
            format!("[{}]", items.iter().map(inline).collect::<Option<Vec<_>>>()?.join(", "))
        }
        Value::Object(fields) => {
            let pairs = fields.iter().map(|(name, it)| Some(format!("{} = {}", key(name), inline(it)?)));
            format!("{{ {} }}", pairs.collect::<Option<Vec<_>>>()?.join(", "))
        }
        Value::Bool(_) | Value::Number(_) => value.to_string(),
    })
}

fn key(name: &str) -> String {
    let is_bare =
        !name.is_empty() && name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_".contains(&it));
    if is_bare { name.to_owned() } else { quoted(name) }
}

fn quoted(text: &str) -> String {
    if text.contains('"') && !text.contains(|it: char| it == '\'' || it.is_control()) {
        return format!("'{text}'");
    }
    let mut quoted = String::from('"');
    for it in text.chars() {
        match it {
            '"' | '\\' => quoted.extend(['\\', it]),
            _ if it.is_control() => quoted += &format!("\\u{:04X}", u32::from(it)),
            _ => quoted.push(it),
        }
    }
    quoted + "\""
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn errors_name_their_cause_and_place() {
        for (text, expected) in [
            ("# nothing", "empty"),
            ("[[topics]]", "'topics' is not one of"),
            ("[[topic]]\nname='a'\n[[topic]]\nname='a'", "line 3: 'a' is defined twice"),
            ("[[topic]]\nname='a'\npartitions=0", "line 1: partitions: expected"),
            ("[[topic]]\nname='a'\nsettings.retention.mss=1", "retention.ms'"),
            ("[cluster.settings]\nreplica.moves.paused=true", "operational state"),
            ("[[sqs_queue]]\nname='a'\nattributes.DelaySeconds=901", "0 to 900"),
            ("[[acl]]\nprincipal='a'\nresource_type='topic'\nname='a'\noperations=['read']", "User:NAME"),
            ("[file]\nversion=2", "not 2"),
        ] {
            let error = parse(text).err().unwrap();
            assert!(error.contains(expected), "{error}");
        }
    }

    proptest! {
        #[test]
        fn any_text_survives_a_round_trip(text in "(?s)(.|['\"\\\\\n\x7f.]){1,20}|[-+0-9]{1,3}", number: Option<i64>, real in -1e30..1e30) {
            let mut definitions = Definitions::default();
            let arguments = json!({&text: [number, real, {"": text}]});
            definitions.add(Entry::new(Kind::Binding, &json!({"source": text, "destination": text, "arguments": arguments})));
            definitions.add(Entry::new(Kind::SqsQueue, &json!({"name": "a", "tags": {&text: text}})));
            definitions.complete.insert(Kind::Binding);
            let written = write(&definitions, &[text]);
            prop_assert!(parse(&written) == Ok(definitions), "{written}");
        }

        #[test]
        fn any_fields_are_rejected_or_have_a_stable_form(kind in 0..Kind::ALL.len(), picks: [u8; 8], noise in ".{0,9}") {
            let kind = Kind::ALL[kind];
            let values = ["'topic'", "'User:a'", "['Read']", "[]", "3", "-1", "true", "nan", "{ retention.ms = '+1' }", "{}", &noise];
            let mut text = format!("[[{}]]\n", kind.name());
            for ((name, of_type), pick) in kind.fields().iter().zip(picks) {
                let usual = matches!(of_type, Type::Required).then_some(&values[0]);
                text.extend(values.get(usize::from(pick) % 32).or(usual).map(|it| format!("{name} = {it}\n")));
            }
            if let Ok(parsed) = parse(&text) {
                let written = write(&parsed, &[]);
                let again = write(&parse(&written).unwrap(), &[]);
                prop_assert!(again.split_whitespace().eq(written.split_whitespace()), "{text}");
            }
        }
    }
}
