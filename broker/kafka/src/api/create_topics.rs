//! CreateTopics (19), versions 0 to 7. Each topic succeeds or fails independently. Success means that every partition
//! is available.
//!
//! - A partition count or replication factor of -1 selects the broker default (KIP-464). With a manual assignment, both
//!   must be -1.
//! - The response includes the configs from v5 (KIP-525) and the topic ID from v7 (KIP-516).
//! - A request for more than `MOST_PARTITIONS` partitions in total is rejected entirely.
//! - A topic that is not ready within `timeout_ms` gets REQUEST_TIMED_OUT, but its creation continues.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::create_topics::{
        CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest,
        CreateTopicsResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    topics,
    topics::MOST_PARTITIONS,
};
use log_store::config::normalized;
use replication::metadata::{MetadataError, NewTopic};

use super::describe_configs;

/// Error code and message for a rejected topic.
type Refusal = (ErrorCode, String);

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let mut named = HashMap::new();
    for topic in &request.topics {
        *named.entry(topic.name.clone()).or_insert(0) += 1;
    }
    let asked: i64 = request.topics.iter().map(|topic| requested_partitions(broker, topic)).sum();
    let mut answered = HashSet::new();
    let mut results = Vec::new();
    let mut accepted = Vec::new();
    for topic in &request.topics {
        if !answered.insert(topic.name.clone()) {
            continue;
        }
        let checked = if asked > MOST_PARTITIONS {
            Err((
                ErrorCode::PolicyViolation,
                format!(
                    "{asked} partitions in one request exceed the maximum of {MOST_PARTITIONS}; split the request"
                ),
            ))
        } else if named[&topic.name] > 1 {
            Err((ErrorCode::InvalidRequest, "duplicate topic in the request".to_owned()))
        } else {
            check(broker, topic)
        };
        match checked {
            Ok(new) => accepted.push(new),
            Err(refusal) => results.push(refused(topic.name.clone(), refusal)),
        }
    }
    results.extend(create(broker, accepted, &request).await);
    if context.version < 1 {
        results.iter_mut().for_each(|result| result.error_message = None);
    }
    CreateTopicsResponse { throttle_time_ms: 0, topics: results }
}

pub(super) fn requested_partitions(broker: &Broker, topic: &CreatableTopic) -> i64 {
    if !topic.assignments.is_empty() {
        return topic.assignments.len() as i64;
    }
    match topic.num_partitions {
        -1 => i64::from(broker.config.num_partitions),
        partitions => i64::from(partitions.max(0)),
    }
}

/// Runs the checks that do not depend on the other topics in the request.
fn check(broker: &Broker, topic: &CreatableTopic) -> Result<NewTopic, Refusal> {
    if let Some(reason) = topics::creation_error(&topic.name) {
        return Err((ErrorCode::InvalidTopicException, reason));
    }
    let image = broker.node.metadata();
    if image.topics.contains_key(topic.name.as_str()) {
        return Err((ErrorCode::TopicAlreadyExists, format!("Topic '{}' already exists.", topic.name)));
    }
    let partitions = if topic.assignments.is_empty() {
        assign_replicas(broker, topic)?
    } else {
        manual_assignment(broker, topic)?
    };
    let mut configs = BTreeMap::new();
    for config in &topic.configs {
        let Some(value) = &config.value else {
            return Err((ErrorCode::InvalidConfig, format!("'{}' has no value", config.name)));
        };
        configs.insert(config.name.to_string(), value.to_string());
    }
    let configs = normalized(&configs).map_err(|error| (ErrorCode::InvalidConfig, error.to_string()))?;
    Ok(NewTopic {
        name: topic.name.to_string(),
        partitions,
        configs,
        is_pinned: !topic.assignments.is_empty(),
    })
}

/// Spreads replicas over the brokers, using the requested partition count and replication factor.
fn assign_replicas(broker: &Broker, topic: &CreatableTopic) -> Result<Vec<Vec<i32>>, Refusal> {
    let count = match topic.num_partitions {
        -1 => broker.config.num_partitions,
        count if count > 0 => count,
        count => {
            return Err((
                ErrorCode::InvalidPartitions,
                format!("{count} partitions: the number must be above 0, or -1 for the default"),
            ));
        }
    };
    let image = broker.node.metadata();
    let factor = match topic.replication_factor {
        -1 => topics::default_factor(broker),
        factor if factor > 0 => factor,
        factor => {
            return Err((
                ErrorCode::InvalidReplicationFactor,
                format!("replication factor {factor}: it must be above 0, or -1 for the default"),
            ));
        }
    };
    topics::place(&topics::takers(broker, factor), image.topics.len(), count, factor)
        .map_err(|error| (error.code(), error.to_string()))
}

