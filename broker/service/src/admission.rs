//! The checks that a partition's leader makes before any append, besides validating the batch.

pub(crate) mod producer_memory;
pub(crate) mod queue_length;
pub(crate) mod replicas;

use crate::{
    broker::Broker,
    memory::{pools::Pool, state::StateMemory},
};

pub(crate) fn register(broker: &mut Broker) {
    // The last fifth is for the entries of transaction markers.
    let limit = broker.pools.limit(Pool::Producers) / 5 * 4;
    broker.set_state(producer_memory::ProducerMemory(StateMemory::new(limit)));
    broker.add_meter(Pool::Producers, producer_memory::used);
    broker.add_task("producer memory", producer_memory::watch);
}
