//! What one node reports about tiered storage.
//!
//! A partition's *manifest* lists its objects in the bucket. A *reset* is an operator's repair of a manifest.

use std::{ops::Range, sync::Arc};

use crate::{archive::store::Traffic, metadata::ArchiveInfo};

#[derive(Clone, Debug, Default)]
pub struct TierStatus {
    /// `None` until the controller has created the archive.
    pub archive: Option<ArchiveInfo>,
    /// Whether the cluster is a clone, which only reads an archive that another cluster owns.
    pub is_read_only: bool,
    /// What keeps this node from using the bucket, or from uploading the metadata.
    pub problem: Option<String>,
    /// On the controller: when it last uploaded the metadata, in Unix milliseconds.
    pub metadata_uploaded_ms: Option<i64>,
    /// On the controller: the archive's directories that belong to no known topic. They are never deleted.
    pub unknown_directories: Vec<String>,
    /// The partitions that this node leads, if they are uploaded or have released records.
    pub partitions: Vec<PartitionStatus>,
    pub traffic: Traffic,
}

/// The offsets of groups and queues that a restore would get.
#[derive(Clone, Debug)]
pub struct CheckpointStatus {
    /// Their time, in Unix milliseconds; `None` if there is no checkpoint.
    pub taken_ms: Option<i64>,
    /// Why there is no newer one.
    pub holdup: Option<String>,
}

#[derive(Clone, Debug)]
pub struct PartitionStatus {
    pub topic: Arc<str>,
    pub partition: i32,
    pub state: TierState,
    /// Set in the states `Failing` and `Conflict`.
    pub problem: Option<String>,
    pub log_start: i64,
    pub local_start: i64,
    /// The offset after the last uploaded record; `None` until the manifest is loaded.
    pub uploaded_end: Option<i64>,
    pub high_watermark: i64,
    pub objects: u64,
    pub remote_bytes: u64,
    pub local_bytes: u64,
    /// The size of the records that are not uploaded, and for how long this leader has had the oldest of them.
    pub pending_bytes: u64,
    pub pending_ms: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TierState {
    /// Records are uploaded and released.
    Tiered,
    /// Records are uploaded, but stay local.
    Backup,
    /// Nothing is uploaded, by the topic's settings or because the cluster is a clone.
    ReadOnly,
    /// An upload or a download has failed, and is retried.
    Failing,
    /// The manifest does not fit the log. Nothing is uploaded until a reset.
    Conflict,
}

/// The result of checking a partition's objects.
#[derive(Clone, Debug, Default)]
pub struct Verification {
    pub objects: u64,
    pub bytes: u64,
    pub problems: Vec<String>,
    /// The offset with which to continue, if there are more objects.
    pub next_offset: Option<i64>,
}

/// What a reset discards.
#[derive(Clone, Debug, Default)]
pub struct Reset {
    /// Why it is needed.
    pub reason: String,
    pub objects: u64,
    pub bytes: u64,
    /// The offsets of the discarded objects. Those that the log has are uploaded again.
    pub discarded: Range<i64>,
    /// The released offsets that are deleted, because the bucket lacks them: at the start of the log, or as a gap
    /// without records.
    pub lost: Range<i64>,
}
