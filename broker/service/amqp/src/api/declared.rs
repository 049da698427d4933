//! Lists the declarations that would recreate the topology.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_formats::amqp::table::Table;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{access::AccessCheck, caller::Caller, error::ServiceError};

use super::{Binding, Destination, Exchange, Name, access::may_describe};
use crate::{known_topology, topology::Queue};

#[derive(Default)]
pub struct Declared {
    pub exchanges: Vec<(Name, Arc<Exchange>)>,
    /// By topic.
    pub queues: BTreeMap<String, DeclaredQueue>,
    /// Without those of temporary queues.
    pub bindings: Vec<Arc<Binding>>,
}

pub struct DeclaredQueue {
    pub name: Name,
    pub is_durable: bool,
    pub is_auto_delete: bool,
    /// Exclusive or server-named, so that only its client can declare it.
    pub is_temporary: bool,
    pub arguments: Table,
}

fn is_temporary(queue: &Queue) -> bool {
    queue.declaration.owner.is_some() || queue.declaration.creator.is_some()
}

/// The topology as this node knows it. Fails unless the caller may describe all of it.
pub fn list(Caller { broker, context }: &Caller) -> Result<Declared, ServiceError> {
    let topology = known_topology(broker);
    let access = AccessCheck::new(broker, context);
    let exchanges =
        topology.exchanges.keys().chain(topology.outbound.keys()).cloned().map(Destination::Exchange);
    let queues = topology.queues.keys().cloned().map(Destination::Queue);
    if !exchanges.chain(queues).all(|destination| may_describe(&access, &destination)) {
        let reason = "this needs DESCRIBE on every exchange and queue";
        return Err(ServiceError::new(ErrorCode::TopicAuthorizationFailed, reason));
    }

    let mut declared = Declared::default();
    declared
        .exchanges
        .extend(topology.exchanges.iter().map(|(name, exchange)| (name.clone(), Arc::clone(exchange))));
    for (topic, queue) in &topology.by_topic {
        let queue = DeclaredQueue {
            name: queue.name.clone(),
            is_durable: queue.declaration.is_durable,
            is_auto_delete: queue.declaration.is_auto_delete,
            is_temporary: is_temporary(queue),
            arguments: queue.declaration.arguments.clone(),
        };
        declared.queues.insert(topic.clone(), queue);
    }

    for (destination, bindings) in &topology.inbound {
        let is_lasting = match destination {
            Destination::Queue(name) => topology.queues.get(name).is_some_and(|queue| !is_temporary(queue)),
            Destination::Exchange(_) => true,
        };
        if is_lasting {
            declared.bindings.extend(bindings.iter().cloned());
        }
    }
    Ok(declared)
}
