//! Reads the records of a key, in a topic with a key index. Conditional appends are in `append`.

use alluvium_formats::records::{json::ConsumedRecord, partition_of_key};
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use replication::metadata::access::Quota;

use super::{
    calls::{Page, ReadKey},
    require_index,
};
pub use crate::keys::checks::{CONDITIONS, Conflict, EXPECT, EXPECT_END, ID, REUSE};
use crate::{
    access::{AccessCheck, byte_rate},
    caller::Caller,
    error::ServiceError,
    memory::Share,
    partitions::Topic,
    rpc::{Call, record::WireRecord, routing::RouteTarget},
};

/// The last record of a response may exceed this.
const MAX_BYTES: usize = 4 << 20;

pub struct KeyHistory {
    pub partition: i32,
    /// In offset order.
    pub records: Vec<ConsumedRecord>,
    /// The offset of the key's last record, or -1. This is what a conditional append must expect.
    pub last: i64,
    /// Where to continue reading. If it is above `last`, the history is complete.
    pub next: i64,
    /// The records' reservation in the memory budget, released on drop.
    pub memory: Share,
}

/// Reads up to `limit` records of a key from offset `from` on, or only its last record. The result includes every append
/// that was acknowledged before the call. Requires READ on the topic.
pub async fn read_key(
    caller: &Caller,
    topic: &Topic,
    key: Bytes,
    from: Option<i64>,
    limit: usize,
) -> Result<KeyHistory, ServiceError> {
    AccessCheck::new(&caller.broker, &caller.context).shares(topic.id())?;
    require_index(topic)?;
    byte_rate::throttle(caller, Quota::Fetch).await;

    let partition = partition_of_key(&key, topic.partition_count()) as i32;
    let budget = caller.budget();
    let max_bytes = MAX_BYTES.min(budget.for_records()).max(1);
    let largest_records_bytes = limit.saturating_mul(topic.config.max_message_bytes as usize);
    let mut memory = budget.reserve(max_bytes.min(largest_records_bytes)).await?;

    let call = ReadKey { partition: PartitionId::new(topic.id(), partition), key, from, limit, max_bytes };
    let Page { records, last, next } =
        call.send_with_retries(&caller.broker, RouteTarget::Leader(&topic.info, partition)).await?;

    let bytes = records.iter().map(WireRecord::size).sum();
    byte_rate::charge(caller, Quota::Fetch, bytes);
    memory.release();
    memory.charge(records.iter().map(WireRecord::memory).sum());
    let records =
        records.into_iter().map(|WireRecord { offset, timestamp, key, value, headers }| ConsumedRecord {
            topic: topic.name().clone(),
            partition,
            offset,
            timestamp: timestamp.unwrap_or(-1),
            key,
            value,
            headers,
        });
    Ok(KeyHistory { partition, records: records.collect(), last, next, memory })
}
