//! The calls to the leader of a job partition. They travel inside a `queues::calls::Call`, whose rules apply.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::{
    attempts,
    event::State,
    listing,
    store::{self, Job, Tracked},
    transitions::cancellation,
};
use crate::{
    broker::Broker,
    error::ServiceError,
    keys::{Keys, entry::Term, index::IndexedPartition},
    queues::calls::done,
    rpc::routing::REQUEST_TIMEOUT,
};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum JobCall {
    /// For older nodes: `Read` without a limit. Returns `Option<Job>`.
    Get { id: Bytes, wait: Duration },
    /// For older nodes: `Read` that cancels, without a limit. Returns `Option<Job>`.
    Cancel { id: Bytes },
    /// Returns `Listed`.
    List { state: Option<State>, before: i64, limit: usize },
    /// Returns `Option<Result<Job, usize>>`, whose error is the size of a job that is larger than `max_bytes`.
    Read { id: Bytes, action: Action, max_bytes: usize },
}

/// What happens before a job is read.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Action {
    /// Waits this long at most for the job to end.
    Wait(Duration),
    /// Cancels the job unless it has ended.
    Cancel,
}

impl JobCall {
    pub(crate) async fn handle(
        self,
        broker: &Arc<Broker>,
        partition: PartitionId,
    ) -> Result<Bytes, ServiceError> {
        let indexed = broker.state::<Keys>().open(broker, partition)?;
        match self {
            Self::Get { id, wait } => read(broker, &indexed, id, Action::Wait(wait)).await.map(done),
            Self::Cancel { id } => read(broker, &indexed, id, Action::Cancel).await.map(done),
            Self::Read { id, action, max_bytes } => {
                let limited = |job: Job| if job.size() <= max_bytes { Ok(job) } else { Err(job.size()) };
                Ok(done(read(broker, &indexed, id, action).await?.map(limited)))
            }
            Self::List { state, before, limit } => {
                let mut listed = listing::list(&indexed, state, before, limit).await?;
                attempts::add_progress(
                    broker,
                    &indexed.partition,
                    listed.jobs.iter_mut().map(|(_, status)| status),
                );
                Ok(done(listed))
            }
        }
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
    let signal = indexed.watch(hash);
    let ended = signal.notified();
    indexed.synchronize().await?;
    let mut last = indexed.last(&[hash]).await?[0];
    if last.is_some_and(|it| !it.state.is_final()) && !wait.is_zero() {
        let _ = timeout_at(deadline, ended).await;
        indexed.reach(0).await?;
        last = indexed.last(&[hash]).await?[0];
    }
    let Some(last) = last else { return Ok(None) };
    let mut job = store::describe(&indexed.partition, last.offset).await?;
    attempts::add_progress(broker, &indexed.partition, job.iter_mut().map(|it| &mut it.status));
    Ok(job)
}
