//! The calls to the leader of an indexed partition. They travel inside a `queues::calls::Call`, whose rules apply.

use std::{ops::ControlFlow, sync::Arc};

use alluvium_formats::records::{bounded::memory_as_json, json::ProducedRecord};
use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};

use super::{
    Keys,
    entry::{self, Term},
    produce::append_records,
};
use crate::{
    broker::Broker, error::ServiceError, partitions::local_log::run_blocking, queues::calls::done,
    rpc::record::WireRecord,
};

impl From<WireRecord> for ProducedRecord {
    fn from(WireRecord { timestamp, key, value, headers, .. }: WireRecord) -> Self {
        Self { timestamp, key, value, headers, ..Self::default() }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum KeyCall {
    /// Returns `Result<Vec<Placed>, Conflict>`.
    Append(Vec<WireRecord>),
    /// Reads a key's records from offset `from` on, or only its last one. Returns a `Page`.
    Read { key: Bytes, from: Option<i64>, limit: usize, max_bytes: usize },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Page {
    pub(crate) records: Vec<WireRecord>,
    /// The offset of the key's last record, or -1.
    pub(crate) last: i64,
    /// Where the next page starts. It is above `last` if this is the last page.
    pub(crate) next: i64,
}

impl KeyCall {
    pub(crate) async fn handle(self, broker: &Arc<Broker>, id: PartitionId) -> Result<Bytes, ServiceError> {
        match self {
            Self::Append(records) => {
                let topic = broker.partitions.topic_by_id(id.0).ok_or(ErrorCode::UnknownTopicId)?;
                let records = Vec::from_iter(records.into_iter().map(ProducedRecord::from));
                append_records(broker, (&topic, id.1), &records).await.map(done)
            }
            Self::Read { key, from, limit, mut max_bytes } => {
                let indexed = broker.state::<Keys>().open(broker, id)?;
                indexed.synchronize().await?;
                let hash = indexed.hash(Term::Key(&key));
                let last = indexed.last(&[hash]).await?[0].map_or(-1, |it| it.offset);
                let from = from.unwrap_or(last).max(0);
                let mut offsets = indexed.range(hash, from, limit).await?;
                // Leave out what was appended after the lookup of `last`.
                offsets.retain(|it| *it <= last);
                let read = run_blocking(&indexed.partition, move |partition| {
                    let next = offsets.last().map_or(from.max(last + 1), |it| it + 1);
                    let mut page = Page { records: Vec::new(), last, next };
                    entry::visit(partition, &offsets, |record| {
                        max_bytes = max_bytes.saturating_sub(memory_as_json(&record));
                        page.records.push(record.into());
                        if max_bytes > 0 {
                            return ControlFlow::Continue(());
                        }
                        page.next = record.offset + 1;
                        ControlFlow::Break(())
                    })?;
                    Ok(page)
                });
                read.await.map(done)
            }
        }
    }
}
