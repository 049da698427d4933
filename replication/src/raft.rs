//! The Raft types of this crate. `partition::adapters` connects them to a replica.
//!
//! `entry` defines the entries, `transport` carries requests, `runtime` runs openraft's tasks, and `snapshot` encodes
//! snapshots. [`invariants`] checks Raft's safety properties at run time. `merged` handles requests that do not list
//! every entry, and `window` limits pipelining.

pub(crate) mod entry;
pub mod invariants;
pub(crate) mod merged;
pub(crate) mod runtime;
pub(crate) mod snapshot;
pub(crate) mod transport;
pub(crate) mod window;
