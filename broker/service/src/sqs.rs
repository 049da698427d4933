//! SQS queues. Each is a topic, a share group of the same name, and a catalog entry of that topic with the queue's attributes.

pub mod api;
pub(crate) mod calls;
pub(crate) mod dead_letters;
pub(crate) mod definition;

use crate::broker::Broker;

pub(crate) fn register(broker: &mut Broker) {
    calls::register(broker);
}
