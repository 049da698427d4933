//! Kafka's group and transaction coordinators as deterministic state machines: no clock, threads, sockets or
//! randomness.
//!
//! ```text
//!   request, now, entropy                         records of __consumer_offsets, in order of offset
//!            |                                                     |
//!            v                                                     v
//!   Coordinator::handle, tick                            Coordinator::replay, loaded
//!            |
//!            v
//!   Outcome { records to append, responses to send once they are committed }
//! ```
//! The caller owns the log and the clock. It appends the records of each [`Outcome`] in the order of the calls, sends the
//! responses when these records and everything before them are committed, calls [`Coordinator::tick`] at
//! [`Coordinator::next_deadline`], and throws the state away when an append fails.
//!
//! Invariants: every request gets exactly one response, immediately or in a later outcome. Replaying the returned
//! records restores the offsets, and the groups as of their last completed rebalance. Reads reflect all previously
//! handled requests.
//!
//! Reading order: [`request`], [`coordinator`], [`classic`], [`offsets`], `pending`, [`record`], `deadlines`, [`error`];
//! [`assigned`], [`pause`], [`share`]; [`transactions`].

pub mod assigned;
pub mod classic;
pub mod consumer_protocol;
pub mod coordinator;
mod deadlines;
pub mod error;
pub mod offsets;
mod own_record;
pub mod pause;
mod pending;
mod producer;
pub mod record;
pub mod request;
pub mod share;
mod state;
pub mod transactions;

pub use coordinator::carried::{Carried, SEEK_GENERATION, Seek, first_partition_count};
pub use coordinator::losses::{EpochPosition, Lowered, Survivors};
pub use coordinator::memory::{ENTRY_BYTES, MEMORY_PER_BYTE};
pub use coordinator::rewound::{RestoredLog, RestoredTopic, Rewound};
pub use coordinator::{Coordinator, GroupConfig, Outcome, StoredOffset};
pub use error::{GroupError, RecordError};
pub use producer::{Producer, ProducerId};
pub use record::{Key, Record};
pub use request::{Request, Response, Token};
pub use state::State;

/// Begins the ID of each group in which `topic copy` stores its progress.
pub const COPY_GROUP_PREFIX: &str = "alluvium-copy.";

/// Whether a group only stores the progress of a copy. It has no consumers, so lists for people leave it out. Kafka's
/// ListGroups has it.
pub fn is_copy_group(group_id: &str) -> bool {
    group_id.starts_with(COPY_GROUP_PREFIX)
}

/// Maps a group ID to its partition of `__consumer_offsets`, or a transactional ID to its partition of
/// `__transaction_state`. Uses Java's `String.hashCode` (over UTF-16), as Kafka's clients and tools do.
pub fn partition_for(group_id: &str, partitions: i32) -> i32 {
    let hash =
        group_id.encode_utf16().fold(0_i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(i32::from(unit)));
    // Like Kafka's `Utils.abs`, map `i32::MIN` to 0.
    hash.checked_abs().unwrap_or(0) % partitions
}

#[cfg(test)]
mod properties;

#[cfg(test)]
mod scripts;

/// A group or a transactional ID that nobody uses, and that may give way to new ones.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Idle {
    pub since_ms: i64,
    pub id: std::sync::Arc<str>,
    /// The estimated memory that its removal frees.
    pub bytes: usize,
}

#[cfg(test)]
mod tests {
    use super::partition_for;

    /// Values of Kafka's `Utils.abs(groupId.hashCode()) % 50`.
    #[test]
    fn groups_are_spread_as_in_kafka() {
        // "polygenelubricants".hashCode() == i32::MIN, "hello".hashCode() == 99162322, "".hashCode() == 0
        assert_eq!(partition_for("polygenelubricants", 50), 0);
        assert_eq!(partition_for("hello", 50), 22);
        assert_eq!(partition_for("", 50), 0);
        // "dashboard".hashCode() == -1047860588
        assert_eq!(partition_for("dashboard", 50), 38);
        assert_eq!(partition_for("console-consumer-1", 50), 24);
    }
}
