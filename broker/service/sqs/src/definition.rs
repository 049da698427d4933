//! An SQS queue's attributes, which are stored in the catalog of its topic.

use std::collections::BTreeMap;

pub use alluvium_config::sqs::{Attributes, Fifo, MAX_MESSAGE_BYTES, Redrive};
use alluvium_service_core::access::author::Author;
use bytes::Bytes;
use replication::metadata::MetadataImage;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The name of the catalog entry. Only job topics have other entries, and they cannot be SQS queues.
pub const ENTRY: &str = "/sqs";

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
    /// Who has set the redrive policy. From level 1 of the feature `route.version` on, it may follow the other fields.
    #[serde(skip)]
    pub(crate) author: Option<Author>,
}

impl Definition {
    pub fn of(image: &MetadataImage, topic: Uuid) -> Option<Self> {
        let (definition, rest) = postcard::take_from_bytes(image.catalog.get(topic, ENTRY)?).ok()?;
        Some(Self { author: postcard::from_bytes(rest).ok(), ..definition })
    }

    pub(crate) fn named(image: &MetadataImage, name: &str) -> Option<Self> {
        Self::of(image, image.topics.get(name)?.id)
    }

    pub fn encode(&self) -> Bytes {
        let encoded = match &self.author {
            Some(author) => postcard::to_vec(&(self, author)),
            None => postcard::to_vec(self),
        };
        encoded.expect("a definition can be encoded").into()
    }
}

/// The name of a queue's dead-letter queue. It decodes only the start of the definition.
pub(crate) fn dead_letter_queue<'a>(image: &'a MetadataImage, queue: &str) -> Option<&'a str> {
    postcard::from_bytes(image.catalog.get(image.topics.get(queue)?.id, ENTRY)?).ok()?
}

/// Who has set the redrive policy. This and [`with_author`] are free functions, so that front ends, which hold
/// definitions too, cannot call them.
pub fn author_of(definition: &Definition) -> Option<&Author> {
    definition.author.as_ref()
}

pub fn with_author(definition: &Definition, author: Option<Author>) -> Definition {
    Definition { author, ..definition.clone() }
}
