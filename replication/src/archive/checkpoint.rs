//! A checkpoint: the state of the groups at a time up to which every uploaded partition is complete in the bucket.
//!
//! ```text
//!  checkpoint   i64 time | u32 ends { position } | u32 snapshots { position | name }
//!  position     topic ID 16 | i32 partition | i32 leader epoch | i64 offset
//!  name         u32 generation | i32 the controller's epoch | u128 random
//!  snapshot     whole batches, as in a segment | u32 CRC-32C
//! ```
//! The checkpoint is a part of the document `cluster`. So a take-over fences it, the metadata is never older than it, and
//! a controller of an earlier release removes it. Each snapshot is an object of its own, and never changes.

use bytes::{Buf, BufMut, Bytes};
use log_store::{LeaderEpoch, RecordBatch};
use uuid::Uuid;

use super::{Corrupt, get_list, object::Name, store::Archive, unseal};
use crate::ReplicationError;

const SNAPSHOT_PREFIX: &str = "offsets-";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// By the controller's clock. It is shown to operators, and decides nothing about a restore.
    pub(crate) taken_ms: i64,
    /// The high watermarks of the uploaded partitions, read after the last snapshot. Empty partitions are omitted.
    pub(crate) ends: Vec<Position>,
    /// One for each partition of the group topic that has records.
    pub(crate) snapshots: Vec<Snapshot>,
}

/// A partition's high watermark, and the epoch of the leader that has reported it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) topic: Uuid,
    pub(crate) partition: i32,
    pub(crate) epoch: LeaderEpoch,
    pub(crate) offset: i64,
}

/// A copy of a group partition's log, at least up to `position`. The partition's own objects cannot serve, because its
/// coordinator rewrites and trims the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    pub(crate) position: Position,
    pub(crate) name: Name,
}

impl Checkpoint {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_i64(self.taken_ms);

        out.put_u32(self.ends.len() as u32);
        for end in &self.ends {
            end.put(&mut out);
        }

        out.put_u32(self.snapshots.len() as u32);
        for snapshot in &self.snapshots {
            snapshot.position.put(&mut out);
            snapshot.name.put(&mut out);
        }
        out
    }

    pub(crate) fn decode(mut bytes: Bytes) -> Result<Self, Corrupt> {
        Ok(Self {
            taken_ms: bytes.try_get_i64()?,
            ends: get_list(&mut bytes, Position::get)?,
            snapshots: get_list(&mut bytes, |bytes| {
                Ok(Snapshot { position: Position::get(bytes)?, name: Name::get(bytes)? })
            })?,
        })
    }
}

impl Position {
    pub(crate) fn put(&self, out: &mut Vec<u8>) {
        out.put_u128(self.topic.as_u128());
        out.put_i32(self.partition);
        out.put_i32(self.epoch.get());
        out.put_i64(self.offset);
    }

    pub(crate) fn get(bytes: &mut Bytes) -> Result<Self, Corrupt> {
        Ok(Self {
            topic: Uuid::from_u128(bytes.try_get_u128()?),
            partition: bytes.try_get_i32()?,
            epoch: LeaderEpoch::new(bytes.try_get_i32()?),
            offset: bytes.try_get_i64()?,
        })
    }
}

/// Snapshots lie beside the metadata, because earlier releases report each directory that is not a topic's.
pub(crate) fn snapshot_key(name: Name) -> String {
    format!("{SNAPSHOT_PREFIX}{name}")
}

impl Archive {
    /// The snapshots in the bucket, whether or not the checkpoint lists them.
    pub(crate) async fn snapshots(&self) -> Result<Vec<Name>, ReplicationError> {
        let keys = self.list("").await?.objects;
        Ok(keys.iter().filter_map(|key| Name::parse(key.strip_prefix(SNAPSHOT_PREFIX)?)).collect())
    }

    /// The batches of a snapshot; `None` if it is missing or corrupt.
    pub(crate) async fn snapshot(&self, name: Name) -> Result<Option<Vec<RecordBatch>>, ReplicationError> {
        let key = snapshot_key(name);
        let (Some(bytes), _) = self.get(&key).await? else { return Ok(None) };
        let corrupt = match decode_snapshot(&key, &bytes) {
            Ok(batches) => return Ok(Some(batches)),
            Err(corrupt) => corrupt,
        };

        // If a second download differs, the bytes were changed on their way, and the object may be intact.
        let (again, _) = self.get(&key).await?;
        if again == Some(bytes) { Ok(None) } else { Err(corrupt.of(&key)) }
    }
}

fn decode_snapshot(key: &str, bytes: &Bytes) -> Result<Vec<RecordBatch>, Corrupt> {
    split_batches(unseal(key, bytes)?)
}

/// Fails unless `bytes` consists of whole batches with valid checksums.
pub(crate) fn split_batches(mut bytes: Bytes) -> Result<Vec<RecordBatch>, Corrupt> {
    let mut batches = Vec::new();
    while !bytes.is_empty() {
        match RecordBatch::take_first(&mut bytes) {
            Ok(Some(batch)) if batch.is_crc_valid() => batches.push(batch),
            _ => return Err(Corrupt("a batch is malformed")),
        }
    }
    Ok(batches)
}
