//! Producer IDs and transactions.

pub mod describe;
mod lifecycle;
mod offsets;
mod partitions;
pub mod routed;

pub use alluvium_config::topic_names::TRANSACTION_STATE;
use alluvium_protocol::{ErrorCode, Str};
pub use describe::{ListFilter, Listing, describe, describe_producers, list};
pub use lifecycle::{EndOptions, end, init_producer, write_markers};
pub use offsets::{TransactionalCommit, add_offsets, commit_offsets};
pub use partitions::{LeaderCheck, add_or_verify_partitions, add_partitions};

pub use crate::transactions::{
    VerificationMode,
    markers::{End, Targets},
};

/// Results by topic name and partition index.
pub type TopicResults<T = ()> = Vec<(Str, Vec<(i32, Result<T, ErrorCode>)>)>;
