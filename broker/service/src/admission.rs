//! The checks that a partition's leader makes before any append, besides validating the batch.

pub(crate) mod producer_memory;
pub(crate) mod queue_length;
pub(crate) mod replicas;

use crate::{broker::Broker, limits::coordinator_memory, memory::state::StateMemory};

pub(crate) fn register(broker: &mut Broker) {
    broker
        .set_state(producer_memory::ProducerMemory(StateMemory::new(coordinator_memory(&broker.config) / 2)));
    broker.add_task("producer memory", producer_memory::watch);
}
