//! One Raft group per partition. The rest of the broker speaks of Partition, leader epoch and high watermark; openraft
//! calls these Raft, term and committed index.
//!
//! ```text
//!   Node ── metadata (a group of its own: topics, placements, ids)
//!    │
//!    ├── Partition ── openraft core ── RaftLog ──┐         role of a replica
//!    │      │              │                     │           Waiting ──own entry applied──> Serving
//!    │      │         StateMachine            Lane            ^  └──────── a later vote ──────┘
//!    │      └ producers, watermarks, waiters     │            └> Deleted, Failed, Stopping: for good
//!    └── Flusher <───────────────────────────────┘
//!           one write-ahead log, segments, checkpoint
//! ```
//!
//! openraft elects leaders, orders entries and commits them. This crate decides what is on the disk and when ([`storage::flusher`]),
//! checks that no other promise is made ([`raft::invariants`]), and handles offsets, producers and acks ([`partition`],
//! [`partition::completion`]).
//!
//! | modules, in reading order | contents |
//! | --- | --- |
//! | [`partition`] | local replicas: appends, reads, producer state |
//! | [`raft`] | openraft adapters |
//! | [`storage`] | group commit and checkpoints |
//! | [`metadata`] | replicated cluster state, the controller and its client |
//! | `peers` | connections between nodes |
//! | `context`, `membership` | shared state: this node's resources, and its view of the cluster |
//! | [`cluster`] | control loops: elections, placement, reconfiguration, repair |
//! | `cleaner`, `retention` | compaction and retention |
//! | [`node`] | the public facade, which starts all of the above |
//! | [`recover`], [`doctor`] | tools for a stopped node |
//!
//! Four rules hold throughout:
//! 1. Nothing that may be the last copy of an acknowledged record is deleted automatically. `replicas::Fate` decides about the files of
//!    every replica that ends, and `Repair::can_do_without` whether a replica may be replaced.
//! 2. Absence is no proof. Only [`Node::confirmed_metadata`] shows that a topic is gone, and only a replica itself that it is online.
//! 3. A leader is judged by its progress, not by its node's heartbeat (`membership::progress`).
//! 4. No partition or peer stalls a loop that serves others, and the end of every task is observed ([`supervise`], `partition::restart`).

/// Statements that exist only in this crate's tests: planted bugs and simulated faults.
#[cfg(test)]
macro_rules! test_hook {
    ($($statements:tt)*) => { $($statements)* };
}
#[cfg(not(test))]
macro_rules! test_hook {
    ($($statements:tt)*) => {};
}

mod cleaner;
pub mod cluster;
mod context;
pub mod doctor;
pub mod error;
mod membership;
pub mod metadata;
pub mod node;
mod options;
pub mod partition;
mod peers;
pub mod raft;
pub mod recover;
mod retention;
pub mod storage;
mod supervisor;
#[cfg(test)]
mod tests;

#[doc(hidden)]
pub use peers::fuzz::peer_frames as fuzz_peer_frames;

use std::{
    sync::{Condvar, Mutex, MutexGuard},
    time::Duration,
};

pub use cleaner::CompactionStats;
pub use cluster::dispatch::ClientHandler;
pub use cluster::elections::NotMoved;
pub use cluster::elections::unclean::{Loss, NotElected, UncleanElection};
pub use cluster::reconfiguration::{Quorum, QuorumReplica};
pub use context::events::{Event, GroupStats};
pub use error::ReplicationError;
pub use log_store::{log::Waiting, recovery::Progress};
pub use membership::health::{Assessment, NodeFault, PartitionName};
pub use membership::heartbeat::Leader;
pub use node::Node;
pub use options::{ClusterOptions, NodeOptions, Tuning};
pub use partition::completion::{Acks, AppendResult, Appended, Completion, CompletionQueue};
pub use partition::producers::Question;
pub use partition::{FetchWaiter, Isolation, Offsets, Partition, ReadOutcome};
pub use peers::net::{Sealing, Stream};
pub use storage::flusher::FlusherStats;
pub use storage::space::DiskSpace;
pub use supervisor::supervise;

/// Locks a mutex. A panic of another thread that had the lock does not spread to this one.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// Waits for the condition. A panic of another thread does not spread to this one.
fn wait<'a, T>(condition: &Condvar, guard: MutexGuard<'a, T>) -> MutexGuard<'a, T> {
    condition.wait(guard).unwrap_or_else(|poisoned| poisoned.into_inner())
}

/// The same, but waits no longer than `at_most`.
fn wait_for<'a, T>(condition: &Condvar, guard: MutexGuard<'a, T>, at_most: Duration) -> MutexGuard<'a, T> {
    condition.wait_timeout(guard, at_most).unwrap_or_else(|poisoned| poisoned.into_inner()).0
}
