//! The body of the document `cluster`: the metadata from which a cluster is restored.
//!
//! ```text
//!  i64 metadata offset | u32 deleted topics { id 16 | i64 time } | u32 records { u32 bytes | a metadata record }
//!  up to the end: sections { u8 tag | u32 bytes | body }
//! ```
//! Readers skip the sections that they do not know. Tag 1 is the `checkpoint`.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use log_store::config::LogConfig;
use uuid::Uuid;

use super::{Corrupt, checkpoint::Checkpoint, get_list};
use crate::metadata::{Configs, MetadataRecord};

const CHECKPOINT_TAG: u8 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClusterBackup {
    pub(crate) next_offset: i64,
    pub(crate) deleted: Vec<DeletedTopic>,
    /// The only settings of a single broker are the controller's `retention_defaults`.
    pub(crate) records: Vec<MetadataRecord>,
    pub(crate) checkpoint: Option<Arc<Checkpoint>>,
}

/// A deleted topic that still has objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DeletedTopic {
    pub(crate) id: Uuid,
    /// When it was first listed in a backup.
    pub(crate) since_ms: i64,
}

impl ClusterBackup {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        out.put_i64(self.next_offset);

        out.put_u32(self.deleted.len() as u32);
        for topic in &self.deleted {
            out.put_u128(topic.id.as_u128());
            out.put_i64(topic.since_ms);
        }

        out.put_u32(self.records.len() as u32);
        for record in &self.records {
            let record = record.encode();
            out.put_u32(record.len() as u32);
            out.put_slice(&record);
        }

        if let Some(checkpoint) = &self.checkpoint {
            let body = checkpoint.encode();
            out.put_u8(CHECKPOINT_TAG);
            out.put_u32(body.len() as u32);
            out.put_slice(&body);
        }
        out.into()
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, Corrupt> {
        let next_offset = bytes.try_get_i64()?;
        let deleted = get_list(&mut bytes, |bytes| {
            Ok(DeletedTopic { id: Uuid::from_u128(bytes.try_get_u128()?), since_ms: bytes.try_get_i64()? })
        })?;
        let records = get_list(&mut bytes, |bytes| {
            let len = (bytes.try_get_u32()? as usize).min(bytes.len());
            MetadataRecord::decode(&bytes.split_to(len)).map_err(|_| Corrupt("a newer release wrote it"))
        })?;

        let mut checkpoint = None;
        while let Ok(tag) = bytes.try_get_u8() {
            let len = (bytes.try_get_u32()? as usize).min(bytes.len());
            let body = bytes.split_to(len);
            if tag == CHECKPOINT_TAG {
                checkpoint = Some(Arc::new(Checkpoint::decode(body)?));
            }
        }
        Ok(Self { next_offset, deleted, records, checkpoint })
    }
}

/// The broker settings that decide which records are deleted. The configuration file may be lost with the cluster, and
/// a restored one must not apply a week's retention to years of records.
pub(crate) fn retention_defaults(defaults: &LogConfig) -> Configs {
    let policy = match (defaults.cleanup_policy.compact, defaults.cleanup_policy.delete) {
        (true, true) => "compact,delete",
        (true, false) => "compact",
        (false, true) => "delete",
        (false, false) => "",
    };
    let bytes = defaults.retention_bytes.map_or(-1, u64::cast_signed);

    let mut settings = Configs::new();
    settings.insert("log.cleanup.policy".to_owned(), policy.to_owned());
    settings.insert("log.retention.bytes".to_owned(), bytes.to_string());
    settings.insert("log.retention.ms".to_owned(), defaults.retention_ms.unwrap_or(-1).to_string());
    settings
}
