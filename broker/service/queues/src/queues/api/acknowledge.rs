//! Acknowledges records without a share session. Each record is identified by the `Receipt` it was delivered with.

use std::{collections::BTreeMap, fmt, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::byte_rate,
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    rpc::{Call, routing::RouteTarget},
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{AckType, receipts::Settlement},
};
use futures_util::future::join_all;
use replication::metadata::access::Quota;

use super::sessionless::{authorize, check_lock, report_consumer};
use crate::queues::{
    ShareConsumer,
    calls::{Settle, SettleWithReports},
    driver::{Rejection, Report},
    unseen,
};

/// Maximum length of the reason given for a reject or release.
const REASON_BYTES: usize = 1024;
const MAX_RECEIPT_BYTES: usize = 1024;
const MAX_RESULT_BYTES: usize = 256 << 10;
const MAX_PROGRESS_BYTES: usize = 1024;
pub(super) const MAX_CONCURRENT_CALLS: usize = 64;

/// Identifies one delivery of a record. Valid on any node until the record's lock expires.
pub struct Receipt {
    pub member: Arc<str>,
    pub partition: PartitionId,
    pub offset: i64,
    /// What the worker of a job sends with its acknowledgement.
    pub report: Report,
}

impl Receipt {
    /// Accepts only the spelling that the broker writes, because a worker's stream tells its records apart by the text.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > MAX_RECEIPT_BYTES {
            return None;
        }

        let [member, topic, index, offset] = text.splitn(4, '.').collect::<Vec<_>>()[..] else { return None };
        let partition = PartitionId::new(topic.parse().ok()?, index.parse().ok()?);
        let receipt = Self {
            member: member.into(),
            partition,
            offset: offset.parse().ok()?,
            report: Report::default(),
        };
        (receipt.to_string() == text).then_some(receipt)
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { member, partition: PartitionId { topic_id: topic, index }, offset, .. } = self;
        write!(formatter, "{member}.{}.{index}.{offset}", topic.simple())
    }
}

pub struct AckFailure {
    /// The indexes, in the request, of the receipts that could not be acknowledged. A repeated receipt is listed once.
    pub failed: Vec<usize>,
    /// The part of `failed` whose jobs were cancelled.
    pub cancelled: Vec<usize>,
    /// The error for the first entry of `failed`.
    pub error: ServiceError,
}

/// Accepts, releases, rejects or renews records, and waits until the change is durable.
pub async fn acknowledge(
    caller: &Caller,
    group: &str,
    receipts: Vec<Receipt>,
    mut settlement: Settlement,
) -> Result<(), AckFailure> {
    if receipts.is_empty() {
        return Ok(());
    }
    if let Err(error) = validate(caller, group, &receipts, &settlement) {
        return Err(AckFailure { failed: (0..receipts.len()).collect(), cancelled: Vec::new(), error });
    }
    settlement.reason =
        settlement.reason.map(|reason| reason[..reason.floor_char_boundary(REASON_BYTES)].to_owned());

    // One call for each member and partition. It maps each offset to its position in the request, and its report.
    let mut batches: BTreeMap<_, BTreeMap<i64, (usize, Report)>> = BTreeMap::new();
    for (position, Receipt { member, partition, offset, report }) in receipts.into_iter().enumerate() {
        batches.entry((member, partition)).or_default().insert(offset, (position, report));
    }
    let batches: Vec<_> = batches.into_iter().collect();

    let mut failed = Vec::new();
    let mut cancelled = Vec::new();
    let mut first_error = None;
    for chunk in batches.chunks(MAX_CONCURRENT_CALLS) {
        let calls = chunk.iter().map(|((member, partition), positions)| {
            acknowledge_partition(
                caller,
                ShareConsumer { group: group.to_owned(), member: member.to_string() },
                *partition,
                positions.iter().map(|(offset, (_, report))| (*offset, report.clone())).collect(),
                &settlement,
            )
        });
        let results = join_all(calls.collect::<Vec<_>>()).await;

        for ((_, positions), result) in chunk.iter().zip(results) {
            let rejected = match result {
                Ok(rejected) => rejected,
                Err(error) => {
                    failed.extend(positions.values().map(|(position, _)| *position));
                    first_error.get_or_insert(error);
                    continue;
                }
            };
            for (offset, rejection) in rejected {
                let Some(&(position, _)) = positions.get(&offset) else { continue };
                failed.push(position);
                if rejection == Rejection::Cancelled {
                    cancelled.push(position);
                }
                first_error.get_or_insert_with(|| rejection.into());
            }
        }
    }

    if let Some(error) = first_error {
        return Err(AckFailure { failed, cancelled, error });
    }
    report_consumer(caller, group).await;
    Ok(())
}

