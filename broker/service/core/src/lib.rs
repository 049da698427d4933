//! The foundations of the broker's operations, and the log: topics, appends, reads, groups and transactions.
//!
//! Only the crates in `broker/service` may depend on this one. Front ends get a part of it through `alluvium_service`.

pub mod access;
pub mod accounting;
pub mod admission;
pub mod append;
pub mod broker;
pub mod caller;
pub mod clients;
pub mod cluster_settings;
pub mod configs;
pub mod context;
pub mod coordinators;
pub mod error;
pub mod feature_levels;
pub mod group_commit;
pub mod groups;
pub mod health;
pub mod items;
pub mod keys;
pub mod launch;
pub mod limits;
pub mod memory;
pub mod metrics;
pub mod partitions;
pub mod read;
pub mod rpc;
pub mod schemas;
pub mod stopping;
pub mod tasks;
pub mod topics;
pub mod traces;
pub mod transactions;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
