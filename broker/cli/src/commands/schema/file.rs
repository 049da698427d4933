//! Reads the schema file of `schema register` and `schema check`.

use std::{
    fs::File,
    io::{self, Read},
    path::PathBuf,
};

use alluvium_cli_connection::http::UrlArgs;
use alluvium_cli_terminal::notice::note;
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::text_input::decode_text;
use alluvium_schemas::{Format, Reference, SchemaRequest, limits::SCHEMA_BYTES};
use clap::Args;

/// The limit for a file. The largest schema fits even in UTF-16, and as an escaped string in a registry's JSON export.
const FILE_BYTES: usize = 4 * SCHEMA_BYTES;
/// The first bytes of an Avro data file.
const AVRO_MAGIC: &[u8] = b"Obj\x01";
/// The version in a reference that stands for the latest.
const LATEST: i32 = -1;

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
    #[arg(long, value_name = "NAME=SUBJECT[:VERSION]", value_parser = parse_reference)]
    reference: Vec<Reference>,
    #[command(flatten)]
    pub(super) urls: UrlArgs,
}

impl SchemaFile {
    /// The body of a request with this schema.
    pub(super) fn body(&self) -> Result<String, Failure> {
        let name = self.path.display().to_string();
        let invalid = |reason: String| Failure::usage(&name, format!("{name}: {reason}"));
        let too_large = || invalid(format!("a schema may have {} MiB", SCHEMA_BYTES >> 20));

        let bytes = self.read().map_err(|error| invalid(error.to_string()))?;
        if bytes.starts_with(AVRO_MAGIC) {
            let reason = "it is an Avro data file: extract its schema, as 'avro-tools getschema' does";
            return Err(invalid(reason.to_owned()));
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
            let format = request.schema_type.name();
            note(format!("{name} is a registry's export; using the {format} schema in it"));
        }

        // A reference on the command line replaces the file's reference of the same name.
        request.references.retain(|in_file| self.reference.iter().all(|given| given.name != in_file.name));
        request.references.extend(self.reference.iter().cloned());
        serde_json::to_string(&request).map_err(|error| invalid(error.to_string()))
    }

    /// Names the file in a failure that concerns its contents.
    pub(super) fn name_in(&self, failure: Failure) -> Failure {
        if failure.exit() != Exit::Usage {
            return failure;
        }

        let message = format!("{}: {}", self.path.display(), failure.message);
        failure.with_message(message)
    }

    /// Reads at most one byte more than `FILE_BYTES`.
    fn read(&self) -> io::Result<Vec<u8>> {
        let input: Box<dyn Read> = if self.path.as_os_str() == "-" {
            Box::new(io::stdin())
        } else {
            Box::new(File::open(&self.path)?)
        };

        let mut bytes = Vec::new();
        input.take(FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

fn parse_reference(text: &str) -> Result<Reference, &'static str> {
    let (name, target) = text.split_once('=').ok_or("expected NAME=SUBJECT or NAME=SUBJECT:VERSION")?;

    // A subject may itself contain a colon.
    let versioned = target.rsplit_once(':').and_then(|(subject, version)| match version {
        "latest" => Some((subject, LATEST)),
        number => Some((subject, number.parse().ok()?)),
    });
    let (subject, version) = versioned.unwrap_or((target, LATEST));
    Ok(Reference { name: name.to_owned(), subject: subject.to_owned(), version })
}
