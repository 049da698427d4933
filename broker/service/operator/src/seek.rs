//! Seeks that the broker runs for a client. The crate `alluvium_seek` has their rules and steps.
//!
//! `api` makes a request for that crate, and `cluster` connects it to the operations of the service, which check the ACLs.

pub mod api;
mod cluster;
