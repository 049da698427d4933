//! Alluvium-specific records in `__consumer_offsets`: consumer groups (KIP-848), share groups and share partition
//! state.
//!
//! ```text
//! key    int16 1000, then the group's id and a [`Part`]
//! value  int16 0, then the state of that part
//! ```
//! Both are encoded by `postcard`, so the order of fields and variants of these types is the format. Kafka's tools skip keys of a
//! version that they do not know.

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{Record, RecordError, assigned::PartitionId};

/// The key version that marks an Alluvium-specific record.
pub(crate) const KEY_VERSION: i16 = 1000;

/// Which part of a group's state a record holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Part {
    Head,
    Member(String),
    Queue(PartitionId),
    Page(PartitionId, i64),
}

impl Part {
    /// Builds the record that stores `value`, or a tombstone for `None`.
    pub(crate) fn record(&self, group: &str, value: Option<&impl Serialize>) -> Record {
        Record::new(encode(KEY_VERSION, &(group, self)), value.map(|value| encode(0, value)))
    }

    /// Decodes a record key into its group ID and part.
    pub(crate) fn of(key: &[u8]) -> Result<(String, Self), RecordError> {
        decode(KEY_VERSION, key)
    }
}

pub(crate) fn value_of<T: DeserializeOwned>(value: Option<&[u8]>) -> Result<Option<T>, RecordError> {
    value.map(|bytes| decode(0, bytes)).transpose()
}

fn encode(version: i16, value: &impl Serialize) -> Bytes {
    postcard::to_extend(value, version.to_be_bytes().to_vec()).expect("these types can be encoded").into()
}

fn decode<T: DeserializeOwned>(known: i16, bytes: &[u8]) -> Result<T, RecordError> {
    let what = "a record of a consumer or share group";
    let cut_off = || RecordError::Truncated { what, position: bytes.len() };
    let (version, body) = bytes.split_first_chunk().ok_or_else(cut_off)?;
    match i16::from_be_bytes(*version) {
        version if version == known => postcard::from_bytes(body).map_err(|_| cut_off()),
        version => Err(RecordError::UnknownVersion { what, version }),
    }
}
