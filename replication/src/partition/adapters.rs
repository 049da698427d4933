//! Implements openraft's storage and network traits for a `Partition`.

pub(crate) mod log;
pub(crate) mod network;
pub(crate) mod pipeline;
mod probes;
pub(crate) mod state_machine;
pub(crate) mod throttle;
