//! Reads the schema file of `schema register` and `schema check`.

use std::{fs::File, io::Read, path::PathBuf};

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::text_input::decode_text;
use alluvium_schemas::{Format, Reference, SchemaRequest, limits::SCHEMA_BYTES};
use clap::Args;

use crate::{connection::http::UrlArgs, terminal::notice::note};

/// Room for the largest schema in UTF-16, and with the escapes of an export.
const FILE_BYTES: usize = 4 * SCHEMA_BYTES;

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

impl SchemaFile {
    /// The body of a request with this schema.
    pub(super) fn body(&self) -> Result<String, Failure> {
        let name = self.path.display().to_string();
        let invalid = |reason: String| Failure::usage(&name, format!("{name}: {reason}"));
        let input: Box<dyn Read> = match &*name {
            "-" => Box::new(std::io::stdin()),
            _ => Box::new(File::open(&self.path).map_err(|it| invalid(it.to_string()))?),
        };
        let mut bytes = Vec::new();
        input.take(FILE_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(|it| invalid(it.to_string()))?;
        let too_large = || invalid(format!("a schema may have {} MiB", SCHEMA_BYTES >> 20));
        if bytes.starts_with(b"Obj\x01") {
            return Err(invalid(
                "it is an Avro data file: extract its schema, as 'avro-tools getschema' does".to_owned(),
            ));
        }
        if bytes.len() > FILE_BYTES {
            return Err(too_large());
        }
        let text = decode_text(&bytes).map_err(invalid)?;
        let extension = self.path.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
        let mut request = SchemaRequest::from_file(&text, &extension, self.schema_type).map_err(invalid)?;
        if request.schema.len() > SCHEMA_BYTES {
            return Err(too_large());
        }
        if request.was_wrapped {
            note(format!(
                "{name} is a registry's export; using the {} schema in it",
                request.schema_type.name()
            ));
        }
        request.references.retain(|own| self.reference.iter().all(|it| it.name != own.name));
        request.references.extend(self.reference.iter().cloned());
        serde_json::to_string(&request).map_err(|it| invalid(it.to_string()))
    }

    /// Names the file in an error that concerns its contents.
    pub(super) fn placed(&self, failure: Failure) -> Failure {
        let message = format!("{}: {}", self.path.display(), failure.message);
        if failure.exit() == Exit::Usage { failure.with_message(message) } else { failure }
    }
}
