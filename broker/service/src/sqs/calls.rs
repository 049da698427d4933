//! SQS's calls to other nodes.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::definition::ENTRY;
use crate::{broker::Broker, error::ServiceError, queues::calls::done};

/// These travel inside a `queues::calls::Call`, whose rules apply.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum SqsCall {
    /// Asks the controller to replace a definition, if it is still the `expected` one. Returns whether it was.
    Define { topic: Uuid, expected: Option<Bytes>, value: Option<Bytes> },
    /// Accepts records at the partition leader; see `Queue::accept_late`.
    Delete { partition: PartitionId, member: String, offsets: Vec<i64> },
    /// Finishes all records below `end` at the partition leader, also those that are locked.
    Purge { partition: PartitionId, end: i64 },
}

impl SqsCall {
    pub(crate) async fn handle(self, broker: &Arc<Broker>) -> Result<Bytes, ServiceError> {
        match self {
            Self::Define { topic, expected, value } => {
                let _guard = broker.node.controller_guard().await.ok_or(ErrorCode::NotController)?;
                let is_expected = move |current: Option<&Bytes>| current == expected.as_ref();
                Ok(done(broker.node.set_catalog_entry(topic, ENTRY.to_owned(), value, is_expected).await?))
            }
            Self::Delete { partition, member, offsets } => {
                crate::queues::named::change(broker, partition, |queue, _, now_ms| {
                    queue.accept_late(&member, &offsets, now_ms)
                })
                .await
                .map(done)
            }
            Self::Purge { partition, end } => {
                crate::queues::named::change(broker, partition, |queue, log, _| {
                    queue.purge_locked(end);
                    queue.purge(log.start..end.min(log.end).max(log.start));
                })
                .await
                .map(done)
            }
        }
    }
}
