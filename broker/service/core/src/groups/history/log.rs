//! Appends to `__offset_history` and searches it, on the leader of its one partition.
//!
//! ```text
//! key        the group ID
//! value      the version (one byte, 0), then a `Snapshot` in postcard's encoding
//! timestamp  the time of the append, which is at most `MAX_DELAY_MS` after that of the snapshot
//! ```
//! A group that has offsets has a record every `REFRESH_MS`, so a search never reads much more than that.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use alluvium_config::topic_names::OFFSET_HISTORY;
use alluvium_formats::records::bounded;
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use bytes::Bytes;
use log_store::batch::{BatchBuilder, compression::Codec};
use replication::{Acks, Completion, Isolation, Partition, ReplicationError};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::Snapshot;
use crate::{
    admission::replicas::check_writable,
    broker::Broker,
    error::ServiceError,
    partitions::{
        downloads::require_ready,
        local_log::{self, READ_BYTES, corrupt, run_blocking},
    },
    rpc::{self, Call, CallId},
};

const VERSION: u8 = 0;
const MINUTE_MS: i64 = 60_000;
/// Unchanged offsets are recorded again after this long.
pub(super) const REFRESH_MS: i64 = 60 * MINUTE_MS;
/// A snapshot that could not be appended within this time is dropped.
pub(super) const MAX_DELAY_MS: i64 = 3 * MINUTE_MS;
/// Allows for the append itself, and for the difference between two nodes' clocks.
const SLACK_MS: i64 = MINUTE_MS;
/// How far back to search: first for an active group, then for any. The last adds the longest interval to `REFRESH_MS`.
const LOOKBACKS_MS: [i64; 2] = [2 * MINUTE_MS, REFRESH_MS + 10 * MINUTE_MS + SLACK_MS];

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<AppendHistory>(broker);
    rpc::register::<SearchHistory>(broker);
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct HistoryRecord {
    pub(super) group: String,
    pub(super) value: Bytes,
}

impl HistoryRecord {
    pub(super) fn new(group: &str, snapshot: &Snapshot) -> Self {
        let mut value = vec![VERSION];
        value.extend(postcard::to_vec(snapshot).expect("a snapshot has only numbers and sized lists"));
        Self { group: group.to_owned(), value: value.into() }
    }

    pub(super) fn size(&self) -> usize {
        size_of::<Self>() + self.group.len() + self.value.len()
    }
}

fn decode(value: &[u8]) -> Option<Snapshot> {
    postcard::from_bytes(value.strip_prefix(&[VERSION])?).ok()
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct AppendHistory {
    pub(super) records: Vec<HistoryRecord>,
}

impl Call for AppendHistory {
    type Response = ();
    const ID: CallId = CallId::Plain(121);
    const TIMEOUT: Option<Duration> = Some(rpc::routing::REQUEST_TIMEOUT);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<(), ServiceError> {
        let topic = broker.partitions.topic(OFFSET_HISTORY).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let partition = broker.partitions.replica(&topic, 0)?;
        check_writable(broker, &topic, &partition, Acks::All)?;

        // An internal topic may use the reserved space, but the offsets themselves need that more.
        if broker.node.lacks_space(topic.id(), 0) {
            return Err(ServiceError::new(ErrorCode::KafkaStorageError, "a disk is nearly full"));
        }

        let now_ms = broker.clock.now_ms();
        let mut batch = BatchBuilder::new(Codec::Zstd);
        for record in &self.records {
            batch.append(now_ms, Some(record.group.as_bytes()), Some(&record.value), &[]);
        }

        let (sender, committed) = oneshot::channel();
        partition.append(batch.build(), Acks::All, Completion::Once(sender));
        committed.await.map_err(|_| ReplicationError::NotLeader)??;
        Ok(())
    }
}

/// Finds a group's last snapshot at or before a time.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SearchHistory {
    pub(crate) group: String,
    pub(crate) time_ms: i64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Searched {
    pub(crate) snapshot: Option<Snapshot>,
    /// The time of the oldest record of any group.
    pub(crate) begins_ms: Option<i64>,
}

impl Call for SearchHistory {
    type Response = Searched;
    const ID: CallId = CallId::Plain(122);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Searched, ServiceError> {
        let topic = broker.partitions.topic(OFFSET_HISTORY).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let partition = broker.partitions.replica(&topic, 0)?;
        partition.confirm_leadership().await?;

        run_blocking(&partition, move |partition| {
            let mut snapshot = None;
            for lookback_ms in LOOKBACKS_MS {
                if snapshot.is_none() {
                    snapshot = self.scan(partition, self.time_ms.saturating_sub(lookback_ms).max(0))?;
                }
            }

            let first = require_ready(partition.offset_for_time(0, Isolation::ReadUncommitted)?)?;
            Ok(Searched { snapshot, begins_ms: first.map(|record| record.timestamp) })
        })
        .await
    }
}

impl SearchHistory {
    /// Searches the records that were appended from `from_ms` on. Of two snapshots of one time, the later record counts.
    fn scan(&self, partition: &Arc<Partition>, from_ms: i64) -> Result<Option<Snapshot>, ServiceError> {
        let first = require_ready(partition.offset_for_time(from_ms, Isolation::ReadUncommitted)?)?;
        let Some(mut offset) = first.map(|record| record.offset) else { return Ok(None) };
        let end_offset = partition.offsets()?.high_watermark;
        let until_ms = self.time_ms.saturating_add(MAX_DELAY_MS + SLACK_MS);

        let mut latest: Option<Snapshot> = None;
        while offset < end_offset {
            let (batches, next) = local_log::read(partition, offset, READ_BYTES, Isolation::ReadUncommitted)?;
            offset = next;

            for batch in &batches {
                if batch.max_timestamp() > until_ms {
                    return Ok(latest);
                }

                let visited = bounded::for_each(batch, |record| {
                    if let Ok(record) = record
                        && record.key == Some(self.group.as_bytes())
                        && let Some(snapshot) = record.value.and_then(decode)
                        && snapshot.time_ms <= self.time_ms
                        && latest.as_ref().is_none_or(|latest| latest.time_ms <= snapshot.time_ms)
                    {
                        latest = Some(snapshot);
                    }
                    ControlFlow::Continue(())
                });
                visited.map_err(corrupt)?;
            }
        }
        Ok(latest)
    }
}
