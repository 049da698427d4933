//! A parsed schema of any format.

mod fields;

use std::sync::Arc;

use alluvium_formats::records::{json::ProducedRecord, json_text::canonical};
use aws_lc_rs::digest::{Context, SHA256};
use serde_json::{Value, value::RawValue};

use crate::{
    Format, Policy, Problem, Reference, Source,
    avro::{Avro, without_comments},
    json::JsonSchema,
    limits::Origin,
    protobuf::Protobuf,
    source::{Dependencies, Find, without_bom},
    wire::{self, Framed, Part, SchemaKey},
    work,
};

/// Begins the fingerprint of a Protobuf schema whose message indexes depend on its spelling. Older versions stored one fingerprint
/// for all spellings, without this mark.
pub(crate) const INDEXED_PREFIX: &str = "i";

/// The part of a fingerprint that all spellings of a Protobuf schema share. `None` if their message indexes cannot differ.
pub(crate) fn without_indexes(fingerprint: &str) -> Option<&str> {
    Some(fingerprint.strip_prefix(INDEXED_PREFIX)?.split_once('-')?.0)
}

/// How Avro values look as JSON. The other formats have one style each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonStyle {
    /// A union names its branch only if it has several besides null, and a decimal is a string of digits.
    Plain,
    /// The JSON encoding of Avro's specification, which REST Proxy uses.
    Specified,
}

pub struct Schema {
    source: Arc<Source>,
    dependencies: Dependencies,
    parsed: Parsed,
}

enum Parsed {
    Avro(Avro),
    Json(JsonSchema),
    Protobuf(Protobuf),
}

/// A subschema of three bytes takes about 800 once it is parsed.
fn turn_for(source: &Source, dependencies: &Dependencies) -> work::Turn {
    work::turn(300 * (source.text.len() + dependencies.iter().map(|it| it.1.text.len()).sum::<usize>()))
}

/// The text as it is stored, unless it is a Protobuf descriptor.
pub(crate) fn stored_layout(source: &Source) -> String {
    let text = without_bom(&source.text);
    // Only the bare name of an Avro primitive is not JSON.
    let compact = |text: &str| {
        serde_json::from_str::<&RawValue>(text)
            .map_or_else(|_| Value::from(text.trim()).to_string(), canonical)
    };
    match source.format {
        Format::Protobuf => text.replace("\r\n", "\n").replace('\r', "\n"),
        Format::Avro => compact(&without_comments(text)),
        Format::Json => compact(text),
    }
}

impl Schema {
    /// `find` looks up a reference. The error names the cause and its place.
    pub fn parse(
        source: Arc<Source>,
        find: &dyn Fn(&Reference) -> Option<Arc<Source>>,
    ) -> Result<Self, String> {
        Self::parse_as(source, find, Origin::New)
    }

    /// Like `parse`, for a schema that a registry has stored already.
    pub fn parse_stored(
        source: Arc<Source>,
        find: &dyn Fn(&Reference) -> Option<Arc<Source>>,
    ) -> Result<Self, String> {
        Self::parse_as(source, find, Origin::Stored)
    }

    pub(crate) fn parse_as(source: Arc<Source>, find: Find<'_>, origin: Origin) -> Result<Self, String> {
        let dependencies = source.dependencies(find)?;
        // Protobuf counts its memory itself.
        let turn = || turn_for(&source, &dependencies);
        let parsed = match source.format {
            Format::Avro => Parsed::Avro(Avro::parse(&source.text, &dependencies, origin, turn())?),
            Format::Json => Parsed::Json(JsonSchema::parse(&source.text, &dependencies, origin, turn())?),
            Format::Protobuf => Parsed::Protobuf(Protobuf::parse(&source.text, &dependencies, origin)?),
        };
        Ok(Self { source, dependencies, parsed })
    }

    pub fn format(&self) -> Format {
        self.source.format
    }

    /// An estimate of the memory that the parsed schema takes.
    pub fn memory(&self) -> usize {
        let text = self.source.text.len() + self.dependencies.iter().map(|it| it.1.text.len()).sum::<usize>();
        let more = match &self.parsed {
            Parsed::Avro(avro) => avro.memory,
            Parsed::Json(json) => json.memory(),
            Parsed::Protobuf(protobuf) => protobuf.memory(),
        };
        2000 + 2 * text + more
    }

