//! Reads the `[client]` table of an `alluvium.toml`.

use std::{fmt::Display, fs, io::ErrorKind, path::Path};

use alluvium_cli_terminal::notice::warn;
use alluvium_client::failure::Failure;
use alluvium_config::{ClientSetting, client_text, toml_error};

use super::known;

/// The table's settings, each with its value as text.
pub(super) type ClientTable = Vec<(&'static ClientSetting, String)>;

/// Reads the table from a default configuration file. It is empty if the file or the table is missing.
pub(super) fn read(file: &Path) -> Result<ClientTable, Failure> {
    let name = file.display().to_string();
    let ignore_file = |reason: &dyn Display| {
        warn(format!("{name} is ignored: {reason}"));
        Ok(Vec::new())
    };

    let bytes = match fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        // The file also holds server settings, so perhaps only the server's OS user may read it.
        Err(error) => return ignore_file(&error),
    };

    match client_text(&bytes) {
        Ok(text) => parse(&name, &text),
        Err(reason) => ignore_file(&reason),
    }
}

pub(super) fn parse(file_name: &str, text: &str) -> Result<ClientTable, Failure> {
    let invalid = |reason: &dyn Display| Failure::usage(file_name, format!("{file_name}: {reason}"));

    let document: toml::Table = text.parse().map_err(|error| invalid(&toml_error(text, &error)))?;
    let Some(table) = document.get("client") else { return Ok(Vec::new()) };
    let table = table.as_table().ok_or_else(|| invalid(&"'client' is not a table"))?;

    table.iter().map(|(key, value)| Ok((known(key, file_name)?, text_of(value)))).collect()
}

/// A value as it would be written in a flag.
fn text_of(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Array(items) => {
            items.iter().filter_map(toml::Value::as_str).collect::<Vec<_>>().join(",")
        }
        other => other.to_string(),
    }
}