/// Validates and returns the replica assignment given in the request.
fn manual_assignment(broker: &Broker, topic: &CreatableTopic) -> Result<Vec<Vec<i32>>, Refusal> {
    if topic.num_partitions != -1 || topic.replication_factor != -1 {
        return Err((
            ErrorCode::InvalidRequest,
            "the partition count and replication factor must be -1 when a replica assignment is given"
                .to_owned(),
        ));
    }
    let refuse = |reason: String| Err((ErrorCode::InvalidReplicaAssignment, reason));
    let mut assignments: Vec<_> = topic.assignments.iter().collect();
    assignments.sort_by_key(|assignment| assignment.partition_index);
    let image = broker.node.metadata();
    let mut partitions = Vec::with_capacity(assignments.len());
    for (expected, assignment) in (0..).zip(assignments) {
        let replicas = &assignment.broker_ids;
        if assignment.partition_index != expected {
            return refuse(format!(
                "partitions must be numbered consecutively from 0; {expected} is missing or duplicated"
            ));
        }
        if replicas.is_empty() || replicas.iter().collect::<HashSet<_>>().len() != replicas.len() {
            return refuse(format!(
                "the replica list of partition {expected} is empty or has a duplicate broker"
            ));
        }
        if let Some(unknown) = replicas.iter().find(|id| !image.brokers.contains_key(id)) {
            return refuse(format!("there is no broker {unknown}"));
        }
        if partitions.first().is_some_and(|first: &Vec<i32>| first.len() != replicas.len()) {
            return refuse("all partitions must have the same number of replicas".to_owned());
        }
        partitions.push(replicas.clone());
    }
    Ok(partitions)
}

/// Creates the validated topics in one batch, waiting at most the request timeout.
async fn create(
    broker: &Arc<Broker>,
    accepted: Vec<NewTopic>,
    request: &CreateTopicsRequest,
) -> Vec<CreatableTopicResult> {
    if accepted.is_empty() {
        return Vec::new();
    }
    let validate_only = request.validate_only;
    // Spawn a task so that creation continues if the client disconnects or the request times out.
    let creation = tokio::spawn({
        let (broker, accepted) = (Arc::clone(broker), accepted.clone());
        async move { topics::create_within_limits(&broker, accepted, validate_only).await }
    });
    let limit = Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0));
    let created = tokio::time::timeout(limit, creation).await;
    let Ok(Ok(created)) = created else {
        let reason = "timed out; topic creation continues in the background";
        let late = accepted.into_iter();
        return late
            .map(|new| refused(Str::from(new.name), (ErrorCode::RequestTimedOut, reason.to_owned())))
            .collect();
    };
    let results = accepted.into_iter().zip(created);
    results
        .map(|(new, created)| match created {
            Ok(info) => {
                let configs = describe_configs::topic_entries(broker, &new.configs, None).into_iter();
                CreatableTopicResult {
                    topic_id: if validate_only { uuid::Uuid::nil() } else { info.id },
                    num_partitions: i32::try_from(new.partitions.len()).unwrap_or(i32::MAX),
                    replication_factor: new.partitions.first().map_or(1, |replicas| replicas.len() as i16),
                    configs: Some(
                        configs
                            .map(|entry| CreatableTopicConfigs {
                                name: entry.name,
                                value: entry.value,
                                read_only: false,
                                config_source: entry.source as i8,
                                is_sensitive: false,
                            })
                            .collect(),
                    ),
                    name: Str::from(new.name),
                    ..CreatableTopicResult::default()
                }
            }
            Err(MetadataError::TopicExists(name)) => {
                let reason = format!("Topic '{name}' already exists.");
                refused(Str::from(name), (ErrorCode::TopicAlreadyExists, reason))
            }
            Err(error) => refused(Str::from(new.name), (error.code(), error.to_string())),
        })
        .collect()
}

fn refused(name: Str, (error, reason): Refusal) -> CreatableTopicResult {
    CreatableTopicResult {
        name,
        error_code: error.number(),
        error_message: Some(Str::from(reason)),
        configs: Some(Vec::new()),
        ..CreatableTopicResult::default()
    }
}
