//! Finds the schema of a key or value, where Confluent's serializers put it.
//!
//! ```text
//! prefix   0, ID (4 bytes), [message indexes], payload
//! header   1, GUID (16 bytes), [message indexes]    or    0, ID, [message indexes]
//! ```
//! Only Protobuf has message indexes.

use std::fmt;

use alluvium_formats::records::json::{ConsumedRecord, ProducedRecord};
use log_store::batch::record::Record;
use uuid::Uuid;

pub(crate) const PREFIX_BYTES: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Key,
    Value,
}

impl Part {
    pub const BOTH: [Self; 2] = [Self::Key, Self::Value];

    pub fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Value => "value",
        }
    }

    pub(crate) fn header(self) -> &'static [u8] {
        match self {
            Self::Key => b"__key_schema_id",
            Self::Value => b"__value_schema_id",
        }
    }

    /// The subject of a topic's keys or values, by the topic name strategy.
    pub fn subject_of(self, topic: &str) -> String {
        format!("{topic}-{}", self.name())
    }
}

/// The parts of a record that concern schemas.
#[derive(Clone, Copy)]
pub struct Parts<'a> {
    data: [Option<&'a [u8]>; 2],
    headers: [Option<&'a [u8]>; 2],
}

impl<'a> Parts<'a> {
    pub fn new(
        key: Option<&'a [u8]>,
        value: Option<&'a [u8]>,
        all: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Self {
        let mut headers = [None; 2];
        for (name, value) in all {
            if let Some(part) = Part::BOTH.into_iter().find(|it| it.header() == name) {
                headers[part as usize] = value;
            }
        }
        Self { data: [key, value], headers }
    }

    /// The size of the key and the value.
    pub fn bytes(&self) -> usize {
        self.data.into_iter().flatten().map(<[u8]>::len).sum()
    }

    /// `None` for a null. The error says why the bytes name no schema.
    #[inline]
    pub fn framed(&self, part: Part) -> Option<Result<Framed<'a>, &'static str>> {
        let data = self.data[part as usize]?;
        Some(match self.headers[part as usize] {
            Some(header) => split(header)
                .map(|(key, indexes)| Framed { key, indexes: Some(indexes), payload: data })
                .ok_or("its schema ID header is malformed"),
            None => match split(data) {
                Some((key @ SchemaKey::Id(_), payload)) => Ok(Framed { key, indexes: None, payload }),
                _ => Err("it does not begin with the magic byte 0 and a schema ID"),
            },
        })
    }
}

impl<'a> From<Record<'a>> for Parts<'a> {
    #[inline]
    fn from(record: Record<'a>) -> Self {
        Self::new(record.key, record.value, record.headers)
    }
}

impl<'a> From<&'a ProducedRecord> for Parts<'a> {
    fn from(record: &'a ProducedRecord) -> Self {
        let headers = record.headers.iter().map(|(name, value)| (&name[..], value.as_deref()));
        Self::new(record.key.as_deref(), record.value.as_deref(), headers)
    }
}

impl<'a> From<&'a ConsumedRecord> for Parts<'a> {
    fn from(record: &'a ConsumedRecord) -> Self {
        let headers = record.headers.iter().map(|(name, value)| (&name[..], value.as_deref()));
        Self::new(record.key.as_deref(), record.value.as_deref(), headers)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SchemaKey {
    Id(i32),
    Guid(Uuid),
}

impl fmt::Display for SchemaKey {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => write!(out, "schema {id}"),
            Self::Guid(guid) => write!(out, "schema {guid}"),
        }
    }
}

#[derive(Clone, Copy)]
pub struct Framed<'a> {
    pub key: SchemaKey,
    /// The rest of the header. Without a header, any message indexes are at the start of `payload`.
    pub(crate) indexes: Option<&'a [u8]>,
    pub(crate) payload: &'a [u8],
}

#[inline]
fn split(bytes: &[u8]) -> Option<(SchemaKey, &[u8])> {
    match bytes.split_first()? {
        (0, rest) => {
            let (id, rest) = rest.split_first_chunk()?;
            Some(i32::from_be_bytes(*id)).filter(|id| *id > 0).map(|id| (SchemaKey::Id(id), rest))
        }
        (1, rest) => {
            rest.split_first_chunk().map(|(guid, rest)| (SchemaKey::Guid(Uuid::from_bytes(*guid)), rest))
        }
        _ => None,
    }
}

pub(crate) fn prefix(id: i32) -> Vec<u8> {
    [&[0][..], &id.to_be_bytes()].concat()
}
