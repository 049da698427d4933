//! A worker that loses its gRPC stream can resume its locked records on a new one. This file keeps the old stream from
//! releasing those records when its node notices the loss, which may be much later.
//!
//! A stream that has resumed a record sends a note to the partition leader at `NOTE_INTERVAL`, and the leader counts them.
//! A stream that has ended releases a record at once if it has no notes, and otherwise when their count stops growing.

use std::{collections::BTreeMap, mem::take, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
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
use log_store::LeaderEpoch;
use tokio::time::{sleep, timeout};

use super::{Receipt, acknowledge, sessionless::authorize};
use crate::queues::calls::CountNotes;

pub const NOTE_INTERVAL: Duration = Duration::from_secs(3);
/// One note may be lost in a failover.
const COUNT_INTERVAL: Duration = Duration::from_secs(2 * NOTE_INTERVAL.as_secs() + 1);
/// After this many counts, a record is left to the stream that holds it.
const MAX_COUNTS: usize = 4;
/// The memory that the release of a partition's records takes, and that of each record.
const PARTITION_BYTES: usize = 8 << 10;
const RECORD_BYTES: usize = 256;

/// Notes that a stream holds these records. A leader that takes longer than `NOTE_INTERVAL` has probably been replaced.
pub async fn note_resumed(caller: &Caller, queue: &str, receipts: Vec<Receipt>) {
    let notes = by_partition(receipts).into_iter().map(|(partition, receipts)| async move {
        drop(timeout(NOTE_INTERVAL, count_notes(caller, queue, partition, &receipts, true)).await);
    });
    join_all(notes.collect::<Vec<_>>()).await;
}

/// Returns the records that a stream has resumed, and those of a leader that does not say so in time.
pub async fn find_resumed(caller: &Caller, queue: &str, receipts: Vec<Receipt>) -> Vec<Receipt> {
    let found = by_partition(receipts).into_iter().map(|(partition, receipts)| async move {
        match timeout(NOTE_INTERVAL, count_notes(caller, queue, partition, &receipts, false)).await {
            Ok(Ok((_, counts))) => receipts
                .into_iter()
                .zip(counts)
                .filter(|(_, count)| *count > 0)
                .map(|(receipt, _)| receipt)
                .collect(),
            _ => receipts,
        }
    });
    join_all(found.collect::<Vec<_>>()).await.into_iter().flatten().collect()
}

/// Releases the records of a stream that has ended, unless another holds them. If that fails, their locks expire.
pub async fn release_unless_resumed(caller: Caller, queue: String, receipts: Vec<Receipt>, reason: &str) {
    let releases: Vec<_> = by_partition(receipts)
        .into_iter()
        .map(|(partition, held)| release_in_partition(&caller, &queue, partition, held, reason))
        .collect();
    join_all(releases).await;
}

async fn release_in_partition(
    caller: &Caller,
    queue: &str,
    partition: PartitionId,
    mut held: Vec<Receipt>,
    reason: &str,
) {
    let _memory = caller.budget().charge(PARTITION_BYTES + held.len() * RECORD_BYTES);
    // The epoch and the count of each record in `held`.
    let mut last_counts = Vec::new();
    for round in 1..=MAX_COUNTS {
        let Ok((epoch, counts)) = count_notes(caller, queue, partition, &held, false).await else { return };

        let earlier_counts = take(&mut last_counts);
        let mut abandoned = Vec::new();
        for (at, (receipt, count)) in take(&mut held).into_iter().zip(counts).enumerate() {
            if count == 0 || earlier_counts.get(at) == Some(&(epoch, count)) {
                abandoned.push(receipt);
            } else {
                held.push(receipt);
                last_counts.push((epoch, count));
            }
        }

        let release = Settlement {
            ack_type: Some(AckType::Release),
            delay_ms: Some(0),
            reason: Some(reason.to_owned()),
        };
        drop(acknowledge(caller, queue, abandoned, release).await);
        if held.is_empty() || round == MAX_COUNTS {
            return;
        }
        sleep(COUNT_INTERVAL).await;
    }
}

fn by_partition(receipts: Vec<Receipt>) -> BTreeMap<PartitionId, Vec<Receipt>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for receipt in receipts {
        all.entry(receipt.partition).or_default().push(receipt);
    }
    all
}

/// Returns the leader epoch and each record's number of notes, after adding one if `is_note`.
async fn count_notes(
    caller: &Caller,
    queue: &str,
    partition @ PartitionId { topic_id: id, index }: PartitionId,
    receipts: &[Receipt],
    is_note: bool,
) -> Result<(LeaderEpoch, Vec<u32>), ServiceError> {
    authorize(caller, queue, id)?;
    let topic = caller.broker.partitions().topic_by_id(id).ok_or(ErrorCode::UnknownTopicId)?;

    let locks = receipts.iter().map(|receipt| (receipt.member.to_string(), receipt.offset)).collect();
    let call = CountNotes { group: queue.to_owned(), partition, locks, is_note };
    call.send_with_retries(&caller.broker, RouteTarget::Leader(&topic.info, topic.check_partition(index)?))
        .await
}
