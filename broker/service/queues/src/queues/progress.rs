//! The calls to the group coordinator, which stores a queue's progress.
//!
//! The coordinator keeps the progress of all share groups in its ledger. A partition leader opens a queue with a
//! `Lease`, a token that each later change must carry, so that a former leader can store nothing.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_config::topic_names::CONSUMER_OFFSETS;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    error::ServiceError,
    groups::{Groups, api as groups},
    rpc::{self, Call, CallId, routing::partition_of},
};
use consumer_groups::{
    assigned::{Kind, PartitionId},
    share::{Progress, ProgressWithLocks, ledger::Lease},
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::storage;

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<Begin>(broker);
    rpc::register::<Open>(broker);
    rpc::register::<Store>(broker);
    rpc::register::<StoreWithLocks>(broker);
    rpc::register::<Starts>(broker);
    rpc::register::<GetLeaderEpoch>(broker);
    rpc::register::<Truncate>(broker);
    rpc::register::<Consumes>(broker);
    rpc::register::<DeleteGroup>(broker);
}

/// Initializes a new queue with these start offsets.
#[derive(Clone, Serialize, Deserialize)]
pub struct Begin {
    pub group: String,
    pub topic: Uuid,
    pub starts: BTreeMap<i32, i64>,
}

impl Call for Begin {
    type Response = ();
    const ID: CallId = CallId::Plain(7);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let Self { group, topic, starts } = self;
        broker.state::<Groups>().admit_queue(broker, &Caller::of(broker).context, &group, starts.len())?;
        let begun = broker.state::<Groups>().execute(broker, &group, |groups, now_ms, outcome| {
            groups.make(&group.as_str().into(), Kind::Share, now_ms, outcome)?;
            groups.ledger_for(&group, false)?.begin(&group, topic, &starts, &mut outcome.records);
            groups.note_start_epochs(&group, topic, outcome);
            Ok(())
        });
        Ok(begun.await?)
    }
}

/// Loads a queue's progress. Returns `None` if the queue is not initialized.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Open {
    pub(crate) group: String,
    pub(crate) partition: PartitionId,
    pub(crate) lease: Lease,
    pub(crate) log_start: i64,
}

impl Call for Open {
    type Response = Option<ProgressWithLocks>;
    const ID: CallId = CallId::Plain(13);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let Self { group, partition, lease, log_start } = self;
        let opened = broker.state::<Groups>().execute(broker, &group, |groups, _, outcome| {
            if !groups.ledger().has_begun(&group, partition.topic_id) {
                return Ok(None);
            }
            groups
                .ledger_for(&group, false)?
                .load(&group, partition, lease, log_start, &mut outcome.records)
                .map(Some)
        });
        Ok(opened.await?.map(ProgressWithLocks::from))
    }
}

/// Persists a change that has no locks.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Store {
    pub(crate) group: String,
    pub(crate) partition: PartitionId,
    pub(crate) lease: Lease,
    pub(crate) change: Progress,
}

impl Call for Store {
    type Response = ();
    const ID: CallId = CallId::Plain(1);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let Self { group, partition, lease, change } = self;
        let stored = broker.state::<Groups>().execute(broker, &group, |groups, _, outcome| {
            groups.ledger_for(&group, false)?.store(&group, partition, lease, change, &mut outcome.records)
        });
        Ok(stored.await?)
    }

    fn affinity(&self, broker: &Broker) -> Option<PartitionId> {
        partition_of(broker, CONSUMER_OFFSETS, &self.group)
    }
}

/// Persists a change together with its locks.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoreWithLocks {
    pub(crate) group: String,
    pub(crate) partition: PartitionId,
    pub(crate) lease: Lease,
    pub(crate) change: ProgressWithLocks,
}

impl Call for StoreWithLocks {
    type Response = ();
    const ID: CallId = CallId::Plain(14);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<(), ServiceError> {
        let Self { group, partition, lease, change } = self;
        Store { group, partition, lease, change: change.into() }.handle(broker, user).await
    }

    fn affinity(&self, broker: &Broker) -> Option<PartitionId> {
        partition_of(broker, CONSUMER_OFFSETS, &self.group)
    }
}

