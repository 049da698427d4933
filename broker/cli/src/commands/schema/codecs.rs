//! Fetches the schemas with which `consume` decodes and `produce` encodes.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use alluvium_api::search::SearchRequest;
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded, failure},
};
use alluvium_cli_terminal::notice::warn;
use alluvium_client::failure::Failure;
use alluvium_formats::records::{
    json::ConsumedRecord,
    matcher::{Header, Matcher},
};
use alluvium_schemas::{
    Decoder, Encoder, Encoders, Format, JsonStyle, Notes, Reference, Schema, Source,
    filtering::Judgement,
    limits::{REFERENCES as MAX_REFERENCES, STACK_BYTES},
    registry::Code,
    wire::{Part, SchemaKey},
};
use clap::Args;
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::registry::{get, has_code, versions_path};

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
    pub(crate) urls: UrlArgs,
}

/// The flags that select the schema of the keys, or of the values.
struct Choice<'a> {
    flag: &'static str,
    part: Part,
    schema: Option<&'a str>,
    message: Option<&'a str>,
}

impl EncodeArgs {
    pub(crate) fn encodes(&self, part: Part) -> bool {
        match part {
            Part::Key => self.key_schema.is_some(),
            Part::Value => self.schema.is_some(),
        }
    }

    pub(crate) async fn encoders(&self, context: &Context, topic: &str) -> Result<Encoders, Failure> {
        if self.schema.is_none() && self.key_schema.is_none() {
            return Ok(Encoders::default());
        }

        let key = Choice {
            flag: "--key-schema",
            part: Part::Key,
            schema: self.key_schema.as_deref(),
            message: self.key_message.as_deref(),
        };
        let value = Choice {
            flag: "--schema",
            part: Part::Value,
            schema: self.schema.as_deref(),
            message: self.message.as_deref(),
        };

        let api = Api::connect(context, &self.urls).await?;
        Ok(Encoders { key: key.encoder(&api, topic).await?, value: value.encoder(&api, topic).await? })
    }
}

impl Choice<'_> {
    /// Fetches the selected schema. Returns `None` if the flag is not given.
    async fn encoder(&self, api: &Api, topic: &str) -> Result<Option<Encoder>, Failure> {
        let flag = self.flag;
        let subject = self.part.subject_of(topic);
        let path = match self.schema {
            None => return Ok(None),
            Some("latest") => versions_path(&subject) + "/latest",
            Some(id) if id.parse::<i32>().is_ok() => format!("schemas/ids/{id}"),
            Some(other) => {
                let message = format!("{flag} {other}: neither a schema ID nor 'latest'");
                let hint = format!("a file is registered first: alluvium schema register {subject} FILE");
                return Err(Failure::usage(flag, message).hint(hint));
            }
        };

        let mut described = api.call(&subject, get(path)).await?;
        if let Some(Ok(id)) = self.schema.map(str::parse) {
            described = with_id(described, SchemaKey::Id(id));
        }
        let parsed = parse(api, described).await?;
        let encoder =
            parsed.and_then(|(id, schema)| Encoder::new(id, schema, self.message, JsonStyle::Plain));
        encoder.map(Some).map_err(|reason| Failure::usage(flag, reason))
    }
}

/// Decodes consumed records with the schemas that they name.
pub(crate) struct Decoding {
    api: Api,
    decoder: Decoder,
    /// The topics that `require_fields` has found to have a subject for their values.
    topics_with_schema: BTreeSet<String>,
    warnings: usize,
}

impl Decoding {
    pub(crate) async fn connect(
        context: &Context,
        urls: &UrlArgs,
        style: JsonStyle,
    ) -> Result<Self, Failure> {
        Ok(Self::new(Api::connect(context, urls).await?, style))
    }

    pub(crate) fn new(api: Api, style: JsonStyle) -> Self {
        Self { api, decoder: Decoder::new(style), topics_with_schema: BTreeSet::new(), warnings: 0 }
    }

    /// Fails if the topic's schemas lack a field that one of the `comparisons` names. The broker decides that, in a
    /// search of no records. Another vendor's registry has no such search. Call this before `judge`.
    pub(crate) async fn require_fields(
        &mut self,
        topic: &str,
        comparisons: &[String],
    ) -> Result<(), Failure> {
        if comparisons.is_empty() {
            return Ok(());
        }

        let subject = Part::Value.subject_of(topic);
        match self.api.send(&get(versions_path(&subject) + "?deleted=true")).await? {
            (200, _) => {
                self.topics_with_schema.insert(topic.to_owned());
            }
            (403 | 404, _) => {}
            (status, body) => return Err(failure(&subject, status, &body)),
        }

        for comparison in comparisons {
            let body = SearchRequest {
                field: Some(comparison.clone()),
                decode: true,
                from: Some("start".to_owned()),
                ..SearchRequest::default()
            };
            let request = Request::new(Method::POST, format!("topics/{}/search", encoded(topic)));
            if let (400, body) = self.api.send(&request.body(json!(body).to_string())).await? {
                return Err(Failure::usage("--where", failure(topic, 400, &body).message));
            }
        }
        Ok(())
    }

