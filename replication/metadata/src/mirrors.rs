//! The stored state of mirrors: keys and values whose contents the broker defines.

use bytes::Bytes;
use uuid::Uuid;

use super::{Configs, MetadataRecord};

pub type MirrorEntries = imbl::OrdMap<String, Bytes>;

#[derive(Debug, Default)]
pub struct MirrorEdits {
    pub stored: Vec<(String, Bytes)>,
    /// All overrides of each topic.
    pub topics: Vec<(Uuid, Configs)>,
    /// The definitions and ACLs that are copied.
    pub records: Vec<MetadataRecord>,
    pub removed: Vec<String>,
}
