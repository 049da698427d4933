//! How an SQS queue's attributes apply to its share group.

use std::sync::Arc;

use alluvium_service_core::{
    access::author::Author,
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    configs::{
        dead_letter_route::DeadLetterRoute,
        group_settings::{DELAY, TIME_TO_LIVE},
        queue_policy::{Declared, Origin, PolicySource, Protocol, QueuePolicy, UNLIMITED},
    },
    groups::GroupUser,
    partitions::Topic,
};
use alluvium_service_queues::queues::{
    description::{Attribute, QueueDescription},
    driver::Driven,
    owner::{QueueName, QueueOwner},
    routes::{Route, RouteKind},
    settings::Settings,
};
use replication::metadata::MetadataImage;

use super::{
    api,
    dead_letters::DeadLetterQueue,
    definition::{Attributes, Definition, ENTRY, dead_letter_queue},
    policy,
};

/// A queue without consumers is loaded once in this many rounds of `has_work`, which is every 30 minutes, so that the
/// space of its expired messages is freed.
const EXPIRY_CHECKS: u64 = 900;

pub(super) struct SqsQueues;

impl QueueOwner for SqsQueues {
    fn configure(
        &self,
        _: &Broker,
        image: &MetadataImage,
        queue: QueueName<'_>,
        policy: &QueuePolicy<'_>,
        settings: &mut Settings,
    ) {
        let Some(definition) = queue.shared().and_then(|name| Definition::named(image, name)) else { return };
        let Attributes { redrive, fifo, .. } = &definition.attributes;

        let target = redrive.as_ref().map(|redrive| redrive.queue.clone());
        let target = target.filter(|target| policy.dead_letter_topic() == Some(target));
        if let Some(target) = &target
            && (Definition::named(image, target).is_none() || settings.suspension.is_some())
        {
            // The dead-letter queue is missing, or the user who set the redrive policy is no longer authorized.
            // Messages cannot be moved, so they stay available.
            settings.policy.delivery_limit = UNLIMITED;
        }

        // SQS deletes expired messages. They go to a dead-letter destination only if SQS's attributes have not set the
        // retention period.
        settings.drops_expired = (target.is_some() && definition.attributes.retention.is_some())
            || policy.origin(TIME_TO_LIVE) == Origin::Declaration(Protocol::Sqs);
        if target.is_some() || !settings.policy.has_dead_letters {
            settings.destination = Some(Arc::new(DeadLetterQueue(target)));
        }

        settings.policy.batches_keys = fifo.is_some();
        if fifo.is_none() && policy.origin(DELAY) == Origin::Declaration(Protocol::Sqs) {
            // Messages that were sent through SQS have this header, and got their delay then.
            settings.undelayed_header = Some(b"sqs");
        }
    }

    fn describe(&self, Caller { broker, .. }: &Caller, description: &mut QueueDescription) {
        let image = broker.node().metadata();
        let Some(definition) = Definition::named(&image, &description.name) else { return };

        let declared = &definition.attributes;
        let mut all = vec![
            Attribute::new("FifoQueue", &declared.fifo.is_some()),
            Attribute::new("VisibilityTimeout", &declared.visibility_timeout),
            Attribute::new("DelaySeconds", &declared.delay),
            Attribute::new("MaximumMessageSize", &declared.max_message_bytes),
            Attribute::new("ReceiveMessageWaitTimeSeconds", &declared.receive_wait),
        ];
        if let Some(retention) = &declared.retention {
            all.push(Attribute::new("MessageRetentionPeriod", retention));
        }
        if let Some(redrive) = &declared.redrive {
            let text = format!("{} after {} receives", redrive.queue, redrive.max_receives);
            all.push(Attribute::new("RedrivePolicy", &text));
        }

        let in_effect = QueuePolicy::of(broker, &image, &description.name);
        for attribute in &mut all {
            let settings = policy::settings_of(&attribute.name);
            attribute.has_effect = settings.iter().all(|setting| in_effect.origin(setting) != Origin::Queue);
        }
        description.declarations.push((Protocol::Sqs.name(), all));
    }

    fn undeclare<'a>(&self, broker: &'a Arc<Broker>, queue: &'a str) -> Option<Driven<'a, ()>> {
        Definition::named(&broker.node().metadata(), queue)?;
        let topic = broker.partitions().topic(queue)?.id();
        Some(Box::pin(async move {
            if broker.partitions().topic_by_id(topic).is_some() {
                api::delete(&Caller::of(broker), queue).await
            } else {
                Ok(())
            }
        }))
    }

    fn queues_with_authors(&self, broker: &Broker) -> Vec<String> {
        let image = broker.node().metadata();
        let entries = image.catalog.iter().filter(|(_, name, _)| *name == ENTRY);
        let names = entries.filter_map(|(id, ..)| Some(image.topics_by_id.get(&id)?.name.to_string()));
        names.filter(|name| dead_letter_queue(&image, name).is_some()).collect()
    }

    /// Makes the caller the user on whose behalf the queue's dead letters are moved.
    fn take_over<'a>(&self, caller: &'a Caller, route: &'a Route) -> Option<Driven<'a, ()>> {
        if route.kind != RouteKind::DeadLetters {
            return None;
        }
        let queue = route.queue.as_deref()?;
        if dead_letter_queue(&caller.broker.node().metadata(), queue)? != route.destination {
            return None;
        }

        Some(Box::pin(api::alter(caller, queue, &[], |definition| {
            let redrive = definition.attributes.redrive.as_ref();
            if redrive.is_some_and(|redrive| redrive.queue == route.destination) {
                definition.author = Author::of(&caller.broker, &caller.context);
            }
            Ok(())
        })))
    }

    fn has_work(&self, _: &Broker, image: &MetadataImage, topic: &Topic, round: u64) -> bool {
        dead_letter_queue(image, topic.name()).is_some()
            || (round.is_multiple_of(EXPIRY_CHECKS) && image.catalog.get(topic.id(), ENTRY).is_some())
    }
}

impl PolicySource for SqsQueues {
    fn declared(&self, _: &Broker, image: &MetadataImage, queue: &str) -> Option<Declared> {
        policy::declared(image, queue)
    }

    fn dead_letter_route(
        &self,
        _: &Broker,
        image: &MetadataImage,
        queue: &str,
        in_effect: &QueuePolicy<'_>,
    ) -> Option<DeadLetterRoute> {
        policy::dead_letter_route(queue, &Definition::named(image, queue)?)
            .filter(|route| in_effect.dead_letter_topic() == Some(&route.destination))
    }
}

impl GroupUser for SqsQueues {
    /// Keeps the group from being deleted without its queue, which would deliver its deleted messages again.
    fn needs(&self, broker: &Broker, group: &str) -> bool {
        Definition::named(&broker.node().metadata(), group).is_some()
    }
}
