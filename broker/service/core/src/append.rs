//! Appends to the log, for Kafka producers and for the clients that send records.

pub mod api;
pub mod batcher;
pub mod delivery_headers;
mod producers;
pub(crate) mod shared_batches;

pub use self::producers::Durability;
use crate::broker::{Broker, BrokerInternals};

pub fn register(broker: &mut Broker) {
    broker.set_state(batcher::Batcher::new(broker));
    broker.set_state(producers::IdleProducers::default());
    broker.set_state(shared_batches::SharedBatches::default());
}
