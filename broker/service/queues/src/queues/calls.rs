//! The calls to the leader of a queue's partition.

use std::{ops::Range, sync::Arc, time::Duration};

use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::group_settings::Reset,
    error::ServiceError,
    rpc::{
        self, Call, CallId,
        routing::{REQUEST_TIMEOUT, RouteTarget},
    },
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{FetchLimit, locks::LockTerms, receipts::Settlement},
};
use futures_util::future::join_all;
use log_store::LeaderEpoch;
use serde::{Deserialize, Serialize};

use super::{
    AcquiredBatches, Consumer, Queues, ShareConsumer,
    counts::{self, Counted, Depth},
    driver::{Rejection, Report},
};

/// The default start position of a queue created over HTTP. It is the earliest offset, because a script that sends and
/// then receives expects to get its records.
const HTTP_DEFAULT_RESET: Reset = Reset::Earliest;

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<Wait>(broker);
    rpc::register::<WaitAndCheck>(broker);
    rpc::register::<Take>(broker);
    rpc::register::<TakeShare>(broker);
    rpc::register::<Settle>(broker);
    rpc::register::<SettleWithReports>(broker);
    rpc::register::<GiveBack>(broker);
    rpc::register::<CountNotes>(broker);
    rpc::register::<Purge>(broker);
    rpc::register::<Count>(broker);
    rpc::register::<Measure>(broker);
    rpc::register::<super::disk_use::MeasureDisk>(broker);
    rpc::register::<Confirm>(broker);
}

/// The records of each partition that had any.
pub(crate) type Acquired = Vec<(i32, AcquiredBatches)>;

fn sessionless(user: &Principal) -> Consumer<'_> {
    Consumer { user, unset: HTTP_DEFAULT_RESET }
}

fn sole(partitions: &[PartitionId]) -> Option<PartitionId> {
    if let [only] = partitions { Some(*only) } else { None }
}

/// Long-polls until one of the partitions has records available.
#[derive(Clone, Serialize, Deserialize)]
pub struct Wait {
    pub group: String,
    pub partitions: Vec<PartitionId>,
    pub wait: Duration,
}

impl Call for Wait {
    type Response = ();
    const ID: CallId = CallId::Plain(3);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<(), ServiceError> {
        let wait = self.wait.min(REQUEST_TIMEOUT / 2);
        broker
            .state::<Queues>()
            .wait_in_turn(broker, &self.group, &self.partitions, sessionless(user), wait)
            .await;
        Ok(())
    }

    fn is_cancellable(&self) -> bool {
        true
    }

    fn affinity(&self, _: &Broker) -> Option<PartitionId> {
        sole(&self.partitions)
    }
}

/// Like `Wait`, and returns whether the partitions are still empty, so that a `Take` would be in vain.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct WaitAndCheck {
    pub(crate) wait: Wait,
}

impl Call for WaitAndCheck {
    type Response = bool;
    const ID: CallId = CallId::Plain(201);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<bool, ServiceError> {
        self.wait.clone().handle(broker, user).await?;
        let Wait { group, partitions, .. } = self.wait;
        Ok(partitions.iter().all(|id| broker.state::<Queues>().is_empty(broker, &group, *id)))
    }

    fn is_cancellable(&self) -> bool {
        true
    }

    fn affinity(&self, broker: &Broker) -> Option<PartitionId> {
        self.wait.affinity(broker)
    }
}

/// Acquires records. `lock_ms` overrides the group's lock duration.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Take {
    pub(crate) consumer: ShareConsumer,
    pub(crate) partitions: Vec<PartitionId>,
    pub(crate) limit: FetchLimit,
    pub(crate) lock_ms: Option<i64>,
}

impl Call for Take {
    type Response = Acquired;
    const ID: CallId = CallId::Plain(15);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Acquired, ServiceError> {
        let Self { consumer, partitions, limit, lock_ms } = self;
        let queues = broker.state::<Queues>();
        let terms = LockTerms { duration_ms: lock_ms, is_stored: true };
        queues.wait(broker, &consumer.group, &partitions, sessionless(user), 1, Duration::ZERO).await;
        let mut all = queues.take(broker, &broker.budget, user, (&consumer, terms), partitions, limit).await;
        // An error must not discard the records that other partitions have locked.
        if all.iter().any(|(_, taken)| taken.is_ok()) {
            all.retain(|(_, taken)| taken.is_ok());
        }
        all.into_iter().map(|(partition, taken)| Ok((partition.index, taken?))).collect()
    }
}

/// Like `Take`, but leaves an equal part of the ready records to each of the queue's other `consumers`.
#[derive(Clone, Serialize, Deserialize)]
pub struct TakeShare {
    pub consumer: ShareConsumer,
    pub partitions: Vec<PartitionId>,
    pub limit: FetchLimit,
    pub lock_ms: i64,
    pub consumers: usize,
}

impl Call for TakeShare {
    type Response = Acquired;
    const ID: CallId = CallId::Plain(22);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Acquired, ServiceError> {
        let Self { consumer, partitions, mut limit, lock_ms, consumers } = self;
        if consumers > 1 {
            let ready: usize = partitions
                .iter()
                .map(|id| broker.state::<Queues>().ready_count(broker, &consumer.group, *id))
                .sum();
            limit.records = limit.records.min(ready.div_ceil(consumers).max(1));
        }
        Take { consumer, partitions, limit, lock_ms: Some(lock_ms) }.handle(broker, user).await
    }

