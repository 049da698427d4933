//! The sources and the target topic of `topic copy`, and the checks that they can be used.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use alluvium_client::{
    Access, Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{ErrorCode, messages::metadata::MetadataTopic};
use futures_util::future::try_join;
use log_store::config::LogConfig;
use uuid::Uuid;

use super::{NAME_PREFIX, clusters::Clusters};
use crate::commands::{
    consume::select_topics,
    topic::named::{has_wildcard, matches_pattern},
};

pub(super) struct Topic {
    pub(super) client: Arc<Client>,
    pub(super) name: Arc<str>,
    pub(super) id: Uuid,
    pub(super) partition_count: i32,
}

impl Topic {
    fn of(client: &Arc<Client>, metadata: &MetadataTopic) -> Self {
        Self {
            client: Arc::clone(client),
            name: metadata.name.as_deref().unwrap_or_default().into(),
            id: metadata.topic_id,
            partition_count: i32::try_from(metadata.partitions.len()).unwrap_or(i32::MAX),
        }
    }

    async fn check_unchanged(&self) -> Result<(), Failure> {
        for current in self.client.metadata(Some(std::slice::from_ref(&self.name))).await?.topics {
            let is_missing = current.error_code == ErrorCode::UnknownTopicOrPartition.number();
            if is_missing || (current.error_code == 0 && current.topic_id != self.id) {
                let message = format!("topic '{}' was deleted during the copy", self.name);
                return Err(Failure::local(Exit::NotFound, "TOPIC_DELETED", &*self.name, message));
            }
        }
        Ok(())
    }

    pub(super) fn partition(&self, partition: i32) -> TopicPartition {
        TopicPartition { topic: Arc::clone(&self.name), partition }
    }
}

pub(super) struct Topics {
    pub(super) source: Topic,
    pub(super) target: Topic,
    /// The result of `Client::produce_config`.
    pub(super) target_config: LogConfig,
}

impl Topics {
    /// Fails if a topic is missing, or the user lacks a permission on it.
    pub(super) async fn describe(
        clusters: &Clusters<'_>,
        source: &str,
        target: &str,
    ) -> Result<Self, Failure> {
        let denied = |operation, topic| denied(source, target, operation, &format!("topic:{topic}"));

        let source_metadata = clusters.source.metadata_with_access(source).await?;
        if !Access::Read.is_granted(&source_metadata) {
            return Err(denied("read", source));
        }
        check_error_code(&source_metadata, source)?;

        let target_metadata = clusters.target.metadata_with_access(target).await?;
        if !Access::Write.is_granted(&target_metadata) {
            return Err(denied("write", target));
        }
        if !Access::Read.is_granted(&target_metadata) {
            return Err(denied("read", target));
        }
        if let Err(failure) = check_error_code(&target_metadata, target) {
            let is_missing = target_metadata.error_code == ErrorCode::UnknownTopicOrPartition.number();
            let count = source_metadata.partitions.len();
            let create = format!("alluvium topic create {target} -p {count}{}", clusters.target_flag);
            return Err(if is_missing { failure.hint(create) } else { failure });
        }
        if target_metadata.is_internal {
            return Err(Failure::usage("TARGET", format!("'{target}' is an internal topic")));
        }

        let target_config = match clusters.target.produce_config(target).await {
            Err(failure) if failure.exit() == Exit::Denied => return Err(denied("describe-configs", target)),
            config => config?,
        };
        Ok(Self {
            source: Topic::of(&clusters.source, &source_metadata),
            target: Topic::of(&clusters.target, &target_metadata),
            target_config,
        })
    }

    /// Fails if a topic has been deleted, even if another has its name now. Requests name topics only by name.
    pub(super) async fn check_unchanged(&self) -> Result<(), Failure> {
        try_join(self.source.check_unchanged(), self.target.check_unchanged()).await.map(drop)
    }

    /// The offsets that each partition of `topic` holds.
    pub(super) async fn watermarks(&self, topic: &Topic) -> Result<BTreeMap<i32, Range<i64>>, Failure> {
        let partitions: Vec<_> = (0..topic.partition_count).map(|index| topic.partition(index)).collect();
        let watermarks = topic.client.watermarks(&partitions).await?;
        Ok(watermarks
            .into_iter()
            .map(|(partition, (start, end))| (partition.partition, start..end))
            .collect())
    }
}

/// Splits the arguments into the sources' names and patterns, and the target.
pub(super) fn split_target(given: &[String], may_be_apart: bool) -> Result<(&[String], &str), Failure> {
    let Some((target, patterns)) = given.split_last().filter(|(_, patterns)| !patterns.is_empty()) else {
        let failure = Failure::usage("TARGET", "a copy needs a source and a target");
        return Err(failure.hint("alluvium topic copy SOURCE... TARGET"));
    };

    if has_wildcard(std::slice::from_ref(target)) {
        let message = format!("the last argument is the target, and cannot be a pattern: '{target}'");
        return Err(Failure::usage("TARGET", message).hint("add the name of the topic to write"));
    }
    if !may_be_apart && patterns.contains(target) {
        return Err(copy_to_itself(target));
    }
    Ok((patterns, target.as_str()))
}

fn copy_to_itself(target: &str) -> Failure {
    Failure::usage("TARGET", format!("'{target}' is both the source and the target"))
        .hint("to read its records again, alluvium group seek GROUP --to POSITION")
}

/// The topics that `consume` would read, without the target. Fails if a pattern matches no other topic.
pub(super) async fn select_sources(
    clusters: &Clusters<'_>,
    patterns: &[String],
    target: &str,
) -> Result<Vec<Arc<str>>, Failure> {
    let mut sources = select_topics(&clusters.source, patterns).await?;
    if clusters.are_same {
        if patterns.iter().any(|pattern| pattern == target) {
            return Err(copy_to_itself(target));
        }
        sources.retain(|source| **source != *target);
    }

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

fn check_error_code(topic: &MetadataTopic, name: &str) -> Result<(), Failure> {
    if topic.error_code == 0 {
        return Ok(());
    }
    Err(kafka_failure(topic.error_code, name, &format!("topic '{name}'"), None))
}
