//! What a consumer reports with an acknowledgement, and why one is rejected.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// What a worker sends with its acknowledgement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// For `Accept`.
    pub result: Option<Bytes>,
    pub progress: Option<String>,
}

/// Why an acknowledgement did not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Rejection {
    LockLost,
    Cancelled,
}
