//! How an AMQP queue's declaration applies to its share group.

use std::sync::Arc;

use alluvium_formats::records::json::ProducedRecord;
use futures_util::future::BoxFuture;

use super::{copies, known_topology};
use crate::{
    append::batcher::LengthCheck, broker::Broker, error::ServiceError, groups::GroupUser, partitions::Topic,
};

pub(super) struct AmqpQueues;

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
