//! Parses and checks the TOML file of `cluster apply`, which has the *definitions* of topics, queues, ACLs and so on.
//! `writer` does the reverse.
//!
//! Each kind of definition has a section, such as `[[topic]]`, whose tables are *entries*. A final `[file]` table has the
//! format's version, and lists the *complete* sections: those in which `--delete` removes whatever the file lacks.

mod writer;

use std::{net::IpAddr, path::Path};

use alluvium_config::{sqs as attributes, toml_error, topic_names};
use alluvium_formats::text_input::read_text;
use metadata::Configs;
use serde_json::{Value, json};

pub(super) use self::writer::write;
use super::{
    access,
    model::{Definitions, Entry, items_of, text_of},
    sections::{Field, Kind, Type},
    settings::Family,
};

const VERSION: i64 = 1;
const MAX_BYTES: u64 = 256 << 20;
/// The longest string in Kafka's protocol.
const MAX_TEXT_BYTES: usize = i16::MAX as usize;
/// The longest name in AMQP.
const MAX_AMQP_BYTES: usize = 255;

pub(super) fn read(path: &Path) -> Result<Definitions, String> {
    parse(&read_text(path, MAX_BYTES)?)
}

/// The fuzz target: what parses must also be written in a form that parses.
pub fn fuzz(input: &[u8]) {
    if let Ok(definitions) = parse(&String::from_utf8_lossy(input)) {
        assert_eq!(parse(&write(&definitions, &[])).err(), None);
    }
}

fn parse(text: &str) -> Result<Definitions, String> {
    let mut sections: toml::Table = text.parse().map_err(|error| toml_error(text, &error))?;
    if sections.is_empty() {
        return Err("it is empty".to_owned());
    }

    let mut definitions = Definitions::default();
    if let Some(trailer) = sections.remove("file") {
        let complete = parse_trailer(&trailer).map_err(|reason| format!("[file]: {reason}"))?;
        definitions.complete.extend(complete);
    }

    for (section, value) in &sections {
        let kind = Kind::parse(section).map_err(|reason| format!("the section {reason}"))?;
        let tables = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);

        for (index, table) in tables.iter().enumerate() {
            let with_place =
                |reason: String| format!("{}: {reason}", place(text, section, index, tables.len()));
            let entry = parse_entry(kind, table).map_err(with_place)?;

            let label = entry.label();
            if !definitions.add(entry) {
                return Err(with_place(format!("'{label}' is defined twice")));
            }
        }
    }
    Ok(definitions)
}

/// Names the table at `index` among the `count` of a section, by its line if its header can be found.
fn place(text: &str, section: &str, index: usize, count: usize) -> String {
    let header = format!("[[{section}]]");
    let mut headers = (1..).zip(text.lines()).filter(|(_, line)| line.trim_start().starts_with(&header));

    match headers.nth(index) {
        Some((number, _)) => format!("the {section} at line {number}"),
        None if count == 1 => section.to_owned(),
        None => format!("{section} number {}", index + 1),
    }
}

/// Parses `[file]`, and returns the sections that it lists as complete.
fn parse_trailer(trailer: &toml::Value) -> Result<Vec<Kind>, String> {
    let trailer = json_of(trailer)?;
    if let Some(version) = trailer.get("version")
        && *version != VERSION
    {
        return Err(format!("this program reads version {VERSION}, not {version}"));
    }

    let is_known =
        |(name, value): (&String, &Value)| name == "version" || (name == "complete" && value.is_array());
    if !trailer.as_object().is_some_and(|fields| fields.iter().all(is_known)) {
        return Err("expected only 'version', and 'complete' with a list of sections".to_owned());
    }
    items_of(&trailer["complete"]).iter().map(|section| Kind::parse(&text_of(section))).collect()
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
            table.iter().map(|(name, value)| Ok((name.as_str(), json_of(value)?))).collect()
        }
        toml::Value::Float(_) | toml::Value::Datetime(_) => Err("dates, nan and inf need quotes".to_owned()),
    }
}

fn parse_entry(kind: Kind, table: &toml::Value) -> Result<Entry, String> {
    let mut fields = json!({});
    for (name, value) in table.as_table().ok_or("expected a table")? {
        let Some(field) = kind.fields().iter().find(|field| field.name == name) else {
            let known: Vec<_> = kind.fields().iter().map(|field| field.name).collect();
            return Err(format!("the field '{name}' is not one of {}", known.join(", ")));
        };
        fields[name] = parse_field(field.of_type, value).map_err(|reason| format!("{name}: {reason}"))?;
    }

    for &Field { name, of_type } in kind.fields() {
        let is_required = matches!(of_type, Type::Required | Type::Words);
        if is_required && (fields[name].is_null() || fields[name] == "") {
            return Err(format!("'{name}' is missing"));
        }
    }
    checked(Entry::new(kind, &fields))
}

fn parse_field(of_type: Type, value: &toml::Value) -> Result<Value, String> {
    let mut value = json_of(value)?;
    let (is_valid, expected) = match of_type {
        Type::Required | Type::Optional | Type::Text(_) => (value.is_string(), "a string"),
        Type::Flag(_) => (value.is_boolean(), "true or false"),
        Type::Count(max) => {
            let is_in_range = value.as_i64().is_some_and(|count| (1..=i64::from(max)).contains(&count));
            return if is_in_range {
                Ok(value)
            } else {
                Err(format!("expected a whole number from 1 to {max}"))
            };
        }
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

/// Adds the settings of `table` in their normal form. TOML reads a name with dots and without quotes as nested tables.
fn flatten(family: Family, prefix: &str, table: &Value, settings: &mut Configs) -> Result<(), String> {
    for (name, value) in table.as_object().ok_or("expected a table")? {
        let name = format!("{prefix}{name}");
        let text = match value {
            // An SQS attribute, such as the redrive policy, may itself be a JSON object.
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

/// Checks the rules of the entry's kind, and normalizes a quota's address and an ACL.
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
            let too_long =
                entry.kind.fields().iter().find(|field| entry.text(field.name).len() > MAX_AMQP_BYTES);
            too_long.map(|field| format!("{}: expected at most {MAX_AMQP_BYTES} bytes", field.name))
        }
        Kind::Quota => {
            if let Ok(address) = entry.text("ip").parse::<IpAddr>() {
                entry.fields["ip"] = address.to_string().into();
            }
            access::entity_of(&entry).is_empty().then(|| "'user', 'client_id' or 'ip' is missing".to_owned())
        }
        // Converting it to ACLs and back checks it, and normalizes its spelling.
        Kind::Acl => return Ok(access::entry_of(&access::acls_of(&entry)?)),
        Kind::Cluster | Kind::Group | Kind::User => None,
    };
    problem.map_or(Ok(entry), Err)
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
            for (Field { name, of_type }, pick) in kind.fields().iter().zip(picks) {
                let usual = matches!(of_type, Type::Required).then_some(&values[0]);
                text.extend(values.get(usize::from(pick) % 32).or(usual).map(|value| format!("{name} = {value}\n")));
            }
            if let Ok(parsed) = parse(&text) {
                let written = write(&parsed, &[]);
                let again = write(&parse(&written).unwrap(), &[]);
                prop_assert!(again.split_whitespace().eq(written.split_whitespace()), "{text}");
            }
        }
    }
}
