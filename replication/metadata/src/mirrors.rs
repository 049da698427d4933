//! The stored state of mirrors: keys and values whose contents the broker defines.

use bytes::Bytes;
use uuid::Uuid;

use super::{Configs, MetadataRecord};

pub type MirrorEntries = imbl::OrdMap<String, Bytes>;

#[derive(Debug, Default)]
pub struct MirrorEdits {
    pub stored: Vec<(String, Bytes)>,
    /// All overrides of each topic. Only the feature level of mirrors is raised for them, so every version with that must know them.
    pub topics: Vec<(Uuid, Configs)>,
    /// The definitions and ACLs that are copied. The caller raises their feature levels.
    pub records: Vec<MetadataRecord>,
    pub removed: Vec<String>,
}
