//! The errors that the metadata itself can detect.

/// Why the current metadata does not allow a change.
#[derive(Clone, Debug, thiserror::Error)]
pub enum InvalidChange {
    /// The topic has `deletion.protection=true`.
    #[error("topic '{0}' is protected: set deletion.protection=false on it first")]
    Protected(String),
    /// The change exceeds a limit.
    #[error("{0}")]
    Limit(String),
    /// The requested feature level is invalid.
    #[error("{0}")]
    Feature(String),
    /// A feature cannot be raised yet, because a node has not reported the levels that it supports.
    #[error("{0}")]
    FeatureUnconfirmed(String),
}

/// The metadata log cannot be read, is corrupt, or has records that this version does not know.
#[derive(Debug, thiserror::Error)]
#[error("storage: {reason}")]
pub struct UnreadableLog {
    pub reason: String,
}
