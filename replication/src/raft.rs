pub(crate) mod entry;
pub mod invariants;
pub(crate) mod log;
pub(crate) mod runtime;
pub(crate) mod snapshot;
pub(crate) mod state_machine;
pub(crate) mod transport;
