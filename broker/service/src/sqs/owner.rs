//! How an SQS queue's attributes apply to its share group.

use std::sync::Arc;

use replication::metadata::MetadataImage;

use super::{
    dead_letters::DeadLetterQueue,
    definition::{Definition, ENTRY, dead_letter_queue},
};
use crate::{
    broker::Broker,
    configs::group_settings::{DeadLetterOverride, GroupSettings},
    partitions::Topic,
    queues::{
        owner::{QueueName, QueueOwner},
        settings::{MAX_LOCKS, Settings},
    },
};

/// A queue without consumers is loaded once in this many checks, so that the space of its expired messages is freed.
const EXPIRY_CHECKS: u64 = 900;

pub(super) struct SqsQueues;

impl QueueOwner for SqsQueues {
    /// The attributes take precedence over the group's settings, and their defaults over the broker's.
    fn configure(
        &self,
        _: &Broker,
        image: &MetadataImage,
        queue: QueueName<'_>,
        group: GroupSettings<'_>,
        settings: &mut Settings,
    ) {
        let Some(definition) = queue.shared().and_then(|name| Definition::named(image, name)) else { return };
        let attributes = &definition.attributes;
        let policy = &mut settings.policy;
        if let Some(redrive) = &attributes.redrive {
            policy.has_dead_letters = true;
            settings.dead_letters.clone_from(&redrive.queue);
        }
        if attributes.redrive.is_some() || !policy.has_dead_letters {
            settings.destination =
                Some(Arc::new(DeadLetterQueue(attributes.redrive.as_ref().map(|it| it.queue.clone()))));
        }
        policy.delivery_limit = match &attributes.redrive {
            Some(redrive) if Definition::named(image, &redrive.queue).is_some() => redrive.max_receives,
            None if policy.has_dead_letters || settings.has_delivery_limit => policy.delivery_limit,
            _ => i16::MAX,
        };
        policy.ttl_ms = definition.retention().map_or(policy.ttl_ms, |seconds| i64::from(seconds) * 1000);
        if attributes.fifo.is_some() {
            policy.orders_by_key = true;
            policy.batches_keys = true;
            policy.delay_ms = policy.delay_ms.max(i64::from(attributes.delay) * 1000);
            if !group.is_set("share.lookahead.records") {
                // The queue looks this far for a message group that is not blocked.
                policy.lookahead = MAX_LOCKS;
            }
        }
        settings.drops_expired = definition.retention().is_some();

        settings.allow_many_locks(group);
    }

    fn has_work(&self, _: &Broker, image: &MetadataImage, topic: &Topic, round: u64) -> bool {
        dead_letter_queue(image, topic.name()).is_some()
            || round.is_multiple_of(EXPIRY_CHECKS) && image.catalog.get(topic.id(), ENTRY).is_some()
    }
}

impl DeadLetterOverride for SqsQueues {
    fn topic<'a>(&self, image: &'a MetadataImage, group: &str) -> Option<&'a str> {
        dead_letter_queue(image, group)
    }
}
