//! SQS queues. Each is a topic, a share group of the same name, and a catalog entry of that topic with the queue's attributes.

pub mod api;
pub(crate) mod calls;
pub(crate) mod dead_letters;
pub(crate) mod definition;
mod owner;

use crate::{broker::Broker, configs::group_settings::DeadLetterOverride, queues::owner::QueueOwner};

pub(crate) fn register(broker: &mut Broker) {
    broker.extend::<dyn QueueOwner>(&owner::SqsQueues);
    broker.extend::<dyn DeadLetterOverride>(&owner::SqsQueues);
    calls::register(broker);
}