    /// The text to store: JSON without whitespace, and Protobuf as source text.
    pub(crate) fn stored_text(&self) -> String {
        match &self.parsed {
            Parsed::Protobuf(protobuf) if protobuf.was_descriptor => protobuf.text(),
            _ => stored_layout(&self.source),
        }
    }

    /// Equal for schemas that differ only in layout, comments, the order of JSON keys or the spelling of names. Docs,
    /// defaults and options count.
    pub(crate) fn fingerprint(&self) -> String {
        match &self.parsed {
            Parsed::Avro(avro) => self.digest(&avro.identity()),
            Parsed::Json(json) => self.digest(&json.identity),
            Parsed::Protobuf(protobuf) if protobuf.has_mixed_level() => {
                let shared = self.digest(&protobuf.identity_without_indexes());
                format!("{INDEXED_PREFIX}{shared}-{}", self.digest(&protobuf.identity()))
            }
            Parsed::Protobuf(protobuf) => self.digest(&protobuf.identity()),
        }
    }

    fn digest(&self, identity: &str) -> String {
        let mut references: Vec<_> = self.source.references.iter().collect();
        references.sort();
        references.dedup();
        let mut hash = Context::new(&SHA256);
        hash.update(serde_json::json!([self.format(), references]).to_string().as_bytes());
        hash.update(identity.as_bytes());
        hash.finish().as_ref()[..20].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// A Protobuf schema as a `FileDescriptorProto` in base64.
    pub fn serialized(&self) -> Option<String> {
        match &self.parsed {
            Parsed::Protobuf(protobuf) => {
                let _turn = work::turn(protobuf.memory());
                Some(protobuf.serialized())
            }
            _ => None,
        }
    }

    /// The schema with its references inlined. `place` is the JSON pointer at which a JSON Schema will stand.
    pub fn inlined(&self, place: &str) -> Result<Value, String> {
        let _turn = turn_for(&self.source, &self.dependencies);
        match &self.parsed {
            Parsed::Avro(avro) => avro.inlined(),
            Parsed::Json(_) => JsonSchema::inlined(&self.source.text, &self.dependencies, place),
            Parsed::Protobuf(protobuf) => Ok(protobuf.inlined().into()),
        }
    }

    /// Why this schema cannot read all data that was written with `writer`. Empty if it can.
    pub fn problems_reading(&self, writer: &Self, policy: Policy) -> Vec<Problem> {
        match (&self.parsed, &writer.parsed) {
            (Parsed::Avro(reader), Parsed::Avro(writer)) => reader.problems_reading(writer),
            (Parsed::Json(reader), Parsed::Json(writer)) => reader.problems_reading(writer, policy),
            (Parsed::Protobuf(reader), Parsed::Protobuf(writer)) => reader.problems_reading(writer),
            _ => {
                let reason = format!("{} cannot read {}", self.format().name(), writer.format().name());
                vec![Problem::new("", "SCHEMA_TYPE_CHANGED", reason, "use another subject")]
            }
        }
    }

    /// The name that the record name strategies use for this data.
    pub fn record_name(&self, framed: &Framed<'_>) -> Result<String, String> {
        match &self.parsed {
            Parsed::Avro(avro) => Ok(avro.name().to_owned()),
            Parsed::Json(json) => json.title.clone().ok_or_else(|| "the schema has no title".to_owned()),
            Parsed::Protobuf(protobuf) => Ok(protobuf.message_of(framed)?.0.full_name().to_owned()),
        }
    }

    /// Checks the whole payload.
    pub fn validate(&self, framed: &Framed<'_>) -> Result<(), String> {
        match &self.parsed {
            Parsed::Avro(avro) => Ok(avro.validate(framed.payload)?),
            Parsed::Json(json) => json.validate(framed.payload),
            Parsed::Protobuf(protobuf) => protobuf.validate(framed),
        }
    }

    /// The payload as JSON text.
    pub fn decode(&self, framed: &Framed<'_>, style: JsonStyle) -> Result<Vec<u8>, String> {
        match &self.parsed {
            Parsed::Avro(avro) => Ok(avro.decode(framed.payload, style)?),
            Parsed::Json(_) => match serde_json::from_slice::<&RawValue>(framed.payload) {
                Ok(json) => Ok(json.get().into()),
                Err(error) => Err(format!("it is not JSON: {error}")),
            },
            Parsed::Protobuf(protobuf) => protobuf.decode(framed),
        }
    }
}

/// Turns JSON into the wire format of one schema.
#[derive(Clone)]
pub struct Encoder {
    pub id: i32,
    schema: Arc<Schema>,
    /// The schema ID and, for Protobuf, the message indexes.
    prefix: Vec<u8>,
    style: JsonStyle,
}

impl Encoder {
    /// `message` names a Protobuf message. The default is the first one.
    pub fn new(
        id: i32,
        schema: Arc<Schema>,
        message: Option<&str>,
        style: JsonStyle,
    ) -> Result<Self, String> {
        let mut prefix = wire::prefix(id);
        match (&schema.parsed, message) {
            (Parsed::Protobuf(protobuf), _) => prefix.extend(protobuf.indexes_of(message)?),
            (_, Some(_)) => {
                return Err(format!("schema {id} is not Protobuf, so it has no messages to choose from"));
            }
            (_, None) => {}
        }
        Ok(Self { id, schema, prefix, style })
    }

