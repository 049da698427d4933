//! Deletes and counts the messages of an SQS queue, and changes their visibility. Sending and receiving are `append` and
//! `queues::acquire`.

use std::collections::BTreeMap;

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::trail::{self, Actor, Change},
    broker::BrokerInternals,
    caller::Caller,
    configs::protection::confirm_unprotected,
    error::ServiceError,
    rpc::{
        Call,
        routing::{RetryBackoff, RouteTarget},
    },
};
use alluvium_service_queues::queues::{
    ShareConsumer,
    api::{Receipt, purge_ranges, sessionless::authorize},
    calls::Settle,
    counts,
};
use consumer_groups::{
    assigned::PartitionId,
    share::queue::{AckType, Counts, receipts::Settlement},
};
use futures_util::future::{join_all, try_join_all};

use super::Queue;
use crate::{
    calls::{DeleteMessages, PurgeMessages},
    handles::Holder,
};

/// For each receipt: INVALID_REQUEST if it is of another queue, and INVALID_RECORD_STATE if its lock has ended.
type Results = Vec<Result<(), ServiceError>>;

/// Settles receipts, each paired with its new visibility timeout in seconds.
///
/// Receipts with the same holder, partition and timeout share one call, which `call` builds and which returns the offsets
/// that failed. The holder is a receipt's `member` field: the share group's member ID, which may have a leader epoch in
/// front. [`Holder::parse`] separates the two.
async fn settle<C: Call<Response = Vec<i64>>>(
    caller: &Caller,
    queue: &Queue,
    receipts: &[(Receipt, u32)],
    call: impl Fn(String, PartitionId, Vec<i64>, u32) -> C,
) -> Result<Results, ServiceError> {
    authorize(caller, queue.name(), queue.id())?;

    let mut groups = BTreeMap::<_, Vec<usize>>::new();
    for (at, (Receipt { member: holder, partition, .. }, seconds)) in receipts.iter().enumerate() {
        if partition.topic_id == queue.id() && queue.topic.check_partition(partition.index).is_ok() {
            groups.entry((holder, *partition, *seconds)).or_default().push(at);
        }
    }

    let calls = groups.iter().map(|((holder, partition, seconds), positions)| {
        let mut offsets: Vec<_> = positions.iter().map(|at| receipts[*at].0.offset).collect();
        offsets.sort_unstable();
        offsets.dedup();
        call(holder.to_string(), *partition, offsets, *seconds)
            .send_with_retries(&caller.broker, RouteTarget::Leader(&queue.topic.info, partition.index))
    });

    let mut results =
        vec![Err(ServiceError::invalid("the receipt handle is not of this queue")); receipts.len()];
    for (positions, failed) in groups.values().zip(join_all(calls.collect::<Vec<_>>()).await) {
        for &at in positions {
            results[at] = match &failed {
                Ok(failed) if failed.contains(&receipts[at].0.offset) => {
                    Err(ErrorCode::InvalidRecordState.into())
                }
                Ok(_) => Ok(()),
                Err(error) => Err(error.clone()),
            };
        }
    }
    Ok(results)
}

/// Finishes messages, also after their visibility timeout, and waits until that is durable.
pub async fn delete_messages(
    caller: &Caller,
    queue: &Queue,
    receipts: Vec<Receipt>,
) -> Result<Results, ServiceError> {
    // A deletion has no timeout. Giving every receipt the same one, 0, keeps it from splitting the calls.
    let receipts: Vec<_> = receipts.into_iter().map(|receipt| (receipt, 0)).collect();
    settle(caller, queue, &receipts, |holder, partition, offsets, _seconds| DeleteMessages {
        partition,
        // The leader needs the epoch too, so it parses the holder itself.
        member: holder,
        offsets,
    })
    .await
}

/// Gives messages that are in flight new visibility timeouts, in seconds from now.
pub async fn change_visibility(
    caller: &Caller,
    queue: &Queue,
    receipts: &[(Receipt, u32)],
) -> Result<Results, ServiceError> {
    let call = |holder: String, partition, offsets, seconds: u32| {
        let member = Holder::parse(&holder).member.to_owned();
        let ack_type = Some(if seconds == 0 { AckType::Release } else { AckType::Renew });
        let settlement = Settlement { ack_type, delay_ms: Some(i64::from(seconds) * 1000), reason: None };
        Settle {
            consumer: ShareConsumer { group: queue.name().to_owned(), member },
            partition,
            offsets,
            settlement,
        }
    };
    settle(caller, queue, receipts, call).await
}

/// Finishes all messages that were sent before the call, also those in flight.
pub async fn purge(caller: &Caller, queue: &Queue) -> Result<(), ServiceError> {
    let ranges = purge_ranges(caller, queue.name(), queue.name()).await?;
    confirm_unprotected(caller, queue.id()).await?;
    let calls = ranges.into_iter().map(|(index, range)| {
        PurgeMessages { partition: PartitionId::new(queue.id(), index), end: range.end }
            .send_with_retries(&caller.broker, RouteTarget::Leader(&queue.topic.info, index))
    });
    try_join_all(calls.collect::<Vec<_>>()).await?;

    let name = queue.name();
    let change = Change::of_queue("queue_purged", name, name, format!("purged SQS queue '{name}'"));
    trail::record(&caller.broker, Actor::Client(&caller.context), change);
    Ok(())
}

/// Counts the messages by state. Fails rather than leave out a partition, because autoscalers would take that for an empty queue.
pub async fn count(caller: &Caller, queue: &Queue) -> Result<Counts, ServiceError> {
    let partitions = queue.topic.partition_count();
    let retries = RetryBackoff::new();
    loop {
        let counted =
            counts::of(&caller.broker, queue.name(), &queue.topic.info, (0..partitions as i32).collect())
                .await;
        if counted.len() == partitions {
            let sum =
                |part: fn(&Counts) -> u64| counted.values().map(|partition| part(&partition.counts)).sum();
            return Ok(Counts {
                ready: sum(|counts| counts.ready),
                in_flight: sum(|counts| counts.in_flight),
                delayed: sum(|counts| counts.delayed),
                dead_lettered: sum(|counts| counts.dead_lettered),
            });
        }

        caller.broker.partitions().topic_by_id(queue.id()).ok_or(ErrorCode::UnknownTopicId)?;
        retries.back_off(ErrorCode::LeaderNotAvailable.into()).await?;
    }
}
