//! The topic settings of tiered storage.

use super::LogConfig;
use crate::Threshold;

pub const REMOTE_STORAGE: &str = "remote.storage.enable";

/// Local retention does not make segments younger or smaller than this.
const MIN_SEGMENT_MS: Threshold<i64> = Threshold::new("tiered segment age", 200..=60_000);
const MIN_SEGMENT_BYTES: u64 = 16 << 20;
/// `local.retention.bytes` is divided among this many segments.
const LOCAL_SEGMENTS: u64 = 4;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RemoteConfig {
    /// `remote.storage.enable`.
    pub is_enabled: bool,
    /// `remote.log.copy.disable`.
    pub is_copy_disabled: bool,
    /// `remote.log.delete.on.disable`.
    pub deletes_on_disable: bool,
    /// `local.retention.ms`; `None` if records stay local for as long as they are retained.
    pub local_retention_ms: Option<i64>,
    /// `local.retention.bytes`, likewise.
    pub local_retention_bytes: Option<u64>,
}

impl RemoteConfig {
    /// Sets a normalized value. Returns `false` for a setting of another subject.
    pub(super) fn set(&mut self, name: &str, value: &str) -> bool {
        match name {
            REMOTE_STORAGE => self.is_enabled = value == "true",
            "remote.log.copy.disable" => self.is_copy_disabled = value == "true",
            "remote.log.delete.on.disable" => self.deletes_on_disable = value == "true",
            "local.retention.ms" => self.local_retention_ms = value.parse().ok().filter(|ms| *ms >= 0),
            "local.retention.bytes" => self.local_retention_bytes = value.parse().ok(),
            _ => return false,
        }
        true
    }

    pub fn uploads(&self) -> bool {
        self.is_enabled && !self.is_copy_disabled
    }

    /// Whether the topic's records are to be removed from the bucket.
    pub fn discards(&self) -> bool {
        !self.is_enabled && self.deletes_on_disable
    }
}

impl LogConfig {
    /// Whether the bucket is only a backup, because compaction, the key index or a queue needs the whole log on disk.
    pub fn stays_local(&self) -> bool {
        self.cleanup_policy.compact || self.has_key_index || self.waits_for_groups()
    }

    /// Whether replicas delete their copies of uploaded records.
    pub fn releases(&self) -> bool {
        self.remote.uploads() && !self.stays_local()
    }

    /// Whether a segment of this size and age must roll, because local retention releases only whole segments.
    pub(crate) fn rolls_for_release(&self, bytes: u64, age_ms: i64) -> bool {
        if !self.releases() {
            return false;
        }

        let is_too_old = |retention_ms: i64| age_ms > retention_ms.max(MIN_SEGMENT_MS.get());
        let is_too_large =
            |retention_bytes: u64| bytes >= (retention_bytes / LOCAL_SEGMENTS).max(MIN_SEGMENT_BYTES);
        self.remote.local_retention_ms.is_some_and(is_too_old)
            || self.remote.local_retention_bytes.is_some_and(is_too_large)
    }
}
