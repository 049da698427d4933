//! The records of the schemas topic, in the JSON that Confluent's registry and Karapace write.
//!
//! Alluvium adds `fingerprint` to a schema, a hash that ignores its layout. It stores the *retired* IDs, of permanently
//! deleted schemas, in NOOP records, which the others ignore.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use uuid::Uuid;

use super::Attachment;
use crate::{Format, Reference, Source, schema::INDEXED_PREFIX};

/// A record of the schemas topic. A null value deletes its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    pub value: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum KeyType {
    Schema,
    Config,
    Mode,
    DeleteSubject,
    ClearSubject,
    Noop,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Key {
    pub(super) keytype: KeyType,
    pub(super) subject: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) version: Option<i32>,
}

impl Key {
    pub(super) fn new(keytype: KeyType, subject: Option<&str>) -> Self {
        Self { keytype, subject: subject.map(str::to_owned), version: None }
    }

    pub(super) fn of_version(subject: &str, version: i32) -> Self {
        Self { version: Some(version), ..Self::new(KeyType::Schema, Some(subject)) }
    }

    /// The key as Alluvium spells it. `magic` is the version of the key's format, which is 1 only for schemas.
    pub(super) fn to_bytes(&self) -> Bytes {
        #[derive(Serialize)]
        struct WithMagic<'a> {
            #[serde(flatten)]
            key: &'a Key,
            magic: u8,
        }

        to_json(&WithMagic { key: self, magic: (self.keytype == KeyType::Schema).into() })
    }

    pub(super) fn record(&self, value: &impl Serialize) -> Record {
        Record { key: self.to_bytes(), value: Some(to_json(value)) }
    }
}

/// A version of a subject, as a record holds it and the API returns it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SchemaValue {
    pub subject: String,
    pub version: i32,
    pub id: i32,
    pub guid: Option<Uuid>,
    #[serde(default, deserialize_with = "default_if_null")]
    pub schema_type: Format,
    #[serde(default, deserialize_with = "default_if_null", skip_serializing_if = "Vec::is_empty")]
    pub references: Vec<Reference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Attachment>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule_set: Option<Attachment>,
    pub schema: String,
    #[serde(default, deserialize_with = "default_if_null")]
    pub deleted: bool,
    #[serde(skip_serializing_if = "Option::is_none", alias = "indexedFingerprint")]
    pub fingerprint: Option<String>,
}

impl SchemaValue {
    pub(super) fn record(&self) -> Record {
        #[derive(Serialize)]
        #[serde(rename_all = "camelCase")]
        struct Stored {
            #[serde(flatten)]
            value: SchemaValue,
            /// A fingerprint that covers Protobuf's message indexes, which older nodes cannot compare. They find no
            /// `fingerprint`, and compute their own.
            #[serde(skip_serializing_if = "Option::is_none")]
            indexed_fingerprint: Option<String>,
        }

        let mut value = self.clone();
        let indexed_fingerprint =
            value.fingerprint.take_if(|fingerprint| fingerprint.starts_with(INDEXED_PREFIX));
        Key::of_version(&self.subject, self.version).record(&Stored { value, indexed_fingerprint })
    }
}

/// The value of a NOOP record, which keeps new schemas from getting this ID or a lower one.
#[derive(Serialize, Deserialize)]
pub(super) struct UsedId {
    pub(super) id: i32,
    /// The GUID of the schema that had the ID. `None` if the ID was skipped.
    pub(super) guid: Option<Uuid>,
    pub(super) fingerprint: Option<String>,
}

impl UsedId {
    pub(super) fn record(&self) -> Record {
        // Each retired ID has a key of its own, so that compaction keeps them all.
        let subject = if self.guid.is_some() {
            format!("alluvium.used.id.{}", self.id)
        } else {
            "alluvium.used.ids".to_owned()
        };
        Key::new(KeyType::Noop, Some(&subject)).record(self)
    }
}

/// Derives a schema's GUID: the MD5 digest of its text, its references, its metadata and its rules.
pub(super) fn guid_of(source: &Source, attachments: [&Option<Attachment>; 2]) -> Uuid {
    let mut hash = md5::Context::new();
    hash.consume(&source.text);
    for Reference { name, subject, version } in &source.references {
        hash.consume([name.as_bytes(), subject.as_bytes(), &version.to_be_bytes()].concat());
    }
    for attachment in attachments.into_iter().flatten() {
        hash.consume(attachment.text());
    }

    Uuid::from_bytes(hash.finalize().0)
}

fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("these types have a JSON form").into()
}

fn default_if_null<'a, D: Deserializer<'a>, T: Deserialize<'a> + Default>(value: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(value)?.unwrap_or_default())
}