/// The stored start offsets in a topic, by partition.
#[derive(Clone, Serialize, Deserialize)]
pub struct Starts {
    pub group: String,
    pub topic: Uuid,
}

impl Call for Starts {
    type Response = BTreeMap<i32, i64>;
    const ID: CallId = CallId::Plain(18);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let Self { group, topic } = self;
        let all = broker
            .state::<Groups>()
            .execute(broker, &group, |groups, _, _| Ok(groups.ledger().progress_by_partition(&group)));
        let of_topic = all.await?.into_iter().filter(|(partition, _)| partition.topic_id == topic);
        Ok(of_topic.map(|(partition, summary)| (partition.index, summary.start)).collect())
    }
}

/// The leader epoch that the queue's stored delivery state belongs to, if there is one.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct GetLeaderEpoch {
    pub(crate) group: String,
    pub(crate) partition: PartitionId,
}

impl Call for GetLeaderEpoch {
    type Response = Option<i32>;
    const ID: CallId = CallId::Plain(11);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let Self { group, partition } = self;
        let epoch = broker
            .state::<Groups>()
            .execute(broker, &group, |groups, _, _| Ok(groups.ledger().leader_epoch(&group, partition)));
        Ok(epoch.await?)
    }
}

/// Rewinds a queue to `end`, the end offset of `epoch`. Returns whether the queue was past that offset.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Truncate {
    pub(crate) group: String,
    pub(crate) partition: PartitionId,
    pub(crate) epoch: Option<i32>,
    pub(crate) end: i64,
}

impl Call for Truncate {
    type Response = bool;
    const ID: CallId = CallId::Plain(12);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<bool, ServiceError> {
        let Self { group, partition, epoch, end } = self;
        let truncated = broker.state::<Groups>().execute(broker, &group, |groups, _, outcome| {
            let ledger = groups.ledger_for(&group, false);
            Ok(ledger
                .is_ok_and(|ledger| ledger.truncate(&group, partition, epoch, end, &mut outcome.records)))
        });
        Ok(truncated.await?)
    }
}

/// Notes that the group has a consumer without a share session.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Consumes {
    pub(crate) group: String,
}

impl Call for Consumes {
    type Response = ();
    const ID: CallId = CallId::Plain(10);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let Self { group } = self;
        let noted = broker.state::<Groups>().execute(broker, &group, |groups, now_ms, _| {
            groups.ledger_for(&group, false).map(|ledger| ledger.note_consumer(&group, now_ms))
        });
        Ok(noted.await?)
    }
}

/// Deletes a share group and its settings, unless it consumes other topics than this one.
#[derive(Clone, Serialize, Deserialize)]
pub struct DeleteGroup {
    pub group: String,
    pub topic_id: Uuid,
}

impl Call for DeleteGroup {
    type Response = ();
    const ID: CallId = CallId::Nested(24, 4);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let Self { group, topic_id } = self;
        let image = broker.node().confirmed_metadata().await?;
        let found = broker.state::<Groups>().execute(broker, &group, |groups, _, _| {
            let is_share = groups.ledger_for(&group, false).is_ok();
            let progress = groups.ledger().progress_by_partition(&group);
            let uses_only_this_topic = progress.keys().all(|partition| {
                partition.topic_id == topic_id || !image.topics_by_id.contains_key(&partition.topic_id)
            });
            Ok((is_share, uses_only_this_topic))
        });
        let (is_share, uses_only_this_topic) = found.await?;

        // A new queue may already have the name.
        if !uses_only_this_topic
            || image.topics.get(&*group).is_some_and(|topic| topic.id != topic_id && topic.has_queue())
        {
            return Ok(());
        }

        storage::reset_settings(broker, &group, storage::POLICY).await?;
        if is_share {
            // A group that has Kafka consumers stays.
            let results =
                groups::delete(broker, &Caller::of(broker).context, vec![group.as_str().into()]).await;
            for (_, code) in results {
                if code.is_retriable() {
                    return Err(code.into());
                }
            }
        }
        Ok(())
    }
}
