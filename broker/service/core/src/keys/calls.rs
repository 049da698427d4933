//! The calls to the leader of an indexed partition.

use std::{ops::ControlFlow, sync::Arc};

use alluvium_formats::records::{bounded::memory_as_json, json::ProducedRecord};
use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};

use super::{
    Keys,
    checks::Conflict,
    entry::{self, Term},
    produce::{Placed, append_records},
};
use crate::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::local_log::run_blocking,
    rpc::{self, Call, CallId, record::WireRecord},
};

pub(super) fn register(broker: &mut Broker) {
    rpc::register::<AppendKeyed>(broker);
    rpc::register::<ReadKey>(broker);
}

impl From<WireRecord> for ProducedRecord {
    fn from(WireRecord { timestamp, key, value, headers, .. }: WireRecord) -> Self {
        Self { timestamp, key, value, headers, ..Self::default() }
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct AppendKeyed {
    pub(crate) partition: PartitionId,
    pub(crate) records: Vec<WireRecord>,
}

impl Call for AppendKeyed {
    /// The offset of each record, or the condition that did not hold.
    type Response = Result<Vec<Placed>, Conflict>;
    const ID: CallId = CallId::AroundPartition(19, 0);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Self::Response, ServiceError> {
        let topic =
            broker.partitions.topic_by_id(self.partition.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let records: Vec<_> = self.records.into_iter().map(ProducedRecord::from).collect();
        append_records(broker, (&topic, self.partition.index), &records).await
    }

    fn affinity(&self, _: &Broker) -> Option<PartitionId> {
        (self.records.len() == 1).then_some(self.partition)
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Page {
    pub records: Vec<WireRecord>,
    /// The offset of the key's last record, or -1.
    pub last: i64,
    /// Where the next page starts. It is above `last` if this is the last page.
    pub(crate) next: i64,
}

/// Reads a key's records from offset `from` on, or only its last one.
#[derive(Clone, Serialize, Deserialize)]
pub struct ReadKey {
    pub partition: PartitionId,
    pub key: Bytes,
    pub from: Option<i64>,
    pub limit: usize,
    pub max_bytes: usize,
}

impl Call for ReadKey {
    type Response = Page;
    const ID: CallId = CallId::AroundPartition(19, 1);

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Page, ServiceError> {
        let Self { partition, key, from, limit, mut max_bytes } = self;
        let indexed = broker.state::<Keys>().open(broker, partition)?;
        indexed.synchronize().await?;

        let hash = indexed.hash(Term::Key(&key));
        let last = indexed.last(&[hash]).await?[0].map_or(-1, |entry| entry.offset);
        let from = from.unwrap_or(last).max(0);
        let mut offsets = indexed.range(hash, from, limit).await?;
        // Leave out what was appended after the lookup of `last`.
        offsets.retain(|offset| *offset <= last);

        let read = run_blocking(&indexed.partition, move |partition| {
            let next = offsets.last().map_or(from.max(last + 1), |offset| offset + 1);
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
        read.await
    }
}