    fn affinity(&self, _: &Broker) -> Option<PartitionId> {
        sole(&self.partitions)
    }
}

/// Acknowledges records. Returns the offsets whose locks were no longer held.
#[derive(Clone, Serialize, Deserialize)]
pub struct Settle {
    pub consumer: ShareConsumer,
    pub partition: PartitionId,
    pub offsets: Vec<i64>,
    pub settlement: Settlement,
}

impl Call for Settle {
    type Response = Vec<i64>;
    const ID: CallId = CallId::Plain(8);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Vec<i64>, ServiceError> {
        let Self { consumer, partition, offsets, settlement } = self;
        broker.state::<Queues>().settle(broker, &consumer, partition, offsets, &settlement).await
    }

    fn affinity(&self, _: &Broker) -> Option<PartitionId> {
        Some(self.partition)
    }
}

/// Like `Settle`, for the named queue of a topic with `jobs.enable`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SettleWithReports {
    pub(crate) member: String,
    pub(crate) partition: PartitionId,
    pub(crate) reports: Vec<(i64, Report)>,
    pub(crate) settlement: Settlement,
}

impl Call for SettleWithReports {
    type Response = Vec<(i64, Rejection)>;
    const ID: CallId = CallId::Plain(16);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let Self { member, partition, reports, settlement } = self;
        broker.state::<Queues>().settle_with_reports(broker, &member, partition, reports, settlement).await
    }

    fn affinity(&self, _: &Broker) -> Option<PartitionId> {
        (self.reports.len() == 1).then_some(self.partition)
    }
}

/// Ends the locks on records that never reached their consumer, without counting a delivery attempt.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct GiveBack {
    pub(crate) consumer: ShareConsumer,
    pub(crate) partition: PartitionId,
    pub(crate) offsets: Vec<i64>,
}

impl Call for GiveBack {
    type Response = ();
    const ID: CallId = CallId::Plain(31);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        broker.state::<Queues>().give_back(broker, &self.consumer, self.partition, self.offsets).await
    }
}

/// Returns the number of notes on each (member, offset) lock, after adding one if `is_note`. A worker that has resumed
/// a record on a new stream sends such notes, so that its old stream does not release the record.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct CountNotes {
    pub(crate) group: String,
    pub(crate) partition: PartitionId,
    pub(crate) locks: Vec<(String, i64)>,
    pub(crate) is_note: bool,
}

impl Call for CountNotes {
    type Response = (LeaderEpoch, Vec<u32>);
    const ID: CallId = CallId::Plain(30);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let Self { group, partition, locks, is_note } = self;
        broker.state::<Queues>().count_notes(broker, (&group, partition), &locks, is_note).await
    }
}

/// Purges the first part of `rest`, or of all offsets. Returns the number of records, and the offsets that are left.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Purge {
    pub(crate) group: String,
    pub(crate) partition: PartitionId,
    pub(crate) rest: Option<Range<i64>>,
}

impl Call for Purge {
    type Response = (u64, Range<i64>);
    const ID: CallId = CallId::Plain(17);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Self::Response, ServiceError> {
        let Self { group, partition, rest } = self;
        broker.state::<Queues>().purge(broker, (&group, partition), sessionless(user), rest).await
    }
}

/// Counts the records of each partition by state.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Count {
    pub(crate) group: String,
    pub(crate) partitions: Vec<PartitionId>,
}

impl Call for Count {
    type Response = Vec<(i32, Counted)>;
    const ID: CallId = CallId::Plain(9);
    const TIMEOUT: Option<Duration> = Some(counts::LOAD_TIMEOUT.saturating_mul(2));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        Ok(counts::local(broker, &self.group, self.partitions).await)
    }
}

/// Measures the records that wait for a consumer. Fails if that is unknown.
#[derive(Clone, Serialize, Deserialize)]
pub struct Measure {
    pub group: String,
    pub partition: PartitionId,
}

impl Call for Measure {
    type Response = Depth;
    const ID: CallId = CallId::Plain(25);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<Depth, ServiceError> {
        counts::depth(broker, &self.group, self.partition, sessionless(user)).await
    }

    fn affinity(&self, _: &Broker) -> Option<PartitionId> {
        Some(self.partition)
    }
}

/// Makes a node store the progress of each of its queues of this group. That needs a lease, which the coordinator
/// revokes when the offsets are reset or deleted. A queue whose lease was revoked is unloaded.
#[derive(Clone, Serialize, Deserialize)]
struct Confirm {
    group: String,
}

impl Call for Confirm {
    type Response = ();
    const ID: CallId = CallId::Plain(2);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        join_all(broker.state::<Queues>().of_group(&self.group).iter().map(|queue| queue.stored())).await;
        broker.state::<Queues>().unloaded.forget(&self.group, None);
        Ok(())
    }
}

/// Notifies all nodes that a group's queue offsets were reset or deleted. A node that misses this finds out within
/// seconds, when it next revalidates its queues' leases with the coordinator.
pub async fn notify_leaders(broker: &Arc<Broker>, group: &str) {
    let image = broker.node().metadata();
    let nodes = image.brokers.keys().filter(|node| broker.node().is_alive(**node));
    let calls: Vec<_> = nodes
        .map(|node| Confirm { group: group.to_owned() }.send(broker, RouteTarget::Node(*node)))
        .collect();
    join_all(calls).await;
}
