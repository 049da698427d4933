//! The calls to the leader of a job partition. They travel inside a `queues::calls::Call`, whose rules apply.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::{
    event::State,
    listing,
    store::{self, Job, Tracked},
    transitions::cancellation,
};
use crate::{
    broker::Broker,
    caller::REQUEST_TIMEOUT,
    error::ServiceError,
    keys::{entry::Term, index::IndexedPartition},
    queues::{attempts, calls::done},
};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum JobCall {
    /// Returns `Option<Job>`. Waits up to `wait` for the job to end.
    Get { id: Bytes, wait: Duration },
    /// Cancels a job unless it has ended. Returns `Option<Job>`.
    Cancel { id: Bytes },
    /// Returns `Listed`.
    List { state: Option<State>, before: i64, limit: usize },
}

impl JobCall {
    pub(crate) async fn handle(
        self,
        broker: &Arc<Broker>,
        partition: PartitionId,
    ) -> Result<Bytes, ServiceError> {
        let indexed = broker.keys.open(broker, partition)?;
        match self {
            Self::Get { id, wait } => {
                get(broker, &indexed, &id, wait.min(REQUEST_TIMEOUT / 2)).await.map(done)
            }
            Self::Cancel { id } => {
                let mut jobs = [Tracked::new(id.clone(), None)];
                store::update(broker, &indexed, &mut jobs, |_, status| cancellation(status)).await?;
                attempts::cancelled(broker, &indexed.partition, &jobs);
                get(broker, &indexed, &id, Duration::ZERO).await.map(done)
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

async fn get(
    broker: &Broker,
    indexed: &Arc<IndexedPartition>,
    id: &[u8],
    wait: Duration,
) -> Result<Option<Job>, ServiceError> {
    let (hash, deadline) = (indexed.hash(Term::Key(id)), Instant::now() + wait);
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