/// Checks a request before any of it is applied. Results count against the worker's `producer_byte_rate`.
fn validate(
    caller: &Caller,
    group: &str,
    receipts: &[Receipt],
    settlement: &Settlement,
) -> Result<(), ServiceError> {
    let mut bytes = 0;
    for Receipt { partition, report, .. } in
        receipts.iter().filter(|receipt| receipt.report != Report::default())
    {
        authorize(caller, group, partition.topic_id)?;
        if !runs_jobs(caller, group, *partition) {
            return Err(ServiceError::invalid(format!(
                "'{group:.200}' is not a job queue, so it takes no result or progress"
            )));
        }

        let result = report.result.as_ref().map_or(0, |result| result.len());
        let progress = report.progress.as_ref().map_or(0, String::len);
        for (what, size, max) in
            [("result", result, MAX_RESULT_BYTES), ("progress", progress, MAX_PROGRESS_BYTES)]
        {
            if size > max {
                let reason = format!("a job's {what} has at most {} KiB, not {size} bytes", max >> 10);
                return Err(ServiceError::new(ErrorCode::MessageTooLarge, reason));
            }
        }
        bytes += result + progress;
    }

    if bytes > 0 {
        // `receive` applies the throttle time, because a lock would expire during a wait here.
        byte_rate::charge(caller, Quota::Produce, bytes);
    }

    let lock_ms = if settlement.ack_type == Some(AckType::Renew) { settlement.delay_ms } else { None };
    if lock_ms.is_some() {
        authorize(caller, group, receipts[0].partition.topic_id)?;
    }
    check_lock(lock_ms)
}

fn runs_jobs(caller: &Caller, group: &str, partition: PartitionId) -> bool {
    caller
        .broker
        .partitions()
        .topic_by_id(partition.topic_id)
        .is_some_and(|topic| topic.config.has_jobs && **topic.name() == *group)
}

/// Like `settle_at_leader`. A settlement without an `ack_type` returns records that no consumer has seen. If that
/// fails, it is retried in the background.
pub(super) async fn acknowledge_partition(
    caller: &Caller,
    consumer: ShareConsumer,
    partition: PartitionId,
    reports: Vec<(i64, Report)>,
    settlement: &Settlement,
) -> Result<Vec<(i64, Rejection)>, ServiceError> {
    let is_unseen = settlement.ack_type.is_none() && !runs_jobs(caller, &consumer.group, partition);
    let unseen = is_unseen.then(|| (consumer.clone(), reports.iter().map(|(offset, _)| *offset).collect()));

    let settled = settle_at_leader(caller, consumer, partition, reports, settlement).await;
    if let Some((consumer, offsets)) = unseen
        && settled.as_ref().is_err_and(|failure| failure.error.is_retriable())
    {
        unseen::give_back(&caller.broker, consumer, partition, offsets);
    }
    settled
}

/// Acknowledges offsets at the partition leader. Returns those for which the consumer no longer held a lock.
pub(super) async fn settle_at_leader(
    caller: &Caller,
    consumer: ShareConsumer,
    partition: PartitionId,
    reports: Vec<(i64, Report)>,
    settlement: &Settlement,
) -> Result<Vec<(i64, Rejection)>, ServiceError> {
    authorize(caller, &consumer.group, partition.topic_id)?;
    let topic =
        caller.broker.partitions().topic_by_id(partition.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
    let index = topic.check_partition(partition.index)?;
    let leader = RouteTarget::Leader(&topic.info, index);

    if runs_jobs(caller, &consumer.group, partition) {
        let settle =
            SettleWithReports { member: consumer.member, partition, reports, settlement: settlement.clone() };
        return settle.send_with_retries(&caller.broker, leader).await;
    }

    let offsets: Vec<_> = reports.into_iter().map(|(offset, _)| offset).collect();
    let settle = Settle { consumer, partition, offsets, settlement: settlement.clone() };
    let lost = settle.send(&caller.broker, leader).await?;
    Ok(lost.into_iter().map(|offset| (offset, Rejection::LockLost)).collect())
}
