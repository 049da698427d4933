//! The records of the schemas topic, in the JSON that Confluent's registry and Karapace write.
//!
//! Alluvium adds `fingerprint` to a schema, and stores retired IDs in NOOP records, which the others ignore.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};
use uuid::Uuid;

use super::Attachment;
use crate::{Format, Reference, Source, schema::INDEXED_PREFIX};

/// A null value deletes its key.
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

    pub(super) fn to_bytes(&self) -> Bytes {
        #[derive(Serialize)]
        struct WithMagic<'a> {
            #[serde(flatten)]
            key: &'a Key,
            magic: u8,
        }
        to_json(&WithMagic { key: self, magic: (self.keytype == KeyType::Schema).into() })
    }

    pub(super) fn with(&self, value: &impl Serialize) -> Record {
        Record { key: self.to_bytes(), value: Some(to_json(value)) }
    }
}

fn to_json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("these types have a JSON form").into()
}

fn or_default<'a, D: Deserializer<'a>, T: Deserialize<'a> + Default>(value: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(value)?.unwrap_or_default())
}

/// A version of a subject, as a record holds it and the API returns it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SchemaValue {
    pub subject: String,
    pub version: i32,
    pub id: i32,
    pub guid: Option<Uuid>,
    #[serde(default, deserialize_with = "or_default")]
    pub schema_type: Format,
    #[serde(default, deserialize_with = "or_default", skip_serializing_if = "Vec::is_empty")]
    pub references: Vec<Reference>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub metadata: Option<Attachment>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule_set: Option<Attachment>,
    pub schema: String,
    #[serde(default, deserialize_with = "or_default")]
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
            /// Older nodes cannot compare it. They find no `fingerprint`, and compute their own.
            #[serde(skip_serializing_if = "Option::is_none")]
            indexed_fingerprint: Option<String>,
        }
        let mut value = self.clone();
        let indexed_fingerprint = value.fingerprint.take_if(|it| it.starts_with(INDEXED_PREFIX));
        Key::of_version(&self.subject, self.version).with(&Stored { value, indexed_fingerprint })
    }
}

/// The MD5 digest of the text, the references, the metadata and the rules.
pub(super) fn guid_of(source: &Source, extras: [&Option<Attachment>; 2]) -> Uuid {
    let mut hash = md5::Context::new();
    hash.consume(&source.text);
    for Reference { name, subject, version } in &source.references {
        hash.consume([name.as_bytes(), subject.as_bytes(), &version.to_be_bytes()].concat());
    }
    for extra in extras.into_iter().flatten() {
        hash.consume(extra.text());
    }
    Uuid::from_bytes(hash.finalize().0)
}

/// The value of a NOOP record: no new schema gets this ID or a lower one. With a GUID, the ID belonged to that schema.
#[derive(Serialize, Deserialize)]
pub(super) struct UsedId {
    pub(super) id: i32,
    pub(super) guid: Option<Uuid>,
    pub(super) fingerprint: Option<String>,
}

impl UsedId {
    pub(super) fn record(&self) -> Record {
        let name =
            self.guid.map_or("alluvium.used.ids".to_owned(), |_| format!("alluvium.used.id.{}", self.id));
        Key::new(KeyType::Noop, Some(&name)).with(self)
    }
}