    /// Text that is not JSON is taken as a string, if the schema accepts that.
    pub fn encode(&self, json: &[u8]) -> Result<Vec<u8>, String> {
        let encoded = self.encode_json(json).or_else(|reason| match str::from_utf8(json) {
            Ok(text) if self.style == JsonStyle::Plain && !text.trim_start().starts_with(['{', '[', '"']) => {
                self.encode_json(Value::from(text).to_string().as_bytes()).map_err(|_| reason)
            }
            _ => Err(reason),
        });
        encoded.map_err(|reason| format!("does not match schema {}: {reason}", self.id))
    }

    fn encode_json(&self, json: &[u8]) -> Result<Vec<u8>, String> {
        let mut out = self.prefix.clone();
        match &self.schema.parsed {
            Parsed::Avro(avro) => avro.encode(json, self.style, &mut out)?,
            Parsed::Json(schema) => {
                schema.validate(json)?;
                out.extend(json.trim_ascii());
            }
            Parsed::Protobuf(protobuf) => {
                protobuf.encode(&self.prefix[wire::PREFIX_BYTES..], json, &mut out)?
            }
        }
        Ok(out)
    }
}

/// Encodes the keys or the values of records, or both.
#[derive(Clone, Default)]
pub struct Encoders {
    pub key: Option<Encoder>,
    pub value: Option<Encoder>,
}

impl Encoders {
    /// A null stays null. Headers that name another schema are removed.
    pub fn encode(&self, record: &mut ProducedRecord) -> Result<(), String> {
        for (part, encoder, bytes) in
            [(Part::Key, &self.key, &mut record.key), (Part::Value, &self.value, &mut record.value)]
        {
            if let Some((encoder, json)) = encoder.as_ref().zip(bytes.as_mut()) {
                *json =
                    encoder.encode(json).map_err(|reason| format!("the {} {reason}", part.name()))?.into();
                record.headers.retain(|(name, _)| name != part.header());
            }
        }
        Ok(())
    }
}

/// Reads `SCHEMA \0 PAYLOAD` in each format.
pub fn fuzz(input: &[u8]) {
    crate::tree::fuzz(input);
    drop(crate::SchemaRequest::from_file(&String::from_utf8_lossy(input), "", None));
    let (text, payload) = input.split_at(input.iter().position(|it| *it == 0).unwrap_or(input.len()));
    let payload = payload.get(1..).unwrap_or_default();
    crate::protobuf::fuzz(input);
    for format in Format::ALL {
        let source = Source { format, text: String::from_utf8_lossy(text).into(), references: Vec::new() };
        let Ok(schema) = Schema::parse(Arc::new(source), &|_| None).map(Arc::new) else { continue };
        let stored = Source { format, text: schema.stored_text(), references: Vec::new() };
        Schema::parse(Arc::new(stored), &|_| None).expect("the stored text must parse");
        drop((schema.inlined("#"), schema.fingerprint(), schema.problems_reading(&schema, Policy::Strict)));
        let framed = Framed { key: SchemaKey::Id(1), indexes: None, payload };
        drop((schema.validate(&framed), schema.decode(&framed, JsonStyle::Plain)));
        let encoder = Encoder::new(1, Arc::clone(&schema), None, JsonStyle::Plain);
        if let Ok(encoded) = encoder.and_then(|it| it.encode(payload)) {
            drop(schema.validate(&Framed { payload: &encoded[wire::PREFIX_BYTES..], ..framed }));
        }
    }
}
