//! Reads the schema file of `schema register` and `schema check`.

use std::{fs::File, io::Read, path::PathBuf};

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::text_input::decode_text;
use alluvium_schemas::{Format, Reference, limits::SCHEMA_BYTES};
use clap::Args;
use serde_json::{Value, json};

use crate::http::UrlArgs;

#[derive(Args)]
pub(crate) struct SchemaFile {
    /// The subject, such as orders-value for the values of the topic orders
    pub(super) subject: String,
    /// The schema's file, or - for standard input
    #[arg(value_name = "FILE")]
    path: PathBuf,
    /// avro, protobuf or json [default: by the file's name and contents]
    #[arg(long, value_name = "TYPE", value_parser = Format::named)]
    schema_type: Option<Format>,
    /// A type, import or $ref that another subject defines; the default version is the latest; may be repeated
    #[arg(long, value_name = "NAME=SUBJECT[:VERSION]", value_parser = reference)]
    reference: Vec<Reference>,
    #[command(flatten)]
    pub(super) urls: UrlArgs,
}

fn reference(text: &str) -> Result<Reference, &'static str> {
    let (name, target) = text.split_once('=').ok_or("expected NAME=SUBJECT or NAME=SUBJECT:VERSION")?;
    let versioned = target.rsplit_once(':').and_then(|(subject, version)| match version {
        "latest" => Some((subject, -1)),
        number => Some((subject, number.parse().ok()?)),
    });
    let (subject, version) = versioned.unwrap_or((target, -1));
    Ok(Reference { name: name.to_owned(), subject: subject.to_owned(), version })
}

/// `None` if the text is valid as Avro and as JSON Schema.
fn format_of(text: &str) -> Option<Format> {
    if !text.trim_start().starts_with(['{', '[', '"']) {
        return Some(Format::Protobuf);
    }
    let json: Value = serde_json::from_str(text).ok()?;
    let has_any = |keys: &[&str]| keys.iter().any(|it| json.get(it).is_some());
    match json["type"].as_str() {
        _ if !json.is_object() => Some(Format::Avro),
        Some("record" | "enum" | "fixed" | "map" | "int" | "long" | "float" | "double" | "bytes") => {
            Some(Format::Avro)
        }
        Some("object" | "number" | "integer") | None => Some(Format::Json),
        _ => has_any(&["$schema", "$id", "title"]).then_some(Format::Json),
    }
}

impl SchemaFile {
    /// The body of a request with this schema.
    pub(super) fn body(&self) -> Result<String, Failure> {
        let name = self.path.display().to_string();
        let invalid = |reason: String| Failure::usage(&name, format!("{name}: {reason}"));
        let input: Box<dyn Read> = match &*name {
            "-" => Box::new(std::io::stdin()),
            _ => Box::new(File::open(&self.path).map_err(|it| invalid(it.to_string()))?),
        };
        // UTF-16 takes two bytes for each one of ASCII.
        let mut bytes = Vec::new();
        input
            .take(2 * SCHEMA_BYTES as u64 + 4)
            .read_to_end(&mut bytes)
            .map_err(|it| invalid(it.to_string()))?;
        let too_large = || invalid(format!("a schema may have {} MiB", SCHEMA_BYTES >> 20));
        if bytes.len() > 2 * SCHEMA_BYTES + 2 {
            return Err(too_large());
        }
        // A file from an older Windows editor has accents in its comments and docs.
        let is_legacy = str::from_utf8(&bytes).is_err() && !bytes.contains(&0);
        let text = if is_legacy {
            encoding_rs::WINDOWS_1252.decode(&bytes).0.into_owned()
        } else {
            decode_text(&bytes).map_err(invalid)?
        };
        if text.len() > SCHEMA_BYTES {
            return Err(too_large());
        }
        let extension = self.path.extension().map(|it| it.to_ascii_lowercase());
        let by_name = match extension.as_ref().and_then(|it| it.to_str()) {
            Some("avsc" | "avro") => Some(Format::Avro),
            Some("proto") => Some(Format::Protobuf),
            _ => None,
        };
        let fallback = if extension.is_some_and(|it| it == "json") { Format::Json } else { Format::Avro };
        let format = self.schema_type.or(by_name).or_else(|| format_of(&text)).unwrap_or(fallback);
        Ok(json!({"schemaType": format, "schema": text, "references": self.reference}).to_string())
    }

    /// Names the file in an error that concerns its contents.
    pub(super) fn placed(&self, failure: Failure) -> Failure {
        let message = format!("{}: {}", self.path.display(), failure.message);
        if failure.exit() == Exit::Usage { failure.with_message(message) } else { failure }
    }
}
