//! Delivers a queue's records: locks them for a consumer, reads their batches, and unlocks them if that fails.

use std::{sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::Broker,
    error::ServiceError,
    lock,
    memory::{Budget, Share},
    partitions::local_log::{self, MAX_INLINE_BYTES},
};
use consumer_groups::share::queue::{AckType, FetchLimit, RecordMeta, locks::LockTerms};
use tokio::time::{Instant, sleep};

use super::{Availability, HostedQueue, State, stopped_error};
use crate::queues::{AcquiredBatches, CATCH_UP_TIMEOUT, ShareConsumer, driver::Driver, reading, unseen};

/// Keeps a consumer from retrying in a tight loop while memory is exhausted.
const MEMORY_BACKOFF: Duration = Duration::from_millis(10);

impl HostedQueue {
    /// Acquires available records for a consumer and reads them.
    ///
    /// It does not wait for a download, during which a lock could expire and count as a delivery, but fails with
    /// `ServiceError::is_downloading`.
    pub(in crate::queues) async fn take(
        self: &Arc<Self>,
        broker: &Arc<Broker>,
        budget: &Budget,
        (member, terms): (&str, LockTerms),
        limit: &mut FetchLimit,
        memory: &mut Share,
    ) -> Result<Option<AcquiredBatches>, ServiceError> {
        // A queue that is still loading looks empty to consumers. If loading takes too long, return an error instead.
        if self.is_loading_overdue() {
            return Err(stopped_error());
        }
        if limit.records == 0 {
            return Ok(None);
        }

        let availability = self.availability(broker, 1)?;
        if !matches!(availability, Availability::Bytes(1..)) {
            let State { scans_released, postponed_until_ms, .. } = *lock(&self.state);
            let awaits_bucket = scans_released && matches!(availability, Availability::Unknown)
                || postponed_until_ms > broker.clock.now_ms();
            return if awaits_bucket { Err(ServiceError::downloading()) } else { Ok(None) };
        }

        let affordable_bytes = budget.for_records();
        if affordable_bytes == 0 {
            sleep(MEMORY_BACKOFF).await;
            return Ok(None);
        }
        limit.bytes = limit.bytes.min(affordable_bytes);

        lock(&self.turns).arrive();
        match &self.driver {
            Some(driver) => self.take_driven(broker, &**driver, (member, terms), limit, memory).await,
            None => self.take_from_log(broker, (member, terms), limit, memory).await,
        }
    }

    fn is_loading_overdue(&self) -> bool {
        let state = lock(&self.state);
        // Nothing is sent during loading, so `last_sent` holds the time at which it began.
        matches!(state.queue, Ok(None)) && state.last_sent.at.elapsed() >= CATCH_UP_TIMEOUT
    }

    /// Acquires records, and reads them while the leadership is confirmed and, if need be, the locks are stored.
    async fn take_from_log(
        &self,
        broker: &Arc<Broker>,
        (member, terms): (&str, LockTerms),
        limit: &mut FetchLimit,
        memory: &mut Share,
    ) -> Result<Option<AcquiredBatches>, ServiceError> {
        let original_limit = *limit;
        let mut records = self.acquire(broker, (member, terms), limit, memory)?;
        if records.is_empty() {
            return Ok(None);
        }

        let read = self.read_acquired(broker, member, &records);
        let waits_for_store = lock(&self.state).settings.waits_for_store(terms);
        let stored = async { if waits_for_store { self.stored().await } else { Ok(()) } };
        let confirmed = async { tokio::try_join!(stored, self.confirm_leadership()) };
        let is_released = self.offsets().is_ok_and(|offsets| records[0].0.offset < offsets.local_start);
        let read = if is_released {
            // Read first: that unlocks the records that are still being downloaded, so their locks are not stored.
            async { Ok((read.await?, confirmed.await?)) }.await
        } else {
            tokio::try_join!(confirmed, read).map(|(confirmed, read)| (read, confirmed))
        };

        let reading::Batches { bytes: batches, gone, unread } = match read {
            Ok((read, _)) => read,
            Err(error) => {
                let unlocked = self.give_back(broker, member, &records);
                *limit = original_limit;
                // After a download the member acquires the records again, and a late call would end those locks.
                if !error.is_downloading {
                    self.give_back_stored(broker, (member, terms), offsets_of(&records));
                }
                return unlocked.and(Err(error));
            }
        };

        records.truncate(records.len() - unread);
        if !gone.is_empty() {
            // Retention or compaction has removed these records, so they are finished.
            let acks: Vec<_> = gone.iter().map(|offset| (*offset..=*offset, AckType::Accept)).collect();
            self.change(broker, |queue, _, now_ms| queue.acknowledge(member, &acks, now_ms))?;
            records.retain(|(record, _)| gone.binary_search(&record.offset).is_err());
        }

        broker.metrics.queue_deliveries.inc_by(records.len() as u64);
        let taken = AcquiredBatches { records, batches: batches.into() };
        self.begin_deliveries(broker, member, &taken);
        Ok(Some(taken))
    }

