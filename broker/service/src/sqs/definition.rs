//! An SQS queue's attributes, which are stored in the catalog of its topic.

use std::collections::BTreeMap;

use bytes::Bytes;
use replication::metadata::MetadataImage;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::access::author::Author;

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
    /// Who has set the redrive policy. From `route.version` 1 on, it may follow the other fields.
    #[serde(skip)]
    pub(crate) author: Option<Author>,
}

impl Definition {
    pub(crate) fn of(image: &MetadataImage, topic: Uuid) -> Option<Self> {
        let (definition, rest) = postcard::take_from_bytes(image.catalog.get(topic, ENTRY)?).ok()?;
        Some(Self { author: postcard::from_bytes(rest).ok(), ..definition })
    }

    pub(crate) fn named(image: &MetadataImage, name: &str) -> Option<Self> {
        Self::of(image, image.topics.get(name)?.id)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let encoded = match &self.author {
            Some(author) => postcard::to_vec(&(self, author)),
            None => postcard::to_vec(self),
        };
        encoded.expect("a definition can be encoded").into()
    }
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
    /// After this time, a message is deleted. There is no limit unless a client sets one.
    pub retention: Option<u32>,
    pub max_message_bytes: u32,
    pub fifo: Option<Fifo>,
}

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

pub(crate) fn dead_letter_queue<'a>(image: &'a MetadataImage, queue: &str) -> Option<&'a str> {
    postcard::from_bytes(image.catalog.get(image.topics.get(queue)?.id, ENTRY)?).ok()?
}
