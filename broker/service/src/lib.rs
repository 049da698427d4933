//! The operations of the broker, which all front ends share.

pub mod access;
pub mod broker;
pub mod budget;
pub mod caller;
pub mod clock;
pub mod config;
pub mod coordinators;
pub mod error;
pub mod features;
pub mod groups;
pub mod health;
pub mod lag;
pub mod limits;
pub mod metrics;
pub mod operations;
pub mod partitions;
pub mod producer_memory;
pub mod queues;
pub mod routing;
pub mod stopping;
pub mod topics;
pub mod transactions;
pub mod workers;
