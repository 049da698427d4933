//! How an AMQP queue's declaration applies to its share group.

use std::sync::Arc;

use alluvium_formats::records::json::ProducedRecord;
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{AccessCheck, author::Author},
    append::batcher::LengthCheck,
    broker::{Broker, BrokerInternals},
    caller::Caller,
    configs::{
        dead_letter_route::DeadLetterRoute,
        group_settings::{DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY},
        queue_policy::{Declared, PolicySource, QueuePolicy},
    },
    error::ServiceError,
    groups::GroupUser,
    partitions::Topic,
};
use alluvium_service_queues::queues::{
    description::QueueDescription,
    driver::Driven,
    owner::{QueueName, QueueOwner},
    redrive::{Selection, Totals},
    routes::Route,
    settings::Settings,
};
use futures_util::future::BoxFuture;
use replication::metadata::{
    Configs, MetadataImage,
    access::acl::{Operation, ResourceType},
    features::OVERRIDES_DECLARATION,
};

use super::{
    Amqp,
    api::access::dead_letter_resource,
    authors::{Hop, dead_letter_needs},
    calls::AddAuthor,
    changes::Change,
    copies, describe, known_topology, policy, redrive, sessions,
    topology::{Destination, Key, Queue},
};

/// The hooks through which the rest of the service asks about AMQP queues.
pub(super) struct AmqpQueues;

fn find(broker: &Broker, topic: &str) -> Option<Arc<Queue>> {
    known_topology(broker).by_topic.get(topic).cloned()
}

impl PolicySource for AmqpQueues {
    fn declared(&self, broker: &Broker, image: &MetadataImage, queue: &str) -> Option<Declared> {
        if image.definitions.is_empty() {
            return None;
        }

        let topic_id = image.topics.get(queue)?.id;
        // Not the topology of `image`: a caller with an old image would make the shared one go back and forth.
        let queue = find(broker, queue)?;
        (queue.storage.topic_id == topic_id).then(|| policy::declared(&queue))
    }

    fn dead_letter_route(
        &self,
        broker: &Broker,
        _: &MetadataImage,
        queue: &str,
        _: &QueuePolicy<'_>,
    ) -> Option<DeadLetterRoute> {
        let queue = find(broker, queue)?;
        Some(DeadLetterRoute {
            destination: dead_letter_resource(&queue.name, &queue.options)?,
            authors: queue.declaration.users.authors.clone(),
            needs: dead_letter_needs(&queue.name, &queue.options)?,
            settings: &[DEAD_LETTER_EXCHANGE, DEAD_LETTER_KEY],
        })
    }

    fn acl_name(&self, broker: &Broker, queue: &str) -> Option<String> {
        Some(find(broker, queue)?.name.qualified()).filter(|name| name != queue)
    }

    fn authorize(&self, access: &AccessCheck<'_>, queue: &str, next: &Configs) -> Result<(), ErrorCode> {
        let Some(queue) = find(access.broker, queue) else {
            // The controller may already know the queue, and checks again.
            return Ok(());
        };

        let mut next = next.clone();
        // Check the options as they would be if the new settings took precedence over the queue's arguments.
        next.insert(OVERRIDES_DECLARATION.to_owned(), String::new());
        let next = policy::options(&queue.declaration.arguments, Some(&next));

        // An expiry deletes the queue.
        if next.expires_ms.is_some() && next.expires_ms != queue.options.expires_ms {
            access.require_or_cluster(
                Operation::Delete,
                (ResourceType::Topic, &queue.name.qualified()),
                Operation::Delete,
            )?;
        }

        let has_same_route = next.dead_letter_exchange == queue.options.dead_letter_exchange
            && next.dead_letter_key == queue.options.dead_letter_key;
        if has_same_route {
            return Ok(());
        }
        let Some(target) = dead_letter_resource(&queue.name, &next) else {
            return Ok(());
        };
        access.reads(&queue.name.qualified())?;
        access.require_group_read(&queue.name.qualified())?;
        access.writes(&target)
    }
}

