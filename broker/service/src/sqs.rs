//! SQS queues. Each is a topic, a share group of the same name, and a catalog entry of that topic with the queue's attributes.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use consumer_groups::assigned::PartitionId;
use replication::metadata::MetadataImage;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{broker::Broker, error::ServiceError, queues::calls::done};

/// The name of the catalog entry. Only job topics have other entries, and they cannot be SQS queues.
pub(crate) const ENTRY: &str = "/sqs";

/// The value of the catalog entry, encoded with `postcard`. It begins with the name of the dead-letter queue, which
/// `dead_letter_queue` reads alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    pub attributes: Attributes,
    pub tags: BTreeMap<String, String>,
    pub created_ms: i64,
    pub modified_ms: i64,
    /// Whether the topic existed before the queue, and so outlives it.
    pub is_adopted: bool,
}

/// Times are in seconds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    pub redrive: Option<Redrive>,
    /// The queues that may use this one for their dead letters. `None` allows all.
    pub allowed_sources: Option<Vec<String>>,
    pub visibility_timeout: u32,
    pub delay: u32,
    pub receive_wait: u32,
    /// `None` means the default: four days, or no limit on an adopted topic.
    pub retention: Option<u32>,
    pub max_message_bytes: u32,
    pub fifo: Option<Fifo>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redrive {
    pub queue: String,
    pub max_receives: i16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fifo {
    pub deduplicates_by_content: bool,
    pub deduplicates_per_group: bool,
    /// `FifoThroughputLimit`, which has no effect.
    pub is_limited_per_group: bool,
}

pub const MAX_MESSAGE_BYTES: u32 = 1 << 20;
const DEFAULT_RETENTION: u32 = 4 * 24 * 60 * 60;

impl Default for Attributes {
    fn default() -> Self {
        Self {
            redrive: None,
            allowed_sources: None,
            visibility_timeout: 30,
            delay: 0,
            receive_wait: 0,
            retention: None,
            max_message_bytes: MAX_MESSAGE_BYTES,
            fifo: None,
        }
    }
}

impl Definition {
    pub(crate) fn of(image: &MetadataImage, topic: Uuid) -> Option<Self> {
        postcard::from_bytes(image.catalog.get(topic, ENTRY)?).ok()
    }

    pub(crate) fn named(image: &MetadataImage, name: &str) -> Option<Self> {
        Self::of(image, image.topics.get(name)?.id)
    }

    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_stdvec(self).expect("a definition can be encoded").into()
    }

    /// After this many seconds, a message is deleted.
    pub fn retention(&self) -> Option<u32> {
        self.attributes.retention.or((!self.is_adopted).then_some(DEFAULT_RETENTION))
    }
}

pub(crate) fn dead_letter_queue<'a>(image: &'a MetadataImage, queue: &str) -> Option<&'a str> {
    postcard::from_bytes(image.catalog.get(image.topics.get(queue)?.id, ENTRY)?).ok()?
}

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
