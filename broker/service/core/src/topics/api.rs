//! Topic and cluster metadata, and the creation and deletion of topics, partitions and records.
//!
//! An operation on several topics lists the unauthorized topics last in its results.

mod claim;
mod cluster;
pub mod create;
pub mod create_partitions;
pub mod delete;
pub mod delete_records;
pub(super) mod handover;
pub mod metadata;
pub mod mutation;
mod pagination;
mod remote;

use std::sync::Arc;

pub use alluvium_config::topic_names::name_error;
use alluvium_protocol::{ErrorCode, Str};
pub use cluster::{
    BrokerDescription, ClusterDescription, ClusterQuery, ClusterStatus, NodeStatus, cluster_status,
    describe_cluster,
};
pub use create::{CreatedTopic, TopicDetails, TopicSpec, create, create_topics};
pub use create_partitions::{NewPartitions, create_partitions, grow};
pub use delete::{delete, delete_topics};
pub use delete_records::{LogStartOffsets, delete_records, trim};
use futures_util::FutureExt;
pub use handover::await_new_leaders;
pub use metadata::{
    Metadata, MetadataQuery, MetadataVersion, PartitionMetadata, TopicMetadata, all_metadata, describe, list,
    may_describe_all_topics, metadata,
};
pub use mutation::{MutationOptions, Mutations};
pub use pagination::{PageCursor, TopicPage, describe_topic_partitions};
use uuid::Uuid;

pub use crate::items::Results;
use crate::{access::AccessCheck, caller::Caller, error::ServiceError};
pub use crate::{health::Check, partitions::Topic};

/// Identifies a topic by name or by ID. An absent ID is nil.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct TopicRef {
    pub name: Option<Str>,
    pub id: Uuid,
}

impl TopicRef {
    pub fn named(name: Str) -> Self {
        Self { name: Some(name), id: Uuid::nil() }
    }
}

/// Looks up a topic, requiring DESCRIBE on it. With `auto_create`, a missing topic is created as it would be for a
/// Kafka producer. Reports a topic as missing only if the controller confirms that, because clients do not retry it.
pub async fn find(caller: &Caller, name: &str, auto_create: bool) -> Result<Arc<Topic>, ServiceError> {
    let Caller { broker, context } = caller;
    let with_name = |error: ServiceError| error.of(format_args!("topic '{name:.250}'"));
    AccessCheck::new(broker, context).describes(name).map_err(|code| with_name(code.into()))?;
    if let Some(topic) = broker.partitions.topic(name) {
        return Ok(topic);
    }
    if auto_create && broker.config().auto_create_topics {
        metadata::auto_create(caller, name).boxed().await.map_err(with_name)?;
    } else if name_error(name).is_none() {
        caller.confirm_metadata().boxed().await.map_err(with_name)?;
    }
    let unknown = || ServiceError::new(ErrorCode::UnknownTopicOrPartition, "there is no such topic");
    broker.partitions.topic(name).ok_or_else(|| with_name(unknown()))
}
