//! SQS queues. Each is a topic, a share group of the same name, and a catalog entry of that topic with the queue's attributes.

pub mod api;
pub(crate) mod calls;
pub(crate) mod dead_letters;
pub mod definition;
mod handles;
mod owner;
mod policy;

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::queue_policy::PolicySource,
    groups::GroupUser,
};
use alluvium_service_queues::queues::owner::QueueOwner;

pub fn register(broker: &mut Broker) {
    broker.extend::<dyn QueueOwner>(&owner::SqsQueues);
    broker.extend::<dyn GroupUser>(&owner::SqsQueues);
    broker.extend::<dyn PolicySource>(&owner::SqsQueues);
    calls::register(broker);
}
