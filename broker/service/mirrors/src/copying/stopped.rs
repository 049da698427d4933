//! The topics of a mirror that were promoted or failed over, for the check whether their source still gets writes.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    rpc::{Call, routing::RouteTarget},
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use uuid::Uuid;

use crate::{calls::ReadOwnBatch, view::Mirror};

pub(crate) struct StoppedCopy {
    pub(crate) name: Arc<str>,
    pub(crate) id: Uuid,
    pub(crate) source_id: Uuid,
    /// Where the copy of each partition ends.
    pub(crate) ends: Vec<i64>,
}

pub(crate) struct StoppedCopies {
    broker: Arc<Broker>,
    /// Those that clients use here. A topic that is deleted, excluded, returned or mirrored again is left out.
    pub(crate) topics: Vec<StoppedCopy>,
}

impl StoppedCopies {
    pub(crate) fn of(broker: &Arc<Broker>, mirror: &Mirror) -> Self {
        let mut topics = Vec::new();
        for (name, source_id, ends) in mirror.stopped() {
            let id = mirror.stopped[name].id;
            let local = broker.partitions().topic_by_id(id);
            let is_writable = local
                .is_some_and(|topic| topic.config.mirror.is_none() && topic.config.return_state.is_none());
            if is_writable && !mirror.excludes(name) {
                topics.push(StoppedCopy { name: name.into(), id, source_id, ends: ends.to_vec() });
            }
        }
        Self { broker: Arc::clone(broker), topics }
    }

    /// This cluster's first batch from `offset` on. `None` if its log does not contain that offset.
    pub(crate) async fn batch_at(
        &self,
        partition: PartitionId,
        offset: i64,
    ) -> Result<Option<Bytes>, ServiceError> {
        let topic =
            self.broker.partitions().topic_by_id(partition.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        if topic.check_partition(partition.index).is_err() {
            return Ok(None);
        }

        let leader = RouteTarget::Leader(&topic.info, partition.index);
        ReadOwnBatch { partition, offset }.send(&self.broker, leader).await
    }
}