impl QueueOwner for AmqpQueues {
    fn configure(
        &self,
        broker: &Broker,
        image: &MetadataImage,
        queue: QueueName<'_>,
        _: &QueuePolicy<'_>,
        settings: &mut Settings,
    ) {
        let topology = broker.state::<Amqp>().topology_of(image);
        let Some(declared) = queue.shared().and_then(|name| topology.by_topic.get(name)) else { return };

        let options = &declared.options;
        let policy = &mut settings.policy;
        // Order the whole backlog by priority, unless there is a length limit, which needs the size of every record
        // that is read.
        policy.reads_backlog =
            options.max_priority > 0 && options.max_length.is_none() && !policy.orders_by_key;
        if options.dead_letter_exchange.is_some() {
            policy.has_dead_letters = true;
            settings.destination = Some(declared.clone());
        }
        settings.length_limit = options.max_length;
        settings.max_ready = if options.rejects_overflow { None } else { options.max_length };
    }

    fn describe(&self, caller: &Caller, description: &mut QueueDescription) {
        describe::add(caller, description);
    }

    fn undeclare<'a>(&self, broker: &'a Arc<Broker>, queue: &'a str) -> Option<Driven<'a, ()>> {
        let queue = find(broker, queue)?;
        let delete = Change::DeleteQueue {
            name: queue.name.clone(),
            topic_id: queue.storage.topic_id,
            if_unused: false,
        };
        Some(Box::pin(async move { Ok(sessions::change(broker, delete).await?) }))
    }

    fn redrive<'a>(
        &self,
        caller: &'a Caller,
        queue: &str,
        selection: &'a Selection,
    ) -> Option<Driven<'a, Totals>> {
        let queue =
            find(&caller.broker, queue).filter(|queue| queue.options.dead_letter_exchange.is_some())?;
        Some(Box::pin(redrive::run(caller, queue, selection)))
    }

    fn visit_routes(&self, broker: &Broker, queue: Option<&str>, visit: &mut dyn FnMut(Route)) {
        let topology = known_topology(broker);
        let describe = |hop: Hop| hop.describe(broker, &topology);
        let Some(queue) = queue else {
            for route in topology.authors.keys().cloned().filter_map(describe) {
                visit(route);
            }
            return;
        };

        let bindings = topology
            .by_topic
            .get(queue)
            .and_then(|queue| topology.inbound.get(&Destination::Queue(queue.name.clone())));
        for route in bindings.into_iter().flatten().cloned().map(Hop::Binding).filter_map(describe) {
            visit(route);
        }
    }

    fn queues_with_authors(&self, broker: &Broker) -> Vec<String> {
        let topology = known_topology(broker);
        let queues = topology.queues.values().filter(|queue| !queue.declaration.users.authors.is_empty());
        queues.map(|queue| queue.storage.topic.clone()).collect()
    }

    /// Makes the caller the only user on whose behalf the route forwards messages.
    fn take_over<'a>(
        &self,
        Caller { broker, context }: &'a Caller,
        route: &'a Route,
    ) -> Option<Driven<'a, ()>> {
        let key = match &route.key {
            Some(key) => key.downcast_ref::<Hop>()?.key(),
            None => {
                let queue = find(broker, route.queue.as_ref()?)
                    .filter(|queue| queue.options.dead_letter_exchange.is_some())?;
                Key::Queue(queue.name.clone())
            }
        };
        let add = AddAuthor { key, author: Author::of(broker, context)?, is_alone: true };
        Some(Box::pin(async move { Ok(sessions::request(broker, add).await?) }))
    }

    fn has_work(&self, broker: &Broker, _: &MetadataImage, topic: &Topic, _: u64) -> bool {
        find(broker, topic.name()).is_some_and(|queue| queue.options.works_alone())
    }
}

impl GroupUser for AmqpQueues {
    fn has_consumers(&self, broker: &Broker, group: &str) -> bool {
        find(broker, group).is_some_and(|queue| known_topology(broker).consumer_count(&queue.name) > 0)
    }

    /// Keeps the group from being deleted without its queue, which would deliver its acknowledged messages again.
    fn needs(&self, broker: &Broker, group: &str) -> bool {
        known_topology(broker).by_topic.contains_key(group)
    }
}

impl LengthCheck for AmqpQueues {
    fn overflow<'a>(
        &self,
        broker: &'a Arc<Broker>,
        topic: &'a Topic,
        records: &'a [ProducedRecord],
    ) -> BoxFuture<'a, Result<Vec<usize>, ServiceError>> {
        Box::pin(copies::overflow(broker, topic, records))
    }
}
