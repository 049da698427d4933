//! The calls to the leader of a job partition, and to the controller.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    keys::{Keys, entry::Term, index::IndexedPartition},
    rpc::{self, Call, CallId, routing::REQUEST_TIMEOUT},
};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use super::{
    attempts,
    event::State,
    listing::{self, Listed},
    store::{self, Job, Tracked},
    transitions::cancellation,
};
use crate::queues::settings::Settings;

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<ListJobs>(broker);
    rpc::register::<ReadJob>(broker);
    rpc::register::<SetSchedule>(broker);
}

/// What happens before a job is read.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Waits this long at most for the job to end.
    Wait(Duration),
    /// Cancels the job unless it has ended.
    Cancel,
}

/// Lists up to `limit` jobs whose last record is below the offset `before`, most recently changed first.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ListJobs {
    pub(super) partition: PartitionId,
    pub(super) state: Option<State>,
    pub(super) before: i64,
    pub(super) limit: usize,
}

impl Call for ListJobs {
    type Response = Listed;
    const ID: CallId = CallId::AroundPartition(20, 2);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Listed, ServiceError> {
        let indexed = broker.state::<Keys>().open(broker, self.partition)?;
        let delay_ms = queue_delay_ms(broker, &indexed);
        let mut listed = listing::list(&indexed, self.state, self.before, self.limit, delay_ms).await?;
        attempts::add_progress(broker, &indexed.partition, listed.jobs.iter_mut().map(|(_, status)| status));
        Ok(listed)
    }
}

/// Reads a job, after `action`. The inner error is the size of a job that is larger than `max_bytes`.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ReadJob {
    pub(super) partition: PartitionId,
    pub(super) id: Bytes,
    pub(super) action: Action,
    pub(super) max_bytes: usize,
}

impl Call for ReadJob {
    type Response = Option<Result<Job, usize>>;
    const ID: CallId = CallId::AroundPartition(20, 3);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let indexed = broker.state::<Keys>().open(broker, self.partition)?;
        let limited = |job: Job| if job.size() <= self.max_bytes { Ok(job) } else { Err(job.size()) };
        Ok(read(broker, &indexed, self.id, self.action).await?.map(limited))
    }

    fn is_cancellable(&self) -> bool {
        matches!(self.action, Action::Wait(_))
    }
}

async fn read(
    broker: &Broker,
    indexed: &Arc<IndexedPartition>,
    id: Bytes,
    action: Action,
) -> Result<Option<Job>, ServiceError> {
    let hash = indexed.hash(Term::Key(&id));
    let wait = match action {
        Action::Wait(wait) => wait.min(REQUEST_TIMEOUT / 2),
        Action::Cancel => {
            let mut jobs = [Tracked::new(id, None)];
            store::update(broker, indexed, &mut jobs, |_, status| cancellation(status)).await?;
            attempts::cancelled(broker, &indexed.partition, &jobs);
            Duration::ZERO
        }
    };

    let deadline = Instant::now() + wait;
    // Watch before reading, so that a job that ends in between is not missed.
    let signal = indexed.watch(hash);
    let ended = signal.notified();
    indexed.synchronize().await?;
    let mut last = indexed.last(&[hash]).await?[0];
    if last.is_some_and(|last| !State::from(last.state).is_final()) && !wait.is_zero() {
        let _ = timeout_at(deadline, ended).await;
        // Fails if the index has stopped during the wait.
        indexed.reach(0).await?;
        last = indexed.last(&[hash]).await?[0];
    }

    let Some(last) = last else { return Ok(None) };
    let mut job = store::describe(&indexed.partition, last.offset, queue_delay_ms(broker, indexed)).await?;
    attempts::add_progress(broker, &indexed.partition, job.iter_mut().map(|job| &mut job.status));
    Ok(job)
}

/// The delay of the jobs that have none of their own.
fn queue_delay_ms(broker: &Broker, indexed: &IndexedPartition) -> i64 {
    let topic = broker.partitions().topic_by_id(indexed.partition.topic_id());
    topic.map_or(0, |topic| Settings::of(broker, topic.name(), topic.name()).policy.delay_ms)
}

/// Asks the controller to store or delete a schedule in its topic's catalog.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SetSchedule {
    pub(super) topic: Uuid,
    pub(super) name: String,
    pub(super) value: Option<Bytes>,
}

impl Call for SetSchedule {
    type Response = ();
    const ID: CallId = CallId::Plain(21);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let _guard = broker.node().controller_guard().await.ok_or(ErrorCode::NotController)?;
        broker.node().set_catalog_entry(self.topic, self.name, self.value, |_| true).await?;
        Ok(())
    }
}
