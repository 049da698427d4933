//! The operations of the broker, which all front ends share.
//!
//! Front ends call [`operations`]. The replicas, the coordinators and the access check are private to this crate, so a
//! front end cannot reach data without being authorized:
//!
//! ```compile_fail,E0616
//! fn bypass(broker: &alluvium_service::broker::Broker) {
//!     broker.node.partitions();
//! }
//! ```

pub mod access;
mod accounting;
mod admin;
mod admission;
mod amqp;
mod append;
pub mod broker;
pub mod caller;
mod clients;
mod cluster_settings;
mod configs;
mod context;
mod coordinators;
pub mod error;
mod feature_levels;
mod fitness;
mod group_commit;
mod groups;
mod health;
mod items;
mod jobs;
mod keys;
pub mod launch;
pub mod limits;
pub mod memory;
pub mod metrics;
mod mirrors;
mod monitoring;
mod mqtt;
pub mod operations;
mod partitions;
mod preview;
mod queues;
mod read;
pub mod rpc;
mod schemas;
mod sqs;
pub mod startup;
pub mod stopping;
mod tasks;
mod tier;
mod topics;
pub mod traces;
mod transactions;
mod undelete;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use alluvium_clock as clock;

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
