//! How records leave a consumer or a queue: acknowledgements, purges, and the release of abandoned locks.
//!
//! A job queue has a `driver`, which stores the state of each record itself, and so takes over each of these
//! operations.

use std::{ops::Range, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    context::Context,
    error::ServiceError,
};
use consumer_groups::{
    GroupError,
    assigned::PartitionId,
    share::queue::{AckType, locks::LockTerms, receipts::Settlement},
};
use futures_util::future::Either;
use log_store::LeaderEpoch;

use super::{
    Absent, AckRanges, Consumer, Queues, ShareConsumer,
    driver::{Rejection, Report},
    named, unseen,
};

impl Queues {
    /// Applies a consumer's acknowledgements. The returned future resolves once they are persisted.
    pub(crate) fn acknowledge(
        &self,
        broker: &Arc<Broker>,
        consumer: &ShareConsumer,
        id: PartitionId,
        acks: &AckRanges,
    ) -> Result<impl Future<Output = Result<(), ServiceError>> + use<>, ServiceError> {
        let queue = self.open(broker, &consumer.group, id, Absent::Leave)?.ok_or(GroupError::NotLocked)?;
        let renewals = acks.iter().filter(|(_, ack_type)| *ack_type == AckType::Renew).count();
        if let Some(driver) = &queue.driver {
            return Ok(Either::Left(driver.acknowledge(broker, &queue, &consumer.member, acks)));
        }

        let applied = queue.change(broker, |queue, settings, now_ms| {
            if renewals > 0 && !settings.may_renew {
                return Err(no_renewals());
            }
            Ok(queue.acknowledge(&consumer.member, acks, now_ms)?)
        });
        applied?.ok_or(GroupError::NotLocked)??;

        // Renewals alone need not be persisted.
        let needs_store = renewals < acks.len();
        Ok(Either::Right(async move { if needs_store { queue.stored().await } else { Ok(()) } }))
    }

    /// Acknowledges records individually and waits until the change is persisted. Returns the offsets whose locks the
    /// consumer no longer held.
    pub(super) async fn settle(
        &self,
        broker: &Arc<Broker>,
        consumer: &ShareConsumer,
        id: PartitionId,
        offsets: Vec<i64>,
        settlement: &Settlement,
    ) -> Result<Vec<i64>, ServiceError> {
        let Some(queue) = self.load(broker, &consumer.group, id).await? else { return Ok(offsets) };
        if let Some(driver) = &queue.driver {
            let reports = offsets.into_iter().map(|offset| (offset, Report::default())).collect();
            let rejected =
                driver.settle(broker, &queue, &consumer.member, reports, settlement.clone()).await?;
            return Ok(rejected.into_iter().map(|(offset, _)| offset).collect());
        }

        let terms = LockTerms { duration_ms: settlement.delay_ms, is_stored: true };
        let renews = settlement.ack_type == Some(AckType::Renew);
        let settled = queue.change(broker, |queue, settings, now_ms| {
            if renews && !settings.may_renew {
                return Err(no_renewals());
            }
            let lost = queue.settle(&consumer.member, &offsets, settlement, now_ms);
            Ok((lost, settings.waits_for_store(terms)))
        });
        let Some((lost, stores_renewals)) = settled?.transpose()? else { return Ok(offsets) };

        let has_settled_any = lost.len() < offsets.len();
        if has_settled_any && (!renews || stores_renewals) {
            match settlement.ack_type {
                Some(_) => queue.stored().await?,
                // No consumer has seen the records. Their locks are ended in the background, even after a failover.
                None => unseen::give_back(broker, consumer.clone(), id, offsets),
            }
        }
        Ok(lost)
    }

    /// Like `settle`, with a report for each record. The driver stores the locks, so the queue needs no stored state.
    pub(super) async fn settle_with_reports(
        &self,
        broker: &Arc<Broker>,
        member: &str,
        id: PartitionId,
        reports: Vec<(i64, Report)>,
        settlement: Settlement,
    ) -> Result<Vec<(i64, Rejection)>, ServiceError> {
        let topic = broker
            .partitions()
            .topic_by_id(id.topic_id)
            .filter(|topic| topic.config.has_jobs)
            .ok_or(ErrorCode::UnknownTopicId)?;

        let queue = named::open(broker, &topic, id.index)?;
        let driver = queue.driver.as_ref().ok_or(ErrorCode::UnknownTopicId)?;
        driver.settle(broker, &queue, member, reports, settlement).await
    }

    /// Returns the leader epoch, and the number of notes on each (member, offset) lock, after adding one if `is_note`.
    /// A worker that has resumed a record on a new stream sends such notes, so that its old stream does not release the
    /// record.
    pub(super) async fn count_notes(
        &self,
        broker: &Arc<Broker>,
        (group, id): (&str, PartitionId),
        locks: &[(String, i64)],
        is_note: bool,
    ) -> Result<(LeaderEpoch, Vec<u32>), ServiceError> {
        let hosted = self.load(broker, group, id).await?.ok_or(GroupError::NotLocked)?;
        let counts = hosted.with(broker, |queue, _, _| {
            locks
                .iter()
                .map(|(member, offset)| queue.count_notes(member, *offset, is_note))
                .collect::<Vec<_>>()
        });

        // A deposed leader misses the notes that its successor has counted.
        hosted.confirm_leadership().await?;
        Ok((hosted.epoch, counts?.ok_or(GroupError::NotLocked)?))
    }

    /// Purges the first part of `offsets`, and returns the number of records and the rest. `None` means all offsets.
    pub(super) async fn purge(
        &self,
        broker: &Arc<Broker>,
        (group, id): (&str, PartitionId),
        consumer: Consumer<'_>,
        offsets: Option<Range<i64>>,
    ) -> Result<(u64, Range<i64>), ServiceError> {
        let queue =
            self.open(broker, group, id, Absent::Begin(consumer))?.ok_or(ErrorCode::NotLeaderOrFollower)?;
        queue.loaded(broker).await?;
        let log = queue.offsets()?;
        let Range { start, end } = offsets.unwrap_or(0..i64::MAX);

        if let Some(driver) = &queue.driver {
            let unfinished = queue.with(broker, |queue, _, _| queue.start())?.unwrap_or_default();
            let mut rest = start.max(unfinished).max(log.log_start)..end.min(log.high_watermark);
            let purged = driver.purge(broker, &queue, &mut rest).await?;
            return Ok((purged, rest));
        }

        let purged = queue.change(broker, |queue, settings, _| {
            let end = end.min(log.visible_to(settings.isolation)).max(log.log_start);
            queue.purge(log.log_start..end)
        })?;
        queue.stored().await?;
        Ok((purged.unwrap_or_default(), 0..0))
    }

    /// Releases all records that a consumer has acquired.
    pub(crate) fn abandon(&self, broker: &Broker, consumer: &ShareConsumer) {
        for queue in self.of_group(&consumer.group) {
            if let Some(driver) = &queue.driver {
                driver.abandon(&queue, &consumer.member);
                continue;
            }

            // Ignore errors: a queue that has stopped holds no locks.
            let _ = queue.change(broker, |queue, _, now_ms| queue.abandon(&consumer.member, now_ms));
        }
    }

    /// Closes a connection's share sessions and releases their records.
    pub(crate) fn disconnected(&self, broker: &Broker, connection: &Context) {
        self.sessions.end_of(broker, connection);
    }
}

fn no_renewals() -> ServiceError {
    ServiceError::new(ErrorCode::InvalidRecordState, "the group has share.renew.acknowledge.enable=false")
}
