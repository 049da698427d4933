//! Appends to the log, for Kafka producers and for the clients that send records.

pub mod api;
pub(crate) mod batcher;
pub(crate) mod delivery_headers;
pub(crate) mod shared_batches;
