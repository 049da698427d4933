//! How a consumer gets records from several partitions: it waits until some are available, and then acquires them.

use std::{sync::Arc, time::Duration};

use alluvium_clock::entropy;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    lock,
    memory::Budget,
    partitions::{TopicCounters, downloads::DownloadWait},
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{FetchLimit, locks::LockTerms},
};
use futures_util::future::select_all;
use tokio::time::{Instant, timeout_at};

use super::{
    Absent, AcquiredBatches, CATCH_UP_TIMEOUT, Consumer, Queues, ShareConsumer, hosted::Availability,
    turns::TURN,
};

/// Maximum response size. A single batch may exceed it.
const MAX_RESPONSE_BYTES: usize = 16 << 20;

impl Queues {
    /// Loads the partitions' queues and waits until `min_bytes` are available, a queue fails, or the wait times out.
    pub(crate) async fn wait(
        &self,
        broker: &Arc<Broker>,
        group: &str,
        partitions: &[PartitionId],
        consumer: Consumer<'_>,
        min_bytes: usize,
        wait: Duration,
    ) {
        let begun = Instant::now();
        if self.unloaded.wait(broker, group, partitions, begun + wait).await {
            return;
        }

        let queues: Vec<_> = partitions
            .iter()
            .filter_map(|id| self.open(broker, group, *id, Absent::Begin(consumer)).ok()?)
            .collect();
        if queues.is_empty() || queues.len() < partitions.len() {
            return;
        }

        loop {
            let changed = select_all(queues.iter().map(|queue| Box::pin(queue.readers.notified())));
            let mut bytes = 0;
            let mut wait = wait;
            for queue in &queues {
                match queue.availability(broker, min_bytes) {
                    Ok(Availability::Bytes(ready)) => bytes += ready,
                    Ok(Availability::Unknown) => wait = wait.max(CATCH_UP_TIMEOUT),
                    Err(_) => return,
                }
            }

            if bytes >= min_bytes
                || begun.elapsed() >= wait
                || timeout_at(begun + wait, changed).await.is_err()
            {
                return;
            }
        }
    }

    /// Like `wait`, for a consumer that will come back to acquire records. Of the consumers that wait, only as many
    /// return as there are records.
    pub(super) async fn wait_in_turn(
        &self,
        broker: &Arc<Broker>,
        group: &str,
        partitions: &[PartitionId],
        consumer: Consumer<'_>,
        wait: Duration,
    ) {
        let deadline = Instant::now() + wait;
        // A queue that is not loaded, or has failed, lets every consumer come.
        let claim_turn = |id: &PartitionId| {
            let Ok(Some(queue)) = self.open(broker, group, *id, Absent::Leave) else { return true };
            let Ok(Some(ready)) = queue.ready_count(broker) else { return true };
            lock(&queue.turns).claim(ready)
        };

        loop {
            self.wait(broker, group, partitions, consumer, 1, deadline - Instant::now()).await;
            if Instant::now() >= deadline || partitions.iter().any(claim_turn) {
                return;
            }

            let queues: Vec<_> = partitions
                .iter()
                .filter_map(|id| self.open(broker, group, *id, Absent::Leave).ok()?)
                .collect();
            let changes: Vec<_> = queues.iter().map(|queue| Box::pin(queue.readers.notified())).collect();
            if !changes.is_empty() {
                let _ = timeout_at(deadline.min(Instant::now() + TURN), select_all(changes)).await;
            }
        }
    }

    /// Whether a consumer would get neither a record nor an error now.
    pub(super) fn is_empty(&self, broker: &Arc<Broker>, group: &str, id: PartitionId) -> bool {
        match self.open(broker, group, id, Absent::Leave) {
            Ok(Some(queue)) => matches!(queue.availability(broker, 1), Ok(Availability::Bytes(0))),
            Ok(None) => self.unloaded.has_nothing_ready(broker, group, id),
            Err(_) => false,
        }
    }

    /// The number of records that a consumer could acquire now.
    pub(super) fn ready_count(&self, broker: &Arc<Broker>, group: &str, id: PartitionId) -> usize {
        let queue = self.open(broker, group, id, Absent::Leave).ok().flatten();
        queue.and_then(|queue| queue.ready_count(broker).ok()?).unwrap_or(0)
    }

    /// Acquires available records for a consumer and reads them. Partitions with neither records nor an error are
    /// omitted. If there is nothing else to return, waits for downloads from the bucket.
    pub(crate) async fn take(
        &self,
        broker: &Arc<Broker>,
        budget: &Budget,
        user: &Principal,
        holder: (&ShareConsumer, LockTerms),
        mut partitions: Vec<PartitionId>,
        limit: FetchLimit,
    ) -> Vec<(PartitionId, Result<AcquiredBatches, ServiceError>)> {
        // Start at a random partition, so that none is starved.
        let first = entropy() as usize % partitions.len().max(1);
        partitions.rotate_left(first);

        let replica = |id: &PartitionId| {
            let topic = broker.partitions().topic_by_id(id.topic_id)?;
            broker.partitions().replica(&topic, id.index).ok()
        };
        let mut download = DownloadWait::new(CATCH_UP_TIMEOUT);

        loop {
            let all = self.take_now(broker, budget, user, holder, &partitions, limit).await;
            let only_downloads = !all.is_empty()
                && all.iter().all(|(_, taken)| taken.as_ref().is_err_and(|error| error.is_downloading));
            if !only_downloads {
                return all;
            }

            let replicas: Vec<_> = partitions.iter().filter_map(replica).collect();
            if !download.next(&replicas).await {
                return all;
            }
        }
    }

    /// Like `take`, without waiting for downloads.
    async fn take_now(
        &self,
        broker: &Arc<Broker>,
        budget: &Budget,
        user: &Principal,
        (consumer, terms): (&ShareConsumer, LockTerms),
        partitions: &[PartitionId],
        mut limit: FetchLimit,
    ) -> Vec<(PartitionId, Result<AcquiredBatches, ServiceError>)> {
        limit.bytes = limit.bytes.min(MAX_RESPONSE_BYTES);

        // This memory reservation lasts only for the read. The caller charges the batches to the budget again as part
        // of its response.
        let mut memory = budget.charge(0);
        let mut all = Vec::new();

        for &id in partitions {
            let taken = match self.open(broker, &consumer.group, id, Absent::Leave) {
                Ok(Some(queue)) => {
                    queue.take(broker, budget, (&consumer.member, terms), &mut limit, &mut memory).await
                }
                Ok(None) if self.unloaded.has_nothing_ready(broker, &consumer.group, id) => Ok(None),
                // The preceding call to `Queues::wait` could not load the queue. Report the memory limit if that was
                // the cause.
                Ok(None) => self.memory.check(broker, Some(user)).map(|()| None),
                Err(error) => Err(error),
            };

            if let Ok(Some(taken)) = &taken {
                count_delivery(broker, id, taken);
            }
            all.extend(taken.transpose().map(|taken| (id, taken)));
        }
        all
    }
}

/// Adds a delivery to the statistics of its topic and partition.
fn count_delivery(broker: &Broker, id: PartitionId, taken: &AcquiredBatches) {
    let Some(topic) = broker.partitions().topic_by_id(id.topic_id) else { return };

    TopicCounters::add(&topic.counters.bytes_out, taken.batches.len() as u64);
    TopicCounters::add(&topic.counters.messages_out, taken.records.len() as u64);
    broker.accounting().count_read(id, taken.batches.len(), taken.records.len() as u64);
}
