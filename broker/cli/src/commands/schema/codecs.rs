//! Fetches the schemas with which `consume` decodes and `produce` encodes.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use alluvium_client::failure::Failure;
use alluvium_formats::records::json::ConsumedRecord;
use alluvium_schemas::{
    Decoder, Encoder, Encoders, JsonStyle, Notes, Schema, Source,
    limits::{REFERENCES, STACK_BYTES},
    registry::SchemaValue,
    wire::{Part, SchemaKey},
};
use clap::Args;
use serde_json::Value;

use super::{get, versions_path};
use crate::{
    Context,
    connection::http::{Api, UrlArgs, failure},
    terminal::notice::warn,
};

/// `consume` warns about this many records that it cannot decode.
const MAX_WARNINGS: usize = 3;

#[derive(Args)]
pub(crate) struct EncodeArgs {
    /// Encode JSON values with this schema: an ID, or latest for the subject TOPIC-value
    #[arg(long, value_name = "ID|latest")]
    schema: Option<String>,
    /// The Protobuf message of the values [default: the schema's first]
    #[arg(long, value_name = "NAME", requires = "schema")]
    message: Option<String>,
    /// Encode JSON keys with this schema: an ID, or latest for the subject TOPIC-key
    #[arg(long, value_name = "ID|latest")]
    key_schema: Option<String>,
    /// The Protobuf message of the keys [default: the schema's first]
    #[arg(long, value_name = "NAME", requires = "key_schema")]
    key_message: Option<String>,
    #[command(flatten)]
    urls: UrlArgs,
}

/// Runs work on schemas with the stack that it may need.
pub(crate) fn with_stack<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
        thread
            .expect("a thread can be started")
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn source_of(described: Value) -> Result<(i32, Arc<Source>), String> {
    let it: SchemaValue = serde_json::from_value(described)
        .map_err(|error| format!("the registry's response is malformed: {error}"))?;
    Ok((it.id, Arc::new(Source { format: it.schema_type, text: it.schema, references: it.references })))
}

/// Fetches the references of a schema, and parses it. The inner error says why the schema cannot be used.
async fn parse(api: &Api, described: Value) -> Result<Result<(i32, Arc<Schema>), String>, Failure> {
    let (id, source) = match source_of(described) {
        Ok(found) => found,
        Err(reason) => return Ok(Err(reason)),
    };
    let (mut open, mut sources) = (source.references.clone(), HashMap::new());
    while let Some(reference) = open.pop()
        && sources.len() <= REFERENCES
    {
        if !sources.contains_key(&reference) {
            let request =
                get(format!("{}/{}?deleted=true", versions_path(&reference.subject), reference.version));
            let found = match api.send(&request).await? {
                (200, body) => source_of(body),
                (status, body) => Err(failure("", status, &body).message),
            };
            match found {
                Ok((_, found)) => {
                    open.extend(sources.entry(reference).insert_entry(found).get().references.clone())
                }
                Err(reason) => return Ok(Err(format!("schema {id}: {reference}: {reason}"))),
            }
        }
    }
    let parsed = with_stack(|| Schema::parse_stored(source, &|it| sources.get(it).cloned()));
    Ok(parsed
        .map(|it| (id, Arc::new(it)))
        .map_err(|reason| format!("schema {id} cannot be parsed: {reason}")))
}

impl EncodeArgs {
    pub(crate) async fn encoders(&self, context: &Context, topic: &str) -> Result<Encoders, Failure> {
        if self.schema.is_none() && self.key_schema.is_none() {
            return Ok(Encoders::default());
        }
        let api = Api::connect(context, &self.urls).await?;
        let find = async |flag: &str, part: Part, wanted: &Option<String>, message: &Option<String>| {
            let subject = part.subject_of(topic);
            let path = match wanted.as_deref() {
                None => return Ok(None),
                Some("latest") => versions_path(&subject) + "/latest",
                Some(id) if id.parse::<i32>().is_ok() => format!("schemas/ids/{id}"),
                Some(other) => {
                    let hint = format!("a file is registered first: alluvium schema register {subject} FILE");
                    return Err(Failure::usage(
                        flag,
                        format!("{flag} {other}: neither a schema ID nor 'latest'"),
                    )
                    .hint(hint));
                }
            };
            let parsed = parse(&api, api.call(&subject, get(path)).await?).await?;
            let encoder = parsed
                .and_then(|(id, schema)| Encoder::new(id, schema, message.as_deref(), JsonStyle::Plain));
            encoder.map(Some).map_err(|reason| Failure::usage(flag, reason))
        };
        Ok(Encoders {
            key: find("--key-schema", Part::Key, &self.key_schema, &self.key_message).await?,
            value: find("--schema", Part::Value, &self.schema, &self.message).await?,
        })
    }
}

pub(crate) struct Decoding {
    api: Api,
    decoder: Decoder,
    warnings: usize,
}

impl Decoding {
    pub(crate) async fn connect(context: &Context, urls: &UrlArgs) -> Result<Self, Failure> {
        Ok(Self {
            api: Api::connect(context, urls).await?,
            decoder: Decoder::new(JsonStyle::Plain),
            warnings: 0,
        })
    }

    /// Fetches the schemas of these records. Fails if the registry is unavailable, so that a group commits no record undecoded.
    pub(crate) async fn prepare(&mut self, records: &[ConsumedRecord]) -> Result<(), Failure> {
        self.decoder.trim();
        let missing: BTreeSet<_> =
            records.iter().flat_map(|record| self.decoder.missing(record.into())).collect();
        for key in missing {
            let path = match key {
                SchemaKey::Id(id) => format!("schemas/ids/{id}"),
                SchemaKey::Guid(guid) => format!("schemas/guids/{guid}"),
            };
            let found = match self.api.send(&get(path)).await? {
                (200, body) => parse(&self.api, body).await?,
                (404, body) if body["error_code"] == 40403 => {
                    Err(format!("{key} is not registered, or not visible to this user"))
                }
                (status, body) => return Err(failure(&key.to_string(), status, &body)),
            };
            self.decoder.insert(key, found);
        }
        Ok(())
    }

    pub(crate) fn decode(&mut self, record: &ConsumedRecord) -> (ConsumedRecord, Notes) {
        let mut record = record.clone();
        let notes = self.decoder.replace(&mut record);
        for (part, reason) in Part::BOTH.into_iter().zip([&notes.key_error, &notes.value_error]) {
            if let Some(reason) = reason
                && self.warnings < MAX_WARNINGS
            {
                self.warnings += 1;
                let more = if self.warnings == MAX_WARNINGS {
                    "; only JSON output reports further ones"
                } else {
                    ""
                };
                let ConsumedRecord { topic, partition, offset, .. } = &record;
                warn(format!(
                    "{topic}-{partition}, offset {offset}: the {} is not decoded: {reason}{more}",
                    part.name()
                ));
            }
        }
        (record, notes)
    }
}
