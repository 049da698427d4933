//! Alluvium-specific records in `__consumer_offsets`: consumer groups (KIP-848), share groups, share partition
//! state, and withheld partitions.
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
const VALUE_VERSION: i16 = 0;

/// Which part of a group's state a record holds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Part {
    Head,
    Member(String),
    /// The state of a share partition, apart from its pages.
    Queue(PartitionId),
    /// The page of a share partition at this base offset.
    Page(PartitionId, i64),
    /// The partitions that a pause has kept out of a classic group's assignment.
    Withheld,
}

impl Part {
    /// Builds the record that stores `value`, or a tombstone for `None`.
    pub(crate) fn record(&self, group: &str, value: Option<&impl Serialize>) -> Record {
        let key = encode(KEY_VERSION, &(group, self));
        let value = value.map(|value| encode(VALUE_VERSION, value));
        Record::new(key, value)
    }

    /// Decodes a record key into its group ID and part.
    pub(crate) fn of(key: &[u8]) -> Result<(String, Self), RecordError> {
        decode(KEY_VERSION, key)
    }
}

/// Decodes the value of a record. `None` is a tombstone.
pub(crate) fn value_of<T: DeserializeOwned>(value: Option<&[u8]>) -> Result<Option<T>, RecordError> {
    value.map(|bytes| decode(VALUE_VERSION, bytes)).transpose()
}

fn encode(version: i16, value: &impl Serialize) -> Bytes {
    let prefix = version.to_be_bytes().to_vec();
    postcard::serialize_with_flavor(value, prefix).expect("these types can be encoded").into()
}

fn decode<T: DeserializeOwned>(expected_version: i16, bytes: &[u8]) -> Result<T, RecordError> {
    let what = "a record of a consumer or share group";
    let truncated = || RecordError::Truncated { what, position: bytes.len() };

    let (prefix, body) = bytes.split_first_chunk().ok_or_else(truncated)?;
    let version = i16::from_be_bytes(*prefix);
    if version != expected_version {
        return Err(RecordError::UnknownVersion { what, version });
    }

    postcard::from_bytes(body).map_err(|_| truncated())
}
