//! Adapters between openraft and this crate.
//!
//! `entry` defines the types. `log`, `state_machine`, `transport` and `runtime` implement openraft's traits, and `snapshot`
//! encodes snapshots. [`invariants`] checks Raft's safety properties at run time.
pub(crate) mod entry;
pub mod invariants;
pub(crate) mod log;
pub(crate) mod merged;
mod pipeline;
pub(crate) mod runtime;
pub(crate) mod snapshot;
pub(crate) mod state_machine;
pub(crate) mod throttle;
pub(crate) mod transport;
pub(crate) mod window;
