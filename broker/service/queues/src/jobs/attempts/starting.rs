//! Starts attempts for the jobs that the queue has locked for a worker.
//!
//! Each step appends an event for the job, and then calls `follow`, which makes the queue agree with that event.

use std::{ops::ControlFlow, sync::Arc};

use alluvium_formats::records::{self, bounded};
use alluvium_protocol::ErrorCode;
use alluvium_service_core::{broker::Broker, error::ServiceError, lock, partitions::local_log, tasks};
use bytes::Bytes;
use consumer_groups::share::queue::{RecordMeta, jobs::Outcome, receipts::Settlement};
use replication::Partition;
use tokio::sync::oneshot;

use super::{JobQueue, RETRY_MS};
use crate::{
    jobs::{
        event::{Event, State, Status},
        store::{self, Tracked},
    },
    queues::{AcquiredBatches, driver::Report, reading},
};

impl JobQueue {
    /// Starts an attempt for each of the acquired records that is a pending job. `records` come with their delivery
    /// counts. If the returned future is dropped, the jobs return to the queue.
    pub(in crate::jobs) async fn start_attempts(
        &self,
        broker: &Arc<Broker>,
        records: Vec<(RecordMeta, i16)>,
        member: &str,
        lock_ms: Option<i64>,
    ) -> Result<AcquiredBatches, ServiceError> {
        let this = self.clone();
        let broker = Arc::clone(broker);
        let worker = member.to_owned();
        let lock_ms = lock_ms.or(Some(self.hosted.policy().lock_ms));

        let (sender, started) = oneshot::channel();
        tasks::spawn(async move {
            let run = |status: &Status| {
                if status.event.due_at.is_some_and(|due_ms| due_ms > broker.clock.now_ms()) {
                    return None;
                }
                Some(Event {
                    attempt: status.event.attempt.saturating_add(1),
                    worker: Some(worker.clone()),
                    lock_ms,
                    progress: None,
                    cause: None,
                    ..status.next(State::Running)
                })
            };

            // If the caller has gone, no worker has seen these jobs. `ack_type: None` undoes their attempts.
            if let Err(Ok(unseen)) = sender.send(this.advance(&broker, records, run).await) {
                let reports =
                    unseen.records.iter().map(|(record, _)| (record.offset, Report::default())).collect();
                let settlement = Settlement { ack_type: None, delay_ms: None, reason: None };
                // After an error, the locks expire.
                let _ = this.settle_jobs(&broker, &worker, reports, settlement).await;
            }
        });
        started.await.map_err(|_| ErrorCode::NotLeaderOrFollower)?
    }

    /// Appends the events that `decide` gives for records that were just locked in the queue. Returns the records that
    /// got an event, with their attempt numbers.
    pub(super) async fn advance(
        &self,
        broker: &Arc<Broker>,
        mut records: Vec<(RecordMeta, i16)>,
        decide: impl Fn(&Status) -> Option<Event>,
    ) -> Result<AcquiredBatches, ServiceError> {
        records.sort_unstable_by_key(|(record, _)| record.offset);
        // The queue may have held a job twice, and `read_jobs` would take the second for a deleted one.
        records.dedup_by_key(|(record, _)| record.offset);
        let wanted: Vec<_> = records.iter().map(|(record, _)| *record).collect();

        let started = async {
            let (batches, mut jobs) = local_log::run_blocking(&self.hosted.partition, move |partition| {
                read_jobs(partition, &wanted)
            })
            .await?;
            let decide = |at: usize, status: &Status| {
                let is_pending =
                    status.event.state == State::Pending && status.event.job == records[at].0.offset;
                let event = decide(status)?;
                is_pending.then_some((event, None))
            };
            store::update(broker, &self.indexed(broker)?, &mut jobs, decide).await.map(|()| (batches, jobs))
        };
        let (batches, jobs) = started.await.inspect_err(|_| self.offer_again(broker, &records))?;

        let mut advanced = Vec::new();
        for ((record, _), job) in records.iter().zip(&jobs) {
            self.follow(broker, record.offset, job);

            let attempts = lock(&self.attempts);
            if !job.is_changed {
                continue;
            }
            if attempts.running.contains_key(&record.offset) {
                let _ = self.hosted.with(broker, |queue, _, now_ms| queue.keep_locked(*record, now_ms));
            }
            if let Some(status) = &job.status {
                advanced.push((*record, status.event.attempt));
            }
        }
        Ok(AcquiredBatches { records: advanced, batches: batches.into() })
    }

    /// Returns locked records to the queue after their events could not be appended. The delivery does not count.
    fn offer_again(&self, broker: &Broker, records: &[(RecordMeta, i16)]) {
        let _ = self.hosted.change(broker, |queue, _, now_ms| {
            for (record, delivery_count) in records {
                let retry = Outcome::Retry { attempts: delivery_count - 1, due_ms: now_ms + RETRY_MS };
                queue.resolve(record.offset, retry, now_ms);
            }
        });
    }
}

/// Reads the batches of jobs, and each job as it was submitted. A job that has been deleted has no status.
fn read_jobs(
    partition: &Arc<Partition>,
    wanted: &[RecordMeta],
) -> Result<(Vec<u8>, Vec<Tracked>), ServiceError> {
    let bytes = Bytes::from(reading::batches_of(partition, wanted, log_store::log::Waiting::ForDisk)?.bytes);

    let mut jobs = vec![Tracked::new(Bytes::new(), None); wanted.len()];
    for (batch, _) in records::batches(bytes.clone(), Vec::new()).map_err(local_log::corrupt)? {
        let visited = bounded::for_each(&batch, |record| {
            if let Ok(record) = record
                && let Ok(at) = wanted.binary_search_by_key(&record.offset, |meta| meta.offset)
            {
                jobs[at] = Tracked::of(&record);
            }
            ControlFlow::Continue(())
        });
        visited.map_err(local_log::corrupt)?;
    }
    Ok((bytes.into(), jobs))
}
