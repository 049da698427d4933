//! The sources and the target topic of `topic copy`, and the checks that they can be used.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::metadata::{MetadataRequest, MetadataRequestTopic, MetadataTopic, OPERATIONS_NOT_ASKED},
};
use log_store::config::LogConfig;
use uuid::Uuid;

use super::NAME_PREFIX;
use crate::commands::{
    consume::select_topics,
    topic::named::{has_wildcard, matches_pattern},
};

/// Bits of `topic_authorized_operations`.
const READ: i32 = 1 << 3;
const WRITE: i32 = 1 << 4;

pub(super) struct Topic {
    pub(super) name: Arc<str>,
    pub(super) id: Uuid,
    pub(super) partition_count: i32,
}

impl Topic {
    fn of(metadata: &MetadataTopic) -> Self {
        Self {
            name: metadata.name.as_deref().unwrap_or_default().into(),
            id: metadata.topic_id,
            partition_count: i32::try_from(metadata.partitions.len()).unwrap_or(i32::MAX),
        }
    }

    pub(super) fn partition(&self, partition: i32) -> TopicPartition {
        TopicPartition { topic: Arc::clone(&self.name), partition }
    }
}

pub(super) struct Topics {
    pub(super) client: Arc<Client>,
    pub(super) source: Topic,
    pub(super) target: Topic,
    /// The result of `Client::produce_config`.
    pub(super) target_config: LogConfig,
}

impl Topics {
    /// Fails if a topic is missing, or the user lacks a permission on it.
    pub(super) async fn describe(client: Arc<Client>, source: &str, target: &str) -> Result<Self, Failure> {
        let denied = |operation, topic| denied(source, target, operation, &format!("topic:{topic}"));

        let source_metadata = metadata_of(&client, source).await?;
        if !allows(&source_metadata, READ) {
            return Err(denied("read", source));
        }
        check_error_code(&source_metadata, source)?;

        let target_metadata = metadata_of(&client, target).await?;
        if !allows(&target_metadata, WRITE) {
            return Err(denied("write", target));
        }
        if !allows(&target_metadata, READ) {
            return Err(denied("read", target));
        }
        if let Err(failure) = check_error_code(&target_metadata, target) {
            let is_missing = target_metadata.error_code == ErrorCode::UnknownTopicOrPartition.number();
            let create = format!("alluvium topic create {target} -p {}", source_metadata.partitions.len());
            return Err(if is_missing { failure.hint(create) } else { failure });
        }
        if target_metadata.is_internal {
            return Err(Failure::usage("TARGET", format!("'{target}' is an internal topic")));
        }

        let target_config = match client.produce_config(target).await {
            Err(failure) if failure.exit() == Exit::Denied => return Err(denied("describe-configs", target)),
            config => config?,
        };
        Ok(Self {
            client,
            source: Topic::of(&source_metadata),
            target: Topic::of(&target_metadata),
            target_config,
        })
    }

    /// Fails if a topic has been deleted, even if another has its name now. Requests name topics only by name.
    pub(super) async fn check_unchanged(&self) -> Result<(), Failure> {
        let names = [Arc::clone(&self.source.name), Arc::clone(&self.target.name)];
        for current in self.client.metadata(Some(&names)).await?.topics {
            let is_source = current.name.as_deref() == Some(&*self.source.name);
            let topic = if is_source { &self.source } else { &self.target };

            let is_missing = current.error_code == ErrorCode::UnknownTopicOrPartition.number();
            if is_missing || (current.error_code == 0 && current.topic_id != topic.id) {
                let message = format!("topic '{}' was deleted during the copy", topic.name);
                return Err(Failure::local(Exit::NotFound, "TOPIC_DELETED", &*topic.name, message));
            }
        }
        Ok(())
    }

    /// The offsets that each partition of `topic` holds.
    pub(super) async fn watermarks(&self, topic: &Topic) -> Result<BTreeMap<i32, Range<i64>>, Failure> {
        let partitions: Vec<_> = (0..topic.partition_count).map(|index| topic.partition(index)).collect();
        let watermarks = self.client.watermarks(&partitions).await?;
        Ok(watermarks
            .into_iter()
            .map(|(partition, (start, end))| (partition.partition, start..end))
            .collect())
    }
}

/// Splits the arguments into the sources' names and patterns, and the target.
pub(super) fn split_target(given: &[String]) -> Result<(&[String], &str), Failure> {
    let Some((target, patterns)) = given.split_last().filter(|(_, patterns)| !patterns.is_empty()) else {
        let failure = Failure::usage("TARGET", "a copy needs a source and a target");
        return Err(failure.hint("alluvium topic copy SOURCE... TARGET"));
    };

    if has_wildcard(std::slice::from_ref(target)) {
        let message = format!("the last argument is the target, and cannot be a pattern: '{target}'");
        return Err(Failure::usage("TARGET", message).hint("add the name of the topic to write"));
    }
    if patterns.contains(target) {
        let message = format!("'{target}' is both the source and the target");
        let hint = "to read its records again, alluvium group seek GROUP --to POSITION";
        return Err(Failure::usage("TARGET", message).hint(hint));
    }
    Ok((patterns, target.as_str()))
}

/// The topics that `consume` would read, without the target. Fails if a pattern matches no other topic.
pub(super) async fn select_sources(
    client: &Client,
    patterns: &[String],
    target: &str,
) -> Result<Vec<Arc<str>>, Failure> {
    let mut sources = select_topics(client, patterns).await?;
    sources.retain(|source| **source != *target);

    for pattern in patterns {
        if !sources.iter().any(|source| matches_pattern(pattern, source)) {
            let message = format!("no topic matches '{pattern}', except the target");
            return Err(Failure::local(Exit::NotFound, "NO_SUCH_TOPIC", pattern, message));
        }
    }
    Ok(sources)
}

/// The error for a missing permission. Its hint lists all that a copy needs.
pub(super) fn denied(source: &str, target: &str, operation: &str, resource: &str) -> Failure {
    let code = if resource.starts_with("topic:") {
        ErrorCode::TopicAuthorizationFailed
    } else if resource.starts_with("group:") {
        ErrorCode::GroupAuthorizationFailed
    } else {
        ErrorCode::TransactionalIdAuthorizationFailed
    };

    let message = format!("the copy needs the permission {operation} on {resource}");
    Failure::kafka(code.number(), resource, message).hint(format!(
        "grant read on topic:{source}; read, write and describe-configs on topic:{target}; read on \
         'group:{NAME_PREFIX}*'; and write on 'transactional-id:{NAME_PREFIX}*'"
    ))
}

async fn metadata_of(client: &Client, name: &str) -> Result<MetadataTopic, Failure> {
    let request = MetadataRequest {
        topics: Some(vec![MetadataRequestTopic { name: Some(Str::from(name)), ..Default::default() }]),
        allow_auto_topic_creation: false,
        include_topic_authorized_operations: true,
        ..Default::default()
    };
    Ok(client.request(&request).await?.topics.pop().unwrap_or_default())
}

/// False only if the metadata shows that the operation is denied.
fn allows(topic: &MetadataTopic, operation: i32) -> bool {
    if topic.error_code != 0 {
        return topic.error_code != ErrorCode::TopicAuthorizationFailed.number();
    }
    let operations = topic.topic_authorized_operations;
    operations == OPERATIONS_NOT_ASKED || operations & operation != 0
}

fn check_error_code(topic: &MetadataTopic, name: &str) -> Result<(), Failure> {
    if topic.error_code == 0 {
        return Ok(());
    }
    Err(kafka_failure(topic.error_code, name, &format!("topic '{name}'"), None))
}
