//! Returns records that no consumer has seen to their queue, even if the partition's leader changes meanwhile.
//!
//! A new leader restores every stored lock, including that of a delivery that then failed. If that lock expired, it would
//! use up a delivery attempt, which may be the record's only one.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    partitions::Topic,
    rpc::{self, Call, CallId, routing::RouteTarget},
    tasks,
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{AckType, receipts::Settlement},
};
use serde::{Deserialize, Serialize};

use super::{Queues, ShareConsumer, calls::GiveBack, driver::Report};

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<EndLocks>(broker);
    rpc::register::<LockOwners>(broker);
}

/// Ends a member's locks. A request of that member that arrives late acquires nothing.
#[derive(Clone, Serialize, Deserialize)]
pub struct EndLocks {
    pub consumer: ShareConsumer,
    pub partition: PartitionId,
    /// The offsets that stay locked, in order.
    pub except: Vec<i64>,
    /// Whether a client may have seen the records, so that the delivery counts as an attempt.
    pub is_attempt: bool,
}

impl Call for EndLocks {
    type Response = ();
    const ID: CallId = CallId::Plain(33);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let Self { consumer: ShareConsumer { group, member }, partition, except, is_attempt } = self;
        let Some(hosted) = broker.state::<Queues>().load(broker, &group, partition).await? else {
            return Ok(());
        };

        let is_adopting = hosted.with(broker, |queue, _, _| queue.has_started_jobs())? == Some(true);
        if is_adopting || (hosted.driver.is_some() && hosted.is_behind(broker)) {
            // The jobs that an earlier leader has started are locked only once they have been read.
            return Err(ErrorCode::LeaderNotAvailable.into());
        }

        let settlement =
            Settlement { ack_type: is_attempt.then_some(AckType::Release), delay_ms: None, reason: None };
        let offsets = hosted.change(broker, |queue, _, now_ms| {
            lock(&hosted.fences).fence(&member);
            // A job's lock that was restored after a failover has no owner here. The job queue's driver knows who holds
            // it.
            let own = queue
                .locks()
                .filter(|(_, owner)| *owner == member || owner.is_empty())
                .map(|(offset, _)| offset);
            let offsets: Vec<_> = own.filter(|offset| except.binary_search(offset).is_err()).collect();
            if hosted.driver.is_none() {
                queue.settle(&member, &offsets, &settlement, now_ms);
            }
            offsets
        })?;

        // Storing also finds out whether another leader has taken over.
        let Some(driver) = &hosted.driver else { return hosted.stored().await };
        if lock(&hosted.fences).is_delivering(&member) {
            // An attempt can be ended only once it is committed.
            return Err(ErrorCode::LeaderNotAvailable.into());
        }
        let reports = offsets.into_iter().flatten().map(|offset| (offset, Report::default())).collect();
        driver.settle(broker, &hosted, &member, reports, settlement).await.map(drop)
    }
}

/// The members that hold locks.
#[derive(Clone, Serialize, Deserialize)]
pub struct LockOwners {
    pub group: String,
    pub partition: PartitionId,
}

impl Call for LockOwners {
    type Response = Vec<String>;
    const ID: CallId = CallId::Plain(34);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<String>, ServiceError> {
        let Some(hosted) = broker.state::<Queues>().load(broker, &self.group, self.partition).await? else {
            return Ok(Vec::new());
        };
        let owners = hosted.with(broker, |queue, _, _| {
            let distinct: BTreeSet<_> = queue.locks().map(|(_, owner)| owner).collect();
            distinct.into_iter().map(str::to_owned).collect()
        });
        Ok(owners?.unwrap_or_default())
    }
}

/// Returns, in the background, whatever a request has locked whose response was lost. Its member ID must have no other use.
pub(super) fn give_back_unknown(
    broker: &Arc<Broker>,
    consumer: ShareConsumer,
    topic: Arc<Topic>,
    partitions: Vec<PartitionId>,
) {
    let broker = Arc::clone(broker);
    tasks::spawn(async move {
        for partition in partitions {
            let call =
                EndLocks { consumer: consumer.clone(), partition, except: Vec::new(), is_attempt: false };
            let _ = call.send_with_retries(&broker, RouteTarget::Leader(&topic.info, partition.index)).await;
        }
    });
}

/// Asks the partition's current leader, in the background, to end the consumer's stored locks on these records. If that
/// fails, the locks expire.
pub(crate) fn give_back(
    broker: &Arc<Broker>,
    consumer: ShareConsumer,
    partition: PartitionId,
    offsets: Vec<i64>,
) {
    let Some(topic) = broker.partitions().topic_by_id(partition.topic_id) else { return };
    let task_broker = Arc::clone(broker);
    let call = GiveBack { consumer, partition, offsets };
    tasks::spawn_on(broker.worker(), async move {
        let _ = call.send_with_retries(&task_broker, RouteTarget::Leader(&topic.info, partition.index)).await;
    });
}

impl Queues {
    /// Handles `give_back` at the leader, and waits until the change is persisted.
    pub(super) async fn give_back(
        &self,
        broker: &Arc<Broker>,
        ShareConsumer { group, member }: &ShareConsumer,
        id: PartitionId,
        offsets: Vec<i64>,
    ) -> Result<(), ServiceError> {
        let Some(queue) = self.load(broker, group, id).await? else { return Ok(()) };
        if let Some(driver) = &queue.driver {
            // `receive` uses a member ID only once, so this cannot end a later attempt.
            let reports = offsets.into_iter().map(|offset| (offset, Report::default())).collect();

            let settlement = Settlement { ack_type: None, delay_ms: None, reason: None };
            return driver.settle(broker, &queue, member, reports, settlement).await.map(drop);
        }

        queue.change(broker, |queue, _, now_ms| queue.give_back_restored(member, offsets, now_ms))?;
        queue.stored().await
    }
}
