//! The document `deleted` in a topic's directory: what an undelete needs besides the records.
//!
//! ```text
//!  i64 time | u8 flags | u32 incomplete partitions { i32 } | u32 ends { i64 }
//!  u32 records { u32 bytes | a metadata record; the first is the topic } | the state of the groups
//! ```
//! An empty body marks a directory that is being erased, and had no description.

use bytes::{Buf, BufMut, Bytes};
use uuid::Uuid;

use super::{Corrupt, document::Document, get_list, store::Archive};
use crate::{
    ReplicationError,
    bucket::Condition,
    metadata::{MetadataImage, MetadataRecord, TopicInfo},
};

const IS_COPY: u8 = 1;
const IS_ERASED: u8 = 2;
const HAS_ALL_GROUPS: u8 = 4;

/// A deleted topic. A live topic's directory may have one too, from an earlier or a failed deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    pub topic: TopicInfo,
    pub deleted_ms: i64,
    /// Whether the directory gets a copy of the records that were removed from `topic`, which is not deleted.
    pub is_copy: bool,
    /// Whether the deletion of its objects has begun.
    pub is_erased: bool,
    /// The partitions whose last records may not be in the bucket.
    pub incomplete: Vec<i32>,
    /// Where each partition's manifest ends. An undelete sets these.
    pub ends: Vec<i64>,
    /// The topic's entries in the catalog, and the settings of its queue.
    pub attached: Vec<MetadataRecord>,
    /// The offsets of its groups and queues. The broker defines the format.
    pub groups: Bytes,
    pub has_all_groups: bool,
}

impl Description {
    /// What the metadata says of a topic: nothing about its tail or its groups.
    pub fn new(image: &MetadataImage, topic: &TopicInfo, deleted_ms: i64) -> Self {
        let mut attached = Vec::new();
        for (name, value) in image.catalog.of_topic(topic.id) {
            let (name, value) = (name.to_owned(), Some(value.clone()));
            attached.push(MetadataRecord::CatalogEntry { topic: topic.id, name, value });
        }
        if topic.has_queue()
            && let Some(configs) = image.group_configs.get(&*topic.name)
        {
            attached.push(MetadataRecord::GroupConfigs {
                group: topic.name.to_string(),
                configs: configs.clone(),
            });
        }

        Self {
            topic: topic.clone(),
            deleted_ms,
            is_copy: false,
            is_erased: false,
            incomplete: topic.indexes().collect(),
            ends: Vec::new(),
            attached,
            groups: Bytes::new(),
            has_all_groups: false,
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let mut out = Vec::new();
        out.put_i64(self.deleted_ms);
        out.put_u8(
            flag(self.is_copy, IS_COPY)
                | flag(self.is_erased, IS_ERASED)
                | flag(self.has_all_groups, HAS_ALL_GROUPS),
        );

        out.put_u32(self.incomplete.len() as u32);
        for partition in &self.incomplete {
            out.put_i32(*partition);
        }
        out.put_u32(self.ends.len() as u32);
        for end in &self.ends {
            out.put_i64(*end);
        }

        out.put_u32(self.attached.len() as u32 + 1);
        for record in [&MetadataRecord::Topic(self.topic.clone())].into_iter().chain(&self.attached) {
            let record = record.encode();
            out.put_u32(record.len() as u32);
            out.put_slice(&record);
        }

        out.put_slice(&self.groups);
        out.into()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, Corrupt> {
        let deleted_ms = bytes.try_get_i64()?;
        let flags = bytes.try_get_u8()?;
        let incomplete = get_list(&mut bytes, |bytes| Ok(bytes.try_get_i32()?))?;
        let ends = get_list(&mut bytes, |bytes| Ok(bytes.try_get_i64()?))?;

        let records = get_list(&mut bytes, |bytes| {
            let len = (bytes.try_get_u32()? as usize).min(bytes.len());
            MetadataRecord::decode(&bytes.split_to(len)).map_err(|_| Corrupt("a newer release wrote it"))
        })?;
        let mut records = records.into_iter();
        let Some(MetadataRecord::Topic(topic)) = records.next() else {
            return Err(Corrupt("it has no topic"));
        };

        Ok(Self {
            topic,
            deleted_ms,
            is_copy: flags & IS_COPY != 0,
            is_erased: flags & IS_ERASED != 0,
            incomplete,
            ends,
            attached: records.collect(),
            groups: bytes,
            has_all_groups: flags & HAS_ALL_GROUPS != 0,
        })
    }
}

/// The document as it is in the bucket. A corrupt one counts as missing.
pub(crate) struct Found {
    pub(crate) description: Option<Description>,
    pub(crate) is_erased: bool,
    /// The condition of the write that replaces it.
    pub(crate) condition: Condition,
}

pub(crate) fn description_key(directory: Uuid) -> String {
    format!("{directory}/deleted")
}

impl Archive {
    pub(crate) async fn description(&self, directory: Uuid) -> Result<Found, ReplicationError> {
        let key = description_key(directory);
        let (bytes, condition) = self.get(&key).await?;
        let mut found = Found { description: None, is_erased: false, condition };
        let Some(bytes) = bytes else { return Ok(found) };

        let decoded = Document::decode(&key, &bytes).and_then(|document| {
            if document.body.is_empty() { Ok(None) } else { Description::decode(document.body).map(Some) }
        });
        match decoded {
            Ok(description) => {
                found.is_erased = description.as_ref().is_none_or(|description| description.is_erased);
                found.description = description;
            }
            Err(corrupt) => {
                // If a second download differs, the bytes were changed on their way.
                let (again, _) = self.get(&key).await?;
                if again != Some(bytes) {
                    return Err(corrupt.of(&key));
                }
                tracing::warn!(key, reason = corrupt.0, "the description of a deleted topic is corrupt");
            }
        }
        Ok(found)
    }
}
