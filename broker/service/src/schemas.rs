//! Hosts the schema registry, whose state is a compacted topic with one partition.
//!
//! ```text
//! follower     every node reads the topic from its leader into an image, from the first use on
//! writer       the leader decides one change at a time, on an image of its whole log
//! validation   checks produced records against the image
//! decoding     shows consumed records as JSON
//! ```
//! Only a topic with `schema.registry.owner=true` is written. Any other belongs to an outside registry, and is only read.

pub mod api;
pub(crate) mod calls;
pub(crate) mod decoding;
mod follower;
mod threads;
pub(crate) mod validation;
mod writer;

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use alluvium_schemas::registry::Image;
use uuid::Uuid;

use self::{follower::Follower, threads::Threads};
pub(crate) use self::{
    follower::{current, current_within},
    writer::change,
};
use crate::{broker::Broker, error::ServiceError, partitions::Topic};

pub(crate) const OWNED: &str = "the topic belongs to the schema registry (schema.registry.owner)";

#[derive(Default)]
pub(crate) struct Schemas {
    follower: Follower,
    /// Held from a decision until its records are committed or lost.
    writing: Arc<tokio::sync::Mutex<()>>,
    /// Separate threads, so that a slow comparison of schemas delays neither producers nor loading.
    loading: Threads,
    pub(crate) parsing: Threads,
    validating: Threads,
    decoding: Threads,
}

impl Schemas {
    /// The image as far as this node knows it. `None` before the first use.
    pub(crate) fn known(&self) -> Option<Arc<Image>> {
        self.follower.loaded.load().as_ref().map(|it| Arc::clone(&it.image))
    }
}

pub(crate) fn topic_name(broker: &Broker) -> &str {
    &broker.config.values["kafkastore.topic"].0
}

/// The registry's topic. A missing one is confirmed with the controller.
pub(crate) async fn topic(broker: &Broker) -> Result<Option<Arc<Topic>>, ServiceError> {
    if broker.partitions.topic(topic_name(broker)).is_none() {
        broker.node.confirmed_metadata().await?;
    }
    Ok(broker.partitions.topic(topic_name(broker)))
}

/// Under another name, the topic is a mirror's copy with the settings of the original.
pub(crate) fn is_owned(broker: &Broker, topic: &Topic) -> bool {
    topic.config.schemas.is_owned && **topic.name() == *topic_name(broker)
}

pub(crate) fn require_unowned(broker: &Broker, topic: Uuid) -> Result<(), ServiceError> {
    match broker.partitions.topic_by_id(topic).is_some_and(|it| is_owned(broker, &it)) {
        true => Err(ServiceError::new(ErrorCode::PolicyViolation, OWNED)),
        false => Ok(()),
    }
}
