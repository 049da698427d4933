//! The stored state of mirrors: keys and values whose contents the broker defines.

use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use super::{Configs, MetadataError, MetadataImage};

pub type MirrorEntries = imbl::OrdMap<String, Bytes>;

/// Derives a change from the controller's current image.
pub type MirrorPlan = Box<dyn FnOnce(&Arc<MetadataImage>) -> Result<MirrorEdits, MetadataError> + Send>;

#[derive(Debug, Default)]
pub struct MirrorEdits {
    pub stored: Vec<(String, Bytes)>,
    /// All overrides of each topic. Only the feature level of mirrors is raised for them, so every version with that must know them.
    pub topics: Vec<(Uuid, Configs)>,
    pub removed: Vec<String>,
}
