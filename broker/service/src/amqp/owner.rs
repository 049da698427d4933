//! How an AMQP queue's declaration applies to its share group.

use std::sync::Arc;

use alluvium_formats::records::json::ProducedRecord;
use futures_util::future::BoxFuture;
use replication::metadata::MetadataImage;

use super::{Amqp, copies, known_topology};
use crate::{
    append::batcher::LengthCheck,
    broker::Broker,
    configs::group_settings::GroupSettings,
    error::ServiceError,
    groups::GroupUser,
    partitions::Topic,
    queues::{
        owner::{QueueName, QueueOwner},
        settings::Settings,
    },
};

const PRIORITY_LOOKAHEAD: usize = 100_000;
/// A length limit is exact for the records that the queue has read.
const LENGTH_LOOKAHEAD: u64 = 20_000;

pub(super) struct AmqpQueues;

impl QueueOwner for AmqpQueues {
    /// The queue's arguments take precedence over the group's settings, and its defaults over the broker's.
    fn configure(
        &self,
        broker: &Broker,
        image: &MetadataImage,
        queue: QueueName<'_>,
        group: GroupSettings<'_>,
        settings: &mut Settings,
    ) {
        let topology = broker.state::<Amqp>().topology_of(image);
        let Some(declared) = queue.shared().and_then(|name| topology.by_topic.get(name)) else { return };
        let options = &declared.options;
        let policy = &mut settings.policy;
        match options.delivery_limit {
            Some(returns) => policy.delivery_limit = returns as i16 + 1,
            None if !settings.has_delivery_limit => policy.delivery_limit = i16::MAX,
            None => {}
        }
        settings.has_delivery_limit = true;
        if !group.is_set("share.lookahead.records") {
            let for_length = options.max_length.map_or(0, |it| it.records.min(LENGTH_LOOKAHEAD) as usize + 1);
            let for_priority = if options.max_priority > 0 { PRIORITY_LOOKAHEAD } else { 0 };
            policy.lookahead = policy.lookahead.max(for_length).max(for_priority);
        }
        policy.ttl_ms = options.ttl_ms.map_or(policy.ttl_ms, |ms| ms.max(1));
        if options.dead_letter_exchange.is_some() {
            policy.has_dead_letters = true;
            settings.destination = Some(declared.clone());
        }
        settings.length_limit = options.max_length;
        settings.max_ready = options.max_length.filter(|_| !options.rejects_overflow);

        settings.allow_many_locks(group);
    }

    fn has_work(&self, broker: &Broker, image: &MetadataImage, topic: &Topic, _: u64) -> bool {
        broker
            .state::<Amqp>()
            .topology_of(image)
            .by_topic
            .get(&**topic.name())
            .is_some_and(|it| it.options.works_alone())
    }
}

impl GroupUser for AmqpQueues {
    /// The queue would deliver its acknowledged messages again. Its group is deleted together with it.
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
