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
mod amqp;
pub mod broker;
pub mod budget;
pub mod caller;
pub mod clock;
mod coordinators;
pub mod error;
mod features;
mod groups;
mod health;
mod jobs;
mod keys;
mod lag;
mod lanes;
pub mod launch;
pub mod limits;
pub mod metrics;
mod monitoring;
mod mqtt;
pub mod operations;
mod partitions;
mod producer_memory;
mod queues;
mod routing;
mod schemas;
mod sqs;
pub mod stopping;
mod tasks;
mod topics;
pub mod traces;
mod transactions;
mod workers;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
