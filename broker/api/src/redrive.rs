//! Redrive, which sends dead-letter records back to their source queues.

use serde::{Deserialize, Serialize};

/// Selects the dead-letter records to redrive. Without a body, all are selected.
#[derive(Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct Selected {
    /// Only these records, each given as `PARTITION:OFFSET` in the dead-letter topic.
    pub letters: Option<Vec<String>>,
    /// Only records with this text in their key, value or headers.
    pub filter: Option<String>,
    /// The queue that holds them, if a dead-letter exchange routes to several.
    pub from: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Redriven {
    pub sent: usize,
    /// Dead-letter records skipped because they do not contain the original record.
    pub omitted: usize,
    /// Dead-letter records skipped because their source topic rejects them, is compacted, is not consumed by the group,
    /// or is not visible to the user.
    pub refused: usize,
}
