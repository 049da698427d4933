//! The checks that a partition's leader makes before any append, besides validating the batch.

pub mod producer_memory;
pub mod queue_length;
pub mod replicas;

use crate::broker::Broker;

pub fn register(broker: &mut Broker) {
    producer_memory::register(broker);
}
