//! SQS's calls to other nodes.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::losses,
    rpc::{self, Call, CallId},
};
use alluvium_service_queues::queues::named;
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use log_store::LeaderEpoch;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{definition::ENTRY, handles::Holder};

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<Define>(broker);
    rpc::register::<DeleteMessages>(broker);
    rpc::register::<PurgeMessages>(broker);
}

/// Asks the controller to replace a queue's encoded attributes and tags, if they are still the `expected` ones. Returns
/// whether they were.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Define {
    pub(super) topic: Uuid,
    pub(super) expected: Option<Bytes>,
    pub(super) value: Option<Bytes>,
}

impl Call for Define {
    type Response = bool;
    const ID: CallId = CallId::Nested(27, 0);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<bool, ServiceError> {
        let Self { topic, expected, value } = self;
        let _guard = broker.node().controller_guard().await.ok_or(ErrorCode::NotController)?;
        let is_expected = move |current: Option<&Bytes>| current == expected.as_ref();
        Ok(broker.node().set_catalog_entry(topic, ENTRY.to_owned(), value, is_expected).await?)
    }
}

/// Accepts records at the partition leader, even if their locks have ended. Returns the offsets that stay, because
/// another consumer holds them in a queue that orders by key.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct DeleteMessages {
    pub(super) partition: PartitionId,
    /// The member ID from the receipt handles. With `write.caching`, the leader epoch of the delivery precedes it.
    pub(super) member: String,
    pub(super) offsets: Vec<i64>,
}

impl Call for DeleteMessages {
    type Response = Vec<i64>;
    const ID: CallId = CallId::Nested(27, 1);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<i64>, ServiceError> {
        let Self { partition, member, mut offsets } = self;
        let Holder { member, leader_epoch } = Holder::parse(&member);

        // With `write.caching`, the records from this offset on may have been lost since the delivery, and replaced by
        // new ones.
        let mut surviving_end = i64::MAX;
        if let Some(epoch) = leader_epoch {
            let topic =
                broker.partitions().topic_by_id(partition.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
            let leader = broker.partitions().replica(&topic, partition.index)?;
            surviving_end = losses::surviving_end(&leader, LeaderEpoch::new(epoch))?.unwrap_or(i64::MAX);
        }

        let deleted = named::change(broker, partition, |queue, _, now_ms| {
            // A new record is deleted only if this member has locked it. The handle is then its own, with an outdated
            // epoch.
            offsets.retain(|offset| {
                *offset < surviving_end || queue.locks().any(|lock| lock == (*offset, member))
            });
            queue.accept_late(member, &offsets, now_ms)
        });
        deleted.await
    }

    fn affinity(&self, _: &Broker) -> Option<PartitionId> {
        Some(self.partition)
    }
}

/// Finishes all records below `end` at the partition leader, also those that are locked.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PurgeMessages {
    pub(super) partition: PartitionId,
    pub(super) end: i64,
}

impl Call for PurgeMessages {
    type Response = ();
    const ID: CallId = CallId::Nested(27, 2);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let purged = named::change(broker, self.partition, |queue, log, _| {
            queue.purge_locked(self.end);
            queue.purge(log.start..self.end.min(log.end).max(log.start));
        });
        purged.await
    }
}
