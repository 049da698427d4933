//! Adapters between openraft and this crate.
//!
//! `entry` defines the types. `log`, `state_machine`, `transport` and `runtime` implement openraft's traits, and `snapshot`
//! encodes snapshots. [`invariants`] checks Raft's safety properties at run time.
pub(crate) mod entry;
pub mod invariants;
pub(crate) mod merged;
pub(crate) mod runtime;
pub(crate) mod snapshot;
pub(crate) mod transport;
pub(crate) mod window;
