//! The checks that a partition's leader makes before any append, besides validating the batch.

pub(crate) mod producer_memory;
pub(crate) mod queue_length;
pub(crate) mod replicas;

use crate::broker::Broker;

pub(crate) fn register(broker: &mut Broker) {
    producer_memory::register(broker);
}
