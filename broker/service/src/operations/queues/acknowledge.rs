//! Acknowledges records without a share session. Each record is identified by the `Receipt` it was delivered with.

use std::{collections::BTreeMap, fmt};

use alluvium_protocol::ErrorCode;
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{AckType, receipts::Settlement},
};
use futures_util::future::join_all;

use super::sessionless::{authorize, report_consumer};
use crate::{
    caller::{Caller, RouteTarget},
    error::ServiceError,
    queues::{ShareConsumer, calls::Call},
};

/// Maximum length of the reason given for a reject or release.
const REASON_BYTES: usize = 1024;
const MAX_CONCURRENT_CALLS: usize = 64;

/// Identifies one delivery of a record. Valid on any node until the record's lock expires.
pub struct Receipt {
    pub(super) member: String,
    pub(super) partition: PartitionId,
    pub(super) offset: i64,
}

impl Receipt {
    pub fn parse(text: &str) -> Option<Self> {
        let [member, topic, index, offset] = text.splitn(4, '.').collect::<Vec<_>>()[..] else { return None };
        let partition = (topic.parse().ok()?, index.parse().ok()?);
        Some(Self { member: member.to_owned(), partition, offset: offset.parse().ok()? })
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { member, partition: (topic, index), offset } = self;
        write!(formatter, "{member}.{}.{index}.{offset}", topic.simple())
    }
}

pub struct AckFailure {
    /// The indexes, in the request, of the receipts that could not be acknowledged. A repeated receipt is listed once.
    pub failed: Vec<usize>,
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
    settlement.reason = settlement.reason.map(|it| it[..it.floor_char_boundary(REASON_BYTES)].to_owned());
    let mut batches: BTreeMap<_, BTreeMap<i64, usize>> = BTreeMap::new();
    for (position, Receipt { member, partition, offset }) in receipts.into_iter().enumerate() {
        batches.entry((member, partition)).or_default().insert(offset, position);
    }
    let (mut failed, mut first_error) = (Vec::new(), None);
    for chunk in Vec::from_iter(batches).chunks(MAX_CONCURRENT_CALLS) {
        let calls = chunk.iter().map(|((member, partition), positions)| {
            acknowledge_partition(
                caller,
                ShareConsumer { group: group.to_owned(), member: member.clone() },
                *partition,
                positions.keys().copied().collect(),
                &settlement,
            )
        });
        for ((_, positions), result) in chunk.iter().zip(join_all(calls.collect::<Vec<_>>()).await) {
            let (offsets, error) = match result {
                Ok(expired) if expired.is_empty() => continue,
                Ok(expired) => (
                    expired,
                    ServiceError::new(ErrorCode::InvalidRecordState, "the lock for a receipt has expired"),
                ),
                Err(error) => (positions.keys().copied().collect(), error),
            };
            failed.extend(offsets.iter().filter_map(|offset| positions.get(offset)).copied());
            first_error.get_or_insert(error);
        }
    }
    if let Some(error) = first_error {
        return Err(AckFailure { failed, error });
    }
    report_consumer(caller, group).await;
    Ok(())
}

/// Acknowledges offsets at the partition leader. Returns those that failed because their locks had expired.
pub(super) async fn acknowledge_partition(
    caller: &Caller,
    consumer: ShareConsumer,
    partition: PartitionId,
    offsets: Vec<i64>,
    settlement: &Settlement,
) -> Result<Vec<i64>, ServiceError> {
    authorize(caller, &consumer.group, partition.0).await?;
    let topic = caller.broker.partitions.topic_by_id(partition.0).ok_or(ErrorCode::UnknownTopicId)?;
    let index = topic.check_partition(partition.1)?;
    let leader = RouteTarget::Leader(&topic.info, index);
    let settle = Call::Settle {
        consumer: consumer.clone(),
        partition,
        offsets: offsets.clone(),
        settlement: settlement.clone(),
    };
    match settle.send_to(&caller.broker, leader).await {
        Err(ServiceError { error: ErrorCode::UnsupportedVersion, .. }) if settlement.delay_ms.is_none() => {
            let ack_type = settlement.ack_type.unwrap_or(AckType::Release);
            let acks = offsets.into_iter().map(|offset| (offset..=offset, ack_type)).collect();
            Call::Acknowledge { consumer, partition, acks }
                .send_to(&caller.broker, leader)
                .await
                .map(|()| Vec::new())
        }
        settled => settled,
    }
}
