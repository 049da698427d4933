//! What a feature can change about the queues that it owns.
//!
//! Jobs, AMQP, SQS and MQTT are such owners. A declaration is what a client of a protocol has said about a queue, and
//! the policy is the queue's effective settings. A route's author is the user with whose permissions it forwards.

use std::sync::Arc;

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::queue_policy::QueuePolicy,
    partitions::Topic,
};
use replication::metadata::MetadataImage;

use super::{
    description::QueueDescription,
    driver::{Driven, Driver},
    redrive::{Selection, Totals},
    routes::Route,
    settings::Settings,
};

/// A share group's use of one topic.
#[derive(Clone, Copy)]
pub struct QueueName<'a> {
    pub group: &'a str,
    pub topic: &'a str,
}

impl<'a> QueueName<'a> {
    /// The name, if the group and the topic share it.
    pub fn shared(self) -> Option<&'a str> {
        (self.group == self.topic).then_some(self.topic)
    }
}

/// Each owner is asked about every queue, and a queue may have several.
pub trait QueueOwner: Sync {
    /// Completes the settings that follow from the policy. Runs again after each change of the metadata.
    fn configure(
        &self,
        broker: &Broker,
        image: &MetadataImage,
        queue: QueueName<'_>,
        policy: &QueuePolicy<'_>,
        settings: &mut Settings,
    );

    /// Whether the topic's named queue has work without a consumer. `round` counts the checks, which are two seconds apart.
    fn has_work(&self, _: &Broker, _: &MetadataImage, _: &Topic, _round: u64) -> bool {
        false
    }

    /// Adds the owner's declaration, and what else of it the caller may see.
    fn describe(&self, _: &Caller, _: &mut QueueDescription) {}

    /// Removes the owner's declaration of a queue, if it has one. The ACLs have been checked.
    fn undeclare<'a>(&self, _: &'a Arc<Broker>, _queue: &'a str) -> Option<Driven<'a, ()>> {
        None
    }

    /// Moves dead letters back, if the owner has chosen their destination.
    fn redrive<'a>(&self, _: &'a Caller, _queue: &str, _: &'a Selection) -> Option<Driven<'a, Totals>> {
        None
    }

    /// Visits the routes besides dead letters that have an author: those into one queue, or all.
    fn visit_routes(&self, _: &Broker, _queue: Option<&str>, _visit: &mut dyn FnMut(Route)) {}

    /// The queues whose declarations may have a dead-letter route with an author.
    fn queues_with_authors(&self, _: &Broker) -> Vec<String> {
        Vec::new()
    }

    /// Makes the caller the author of a route, if the owner stores it. The ACLs have been checked.
    fn take_over<'a>(&self, _: &'a Caller, _: &'a Route) -> Option<Driven<'a, ()>> {
        None
    }

    /// Called once when a queue is loaded. A driver takes over its deliveries and acknowledgements.
    fn driver(&self, _: &Settings) -> Option<Box<dyn Driver>> {
        None
    }
}

pub(super) fn owners(broker: &Broker) -> impl Iterator<Item = &'static dyn QueueOwner> + Send {
    broker.extensions().iter().copied()
}
