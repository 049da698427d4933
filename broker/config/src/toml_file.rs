//! Parses TOML configuration files and expands the environment variables in them.

use std::{collections::BTreeMap, path::Path};

use super::{ConfigError, toml_error};

/// Flattens a TOML document to (dotted name, value): `log.retention.ms = 1`, `"log.retention.ms" = 1` and a table
/// `[log.retention]` are equivalent.
pub(super) fn parse_file(
    path: &Path,
    text: &str,
    environment: &BTreeMap<String, String>,
) -> Result<Vec<(String, String)>, ConfigError> {
    let fail = |reason: String| ConfigError::File { path: path.to_owned(), reason };
    let mut document: toml::Table = text.parse().map_err(|error| fail(toml_error(text, &error)))?;
    // The `[client]` table is only for the CLI's client commands.
    document.remove("client");
    let mut flat = Vec::new();
    let mut open = vec![(String::new(), toml::Value::Table(document))];
    while let Some((name, value)) = open.pop() {
        let value = match value {
            toml::Value::Table(table) => {
                for (key, value) in table.into_iter().rev() {
                    let name = if name.is_empty() { key } else { format!("{name}.{key}") };
                    open.push((name, value));
                }
                continue;
            }
            // Do not expand Kafka config provider placeholders in a JAAS config. Our `${VARIABLE:default}` syntax would
            // read `${env:NAME}` as variable `env` with default `NAME`, making "NAME" the password. Validation rejects
            // the unexpanded placeholder later.
            toml::Value::String(text)
                if name.ends_with("jaas.config")
                    && ["${env:", "${file:", "${dir"].iter().any(|it| text.contains(it)) =>
            {
                text
            }
            toml::Value::String(text) => {
                expand(&text, environment).map_err(|reason| fail(format!("{name}: {reason}")))?
            }
            toml::Value::Integer(number) => number.to_string(),
            toml::Value::Boolean(flag) => flag.to_string(),
            toml::Value::Float(number) => number.to_string(),
            toml::Value::Array(items) => {
                let mut words = Vec::new();
                for item in items {
                    match item {
                        toml::Value::String(text) => {
                            words.push(
                                expand(&text, environment)
                                    .map_err(|reason| fail(format!("{name}: {reason}")))?,
                            );
                        }
                        other => {
                            return Err(fail(format!(
                                "{name}: list items must be strings, not {}",
                                other.type_str()
                            )));
                        }
                    }
                }
                words.join(",")
            }
            toml::Value::Datetime(_) => return Err(fail(format!("{name}: no setting takes a date"))),
        };
        flat.push((name, value));
    }
    Ok(flat)
}

/// Replaces `${NAME}` and `${NAME:default}`.
fn expand(text: &str, environment: &BTreeMap<String, String>) -> Result<String, String> {
    let mut out = String::new();
    let mut rest = text;
    while let Some(start) = rest.find("${") {
        out.push_str(&rest[..start]);
        let inner = &rest[start + 2..];
        let end = inner.find('}').ok_or_else(|| "'${' without '}'".to_owned())?;
        let (name, default) = match inner[..end].split_once(':') {
            Some((name, default)) => (name, Some(default)),
            None => (&inner[..end], None),
        };
        match (environment.get(name), default) {
            (Some(value), _) => out.push_str(value),
            (None, Some(default)) => out.push_str(default),
            (None, None) => {
                return Err(format!("the environment variable {name} is not set, and no default is given"));
            }
        }
        rest = &inner[end + 1..];
    }
    out.push_str(rest);
    Ok(out)
}