    /// For a job queue, acquires records until its driver has started an attempt for some of them.
    async fn take_driven(
        self: &Arc<Self>,
        broker: &Arc<Broker>,
        driver: &dyn Driver,
        (member, terms): (&str, LockTerms),
        limit: &mut FetchLimit,
        memory: &mut Share,
    ) -> Result<Option<AcquiredBatches>, ServiceError> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let original_limit = *limit;
        let _delivery = lock(&self.fences).begin_delivery(member);

        loop {
            let mut read_memory = broker.budget.charge(0);
            let records = self.acquire(broker, (member, terms), limit, &mut read_memory)?;
            if records.is_empty() {
                return Ok(None);
            }

            let offsets = offsets_of(&records);
            let started = driver.deliver(broker, self, records, member, terms.duration_ms).await;
            let started = started.inspect_err(|_| self.give_back_stored(broker, (member, terms), offsets))?;

            if !started.records.is_empty() && self.is_fenced(member) {
                // The member's locks were to be ended while these attempts were being committed. That call may have
                // missed them.
                self.give_back_stored(broker, (member, terms), offsets_of(&started.records));
                return Ok(None);
            }
            if !started.records.is_empty() {
                memory.charge(started.batches.len());
                broker.metrics.queue_deliveries.inc_by(started.records.len() as u64);
                self.begin_deliveries(broker, member, &started);
                return Ok(Some(started));
            }

            *limit = original_limit;
            if Instant::now() >= deadline {
                return Ok(None);
            }
        }
    }

    /// Locks records, and charges their batches to `memory`.
    fn acquire(
        &self,
        broker: &Broker,
        (member, terms): (&str, LockTerms),
        limit: &mut FetchLimit,
        memory: &mut Share,
    ) -> Result<Vec<(RecordMeta, i16)>, ServiceError> {
        let records = self.change(broker, |queue, settings, now_ms| {
            if self.is_fenced(member) || self.is_paused(settings, now_ms) {
                Vec::new()
            } else {
                queue.acquire(&member.into(), terms, limit, now_ms)
            }
        })?;
        lock(&self.state).active = Instant::now();

        let records = records.unwrap_or_default();
        memory.charge(batch_bytes(&records));
        Ok(records)
    }

    /// Reads the batches of locked records, and unlocks those that remain unread.
    async fn read_acquired(
        &self,
        broker: &Broker,
        member: &str,
        records: &[(RecordMeta, i16)],
    ) -> Result<reading::Batches, ServiceError> {
        let wanted: Vec<_> = records.iter().map(|(record, _)| *record).collect();
        let inline_offset = (batch_bytes(records) <= MAX_INLINE_BYTES).then_some(wanted[0].offset);
        let read = local_log::run(&self.partition, inline_offset, move |partition, waiting| {
            reading::batches_of(partition, &wanted, waiting)
        });
        let read = read.await?;

        if read.unread > 0 {
            self.give_back(broker, member, &records[records.len() - read.unread..])?;
        }
        Ok(read)
    }

    /// Unlocks records that the consumer has not seen.
    fn give_back(
        &self,
        broker: &Broker,
        member: &str,
        records: &[(RecordMeta, i16)],
    ) -> Result<(), ServiceError> {
        let offsets = records.iter().map(|(record, _)| record.offset);
        self.change(broker, |queue, _, now_ms| queue.give_back(member, offsets, now_ms)).map(drop)
    }

    /// Ends the locks of a failed delivery, which may be stored already.
    fn give_back_stored(&self, broker: &Arc<Broker>, (member, terms): (&str, LockTerms), offsets: Vec<i64>) {
        if terms.is_stored {
            let consumer = ShareConsumer { group: self.group.clone(), member: member.to_owned() };
            unseen::give_back(broker, consumer, self.id(), offsets);
        }
    }

    fn is_fenced(&self, member: &str) -> bool {
        lock(&self.fences).is_fenced(member)
    }
}

fn offsets_of(records: &[(RecordMeta, i16)]) -> Vec<i64> {
    records.iter().map(|(record, _)| record.offset).collect()
}

/// The size of the batches that contain `records`, which are in offset order.
fn batch_bytes(records: &[(RecordMeta, i16)]) -> usize {
    let batches = records.chunk_by(|(one, _), (next, _)| one.batch == next.batch);
    batches.map(|batch| batch[0].0.batch_bytes as usize).sum()
}
