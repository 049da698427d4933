//! AMQP's part in the description of a queue.

use alluvium_service_core::{
    access::AccessCheck,
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::queue_policy::{Origin, QueuePolicy},
};
use alluvium_service_queues::queues::description::{Attribute, QueueBinding, QueueDescription};

use super::{
    api::access::may_describe,
    authors::{Hop, HopState},
    known_topology,
    policy::{self, DEFAULT_EXCHANGE},
    routing::dead_letter_queues,
    topology::{Destination, Queue, Topology},
};

/// Adds the declaration, the bindings and the dead-letter route, if the queue is an AMQP queue.
pub(super) fn add(Caller { broker, context }: &Caller, description: &mut QueueDescription) {
    let topology = known_topology(broker);
    let Some(queue) = topology.by_topic.get(&description.name) else { return };
    let access = AccessCheck::new(broker, context);
    description.declarations.push((
        "amqp",
        attributes(queue, &QueuePolicy::of(broker, &broker.node().metadata(), &description.name)),
    ));

    add_pause_warning(queue, description);

    let bindings = topology.inbound.get(&Destination::Queue(queue.name.clone())).into_iter().flatten();
    for binding in bindings {
        if may_describe(&access, &Destination::Exchange(binding.source.clone())) {
            description.bindings.push(QueueBinding {
                exchange: binding.source.name.clone(),
                routing_key: binding.routing_key.clone(),
                arguments: binding.arguments.to_string(),
            });
        }
    }

    add_dead_letters(broker, &access, &topology, queue, description);
}

fn add_pause_warning(queue: &Queue, description: &mut QueueDescription) {
    if queue.storage.is_adopted {
        return;
    }

    let end = if queue.declaration.owner.is_some() {
        "its connection closes"
    } else if queue.declaration.is_auto_delete {
        "its last consumer leaves"
    } else {
        return;
    };
    let warning = format!("While paused, the queue is still deleted with its messages when {end}.");
    description.pause_warnings.push(warning);
}

fn add_dead_letters(
    broker: &Broker,
    access: &AccessCheck<'_>,
    topology: &Topology,
    queue: &Queue,
    description: &mut QueueDescription,
) {
    let Some(exchange) = queue.options.dead_letter_exchange.as_deref() else { return };

    let mut targets = dead_letter_queues(topology, queue);
    // The default exchange routes a dead letter that keeps its key to whichever queue has that name.
    if targets.is_empty() && (!exchange.is_empty() || queue.options.dead_letter_key.is_some()) {
        let fate = if queue.options.keeps_dead_letters { "stay in this queue" } else { "are dropped" };
        description
            .warnings
            .push(format!("The dead-letter exchange routes to no queue, so dead letters {fate}."));
    }

    let source = queue.name.sibling(exchange);
    let bindings = topology.bindings_from(&source);
    let offset = broker.node().metadata().next_offset;
    let mut hops = bindings.cloned().map(Hop::Binding).chain([Hop::Alternate(source)]);
    if hops.any(|hop| hop.state(broker, topology, offset) != HopState::Open) {
        let warning = "A route from the dead-letter exchange is suspended, so dead letters that need it \
                       stay in this queue. 'alluvium queue routes --suspended' shows why.";
        description.warnings.push(warning.to_owned());
    }

    targets.retain(|target| may_describe(access, &Destination::Queue(target.name.clone())));
    let dead_letters = &mut description.dead_letters;
    dead_letters.exchange = Some(if exchange.is_empty() { DEFAULT_EXCHANGE } else { exchange }.to_owned());
    dead_letters.routing_key.clone_from(&queue.options.dead_letter_key);
    dead_letters.queues = targets.iter().map(|target| target.storage.topic.clone()).collect();
}

fn attributes(Queue { name, declaration, .. }: &Queue, in_effect: &QueuePolicy<'_>) -> Vec<Attribute> {
    let mut attributes = vec![
        Attribute::new("name", &name.name),
        Attribute::new("vhost", &name.vhost),
        Attribute {
            has_effect: declaration.is_durable,
            ..Attribute::new("durable", &declaration.is_durable)
        },
        Attribute::new("exclusive", &declaration.owner.is_some()),
        Attribute::new("auto_delete", &declaration.is_auto_delete),
    ];

    for (argument, value) in declaration.arguments.iter() {
        let argument = String::from_utf8_lossy(argument);
        let is_applied = policy::setting_of(&argument)
            .is_none_or(|setting| matches!(in_effect.origin(setting), Origin::Declaration(_)));
        attributes.push(Attribute {
            has_effect: policy::has_effect(&argument) && is_applied,
            ..Attribute::new(&argument, &value)
        });
    }
    attributes
}
