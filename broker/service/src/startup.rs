//! Registers the modules with a new broker.

use std::sync::Arc;

use crate::{broker::Broker, coordinators};

/// Lower modules come first.
const MODULES: &[fn(&mut Broker)] = &[
    crate::access::register,
    crate::clients::register,
    crate::admission::register,
    crate::coordinators::register,
    crate::topics::register,
    crate::keys::register,
    crate::schemas::register,
    crate::groups::register,
    crate::transactions::register,
    crate::append::register,
    crate::queues::register,
    crate::mirrors::register,
    crate::jobs::register,
    crate::amqp::register,
    crate::sqs::register,
    crate::mqtt::register,
    crate::monitoring::register,
];

/// Completes the broker, loads its coordinators and starts its background tasks, which end when it is dropped.
pub fn start(mut broker: Broker) -> Arc<Broker> {
    MODULES.iter().for_each(|register| register(&mut broker));
    let broker = Arc::new(broker);
    coordinators::kinds::load(&broker);
    broker.spawn_tasks();
    broker
}