    /// Applies the conditions to a record whose schemas `prepare` has fetched.
    pub(crate) fn judge(&self, matcher: &Matcher, record: &ConsumedRecord) -> Judgement {
        let has_schema = self.topics_with_schema.contains(&*record.topic);
        self.decoder.judge(matcher, record.into(), headers_of(record), has_schema)
    }

    /// Fetches the schemas of these records.
    ///
    /// Fails if the registry is unavailable, so that a group commits no record undecoded.
    pub(crate) async fn prepare(&mut self, records: &[ConsumedRecord]) -> Result<(), Failure> {
        // Empties the cache of schemas if it is full.
        self.decoder.trim();
        let missing: BTreeSet<_> =
            records.iter().flat_map(|record| self.decoder.missing(record.into())).collect();

        for key in missing {
            let path = match key {
                SchemaKey::Id(id) => format!("schemas/ids/{id}"),
                SchemaKey::Guid(guid) => format!("schemas/guids/{guid}"),
            };
            let found = match self.api.send(&get(path)).await? {
                (200, body) => parse(&self.api, with_id(body, key)).await?,
                (404, body) if has_code(&body, Code::SCHEMA_NOT_FOUND) => {
                    Err(format!("{key} is not registered, or not visible to this user"))
                }
                (status, body) => return Err(failure(&key.to_string(), status, &body)),
            };
            self.decoder.insert(key, found);
        }
        Ok(())
    }

    /// Returns a copy of the record with its key and value decoded, as far as `prepare` has found their schemas.
    pub(crate) fn decode(&mut self, record: &ConsumedRecord) -> (ConsumedRecord, Notes) {
        let mut record = record.clone();
        let notes = self.decoder.replace(&mut record);

        if let Some(reason) = &notes.key_error {
            self.warn_of_undecoded(&record, Part::Key, reason);
        }
        if let Some(reason) = &notes.value_error {
            self.warn_of_undecoded(&record, Part::Value, reason);
        }
        (record, notes)
    }

    fn warn_of_undecoded(&mut self, record: &ConsumedRecord, part: Part, reason: &str) {
        if self.warnings >= MAX_WARNINGS {
            return;
        }
        self.warnings += 1;

        let ConsumedRecord { topic, partition, offset, .. } = record;
        let part = part.name();
        let more = if self.warnings == MAX_WARNINGS { "; only JSON output reports further ones" } else { "" };
        warn(format!("{topic}-{partition}, offset {offset}: the {part} is not decoded: {reason}{more}"));
    }
}

pub(crate) fn headers_of(record: &ConsumedRecord) -> impl Iterator<Item = Header<'_>> + Clone {
    record.headers.iter().map(|(name, value)| (&name[..], value.as_deref()))
}

/// Runs `work` on a thread with a large stack, which parsing and encoding with deeply nested schemas needs.
pub(crate) fn with_stack<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
        thread
            .expect("a thread can be started")
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// A schema with its ID, or why it cannot be used.
pub(super) type Parsed = Result<(i32, Arc<Schema>), String>;

/// Parses the schema in a response, after fetching its references. Fails only if the registry is unavailable.
pub(super) async fn parse(api: &Api, response: Value) -> Result<Parsed, Failure> {
    let (id, source) = match source_of(response) {
        Ok(found) => found,
        Err(reason) => return Ok(Err(reason)),
    };

    let mut pending = source.references.clone();
    let mut sources = HashMap::new();
    while let Some(reference) = pending.pop()
        && sources.len() <= MAX_REFERENCES
    {
        if sources.contains_key(&reference) {
            continue;
        }

        let path = format!("{}/{}?deleted=true", versions_path(&reference.subject), reference.version);
        let found = match api.send(&get(path)).await? {
            (200, body) => source_of(body),
            (status, body) => Err(failure("", status, &body).message),
        };
        let referenced = match found {
            Ok((_, referenced)) => referenced,
            Err(reason) => return Ok(Err(format!("schema {id}: {reference}: {reason}"))),
        };
        pending.extend(referenced.references.iter().cloned());
        sources.insert(reference, referenced);
    }

    let parsed = with_stack(|| Schema::parse_stored(source, &|reference| sources.get(reference).cloned()));
    Ok(match parsed {
        Ok(schema) => Ok((id, Arc::new(schema))),
        Err(reason) => Err(format!("schema {id} cannot be parsed: {reason}")),
    })
}

/// Confluent's registry leaves the ID out of a response if the request has named it.
fn with_id(mut response: Value, key: SchemaKey) -> Value {
    if let (Some(fields), SchemaKey::Id(id)) = (response.as_object_mut(), key) {
        fields.insert("id".to_owned(), id.into());
    }
    response
}

/// Reads the ID and the source of the schema in a response.
fn source_of(response: Value) -> Result<(i32, Arc<Source>), String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct Described {
        #[serde(default)]
        id: i32,
        schema_type: Option<Format>,
        schema: String,
        references: Option<Vec<Reference>>,
    }

    let Described { id, schema_type, schema, references } = serde_json::from_value(response)
        .map_err(|error| format!("the registry's response is malformed: {error}"))?;
    let format = schema_type.unwrap_or_default();
    let references = references.unwrap_or_default();
    Ok((id, Arc::new(Source { format, text: schema, references })))
}
