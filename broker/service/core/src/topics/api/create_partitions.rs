//! Adds partitions to existing topics.

use std::{collections::HashSet, sync::Arc};

use alluvium_config::topic_names;
use alluvium_protocol::{ErrorCode, Str};
use replication::{
    NodeId,
    metadata::{
        TopicInfo,
        access::acl::{Operation::Alter, ResourceType::Topic},
    },
};
use tokio::time::Instant;

use super::{MutationOptions, Mutations, Results, mutation, remote};
use crate::{
    access::AccessCheck,
    broker::Broker,
    caller::Caller,
    context::Context,
    error::ServiceError,
    items::{deadline_after, occurrences, single, split_denied, truncated, with_api},
    rpc::kafka::on_controller,
    tasks,
    topics::{self, MAX_PARTITIONS, creation, ownership::require_unowned},
};

pub struct NewPartitions {
    pub name: Str,
    /// The topic's total partition count after the addition.
    pub count: i32,
    /// The replicas of each added partition. With `None`, the controller assigns the replicas.
    pub assignments: Option<Vec<Vec<NodeId>>>,
}

/// Adds partitions to one topic until it has `count`.
pub async fn grow(caller: &Caller, name: &str, count: i32, validate_only: bool) -> Result<(), ServiceError> {
    let topics = vec![NewPartitions { name: truncated(name), count, assignments: None }];
    let operation = |Caller { broker, context }| async move {
        single(
            create_partitions(&broker, &context, topics, validate_only, MutationOptions::default())
                .await
                .results,
        )
    };
    with_api(caller, "CreatePartitions", 3).run(operation).await
}

/// Requires ALTER on each topic. Success means that every partition is available.
pub async fn create_partitions(
    broker: &Arc<Broker>,
    context: &Context,
    topics: Vec<NewPartitions>,
    validate_only: bool,
    options: MutationOptions,
) -> Mutations<Str> {
    let access = AccessCheck::new(broker, context);
    let authorize = |topic: &NewPartitions| {
        access.require(Alter, (Topic, &topic.name))?;
        let current = access.partitions_of(&topic.name);
        let added = if validate_only { None } else { current.map(|count| i64::from(topic.count) - count) };
        mutation::charge(&access, added, options.strict_quota)
    };
    let (topics, denied) = split_denied(topics, |topic| topic.name.clone(), authorize);

    let request = || remote::create_partitions(&topics, validate_only, options.timeout_ms);
    let local = create_locally(broker, &topics, validate_only, options.timeout_ms);
    let mut results = on_controller(broker, context, request, remote::created_partitions, local).await;
    results.extend(denied);
    Mutations { results, throttle_time_ms: access.mutation_throttle_ms() }
}

async fn create_locally(
    broker: &Arc<Broker>,
    topics: &[NewPartitions],
    validate_only: bool,
    timeout_ms: i32,
) -> Results<Str> {
    let deadline = deadline_after(timeout_ms);
    let mut counts = occurrences(topics.iter().map(|topic| &topic.name));
    let mut results = Vec::new();
    for topic in topics {
        let result = match counts.remove(&topic.name) {
            // A topic listed twice gets only one result.
            None => continue,
            Some(2..) => Err(ServiceError::invalid("duplicate topic in the request")),
            Some(_) => add(broker, topic, validate_only, deadline).await,
        };
        results.push((topic.name.clone(), result));
    }
    results
}

async fn add(
    broker: &Arc<Broker>,
    topic: &NewPartitions,
    validate_only: bool,
    deadline: Instant,
) -> Result<(), ServiceError> {
    let image = broker.node.metadata();
    let info = image.topics.get(topic.name.as_str()).ok_or_else(|| {
        ServiceError::new(ErrorCode::UnknownTopicOrPartition, format!("there is no topic '{}'", topic.name))
    })?;
    if broker.partitions.topic_by_id(info.id).is_some_and(|local| local.config.has_key_index) {
        let reason = "a topic with a key index cannot get more partitions, because its keys would move";
        return Err(ServiceError::new(ErrorCode::InvalidPartitions, reason));
    }
    // The schema registry's topic must keep its one partition.
    require_unowned(broker, info.id)?;
    if let Some(local) = broker.partitions.topic_by_id(info.id) {
        local.require_unmirrored()?;
    }
    // `mirror return` has made the topic read-only.
    if info.configs.contains_key(log_store::config::RETURN_STATE) {
        return Err(replication::ReplicationError::Returned.into());
    }

    let added = assign_replicas(broker, info, topic)?;
    if validate_only {
        return Ok(());
    }

    // Spawn a task so that creation continues if the client disconnects or the request times out.
    let addition = tasks::spawn({
        let broker = Arc::clone(broker);
        let id = info.id;
        let total = info.partitions.len() + added.len();
        let is_pinned = topic.assignments.is_some();
        async move { creation::add_partitions_within_limits(&broker, id, total, added, is_pinned).await }
    });
    match tokio::time::timeout_at(deadline, addition).await {
        Ok(Ok(Ok(_))) => Ok(()),
        Ok(Ok(Err(error))) => Err(error.into()),
        Ok(Err(_)) => Err(ServiceError::new(
            ErrorCode::UnknownServerError,
            "partition creation was aborted; see the broker log",
        )),
        Err(_) => {
            let reason = "timed out; partition creation continues in the background";
            Err(ServiceError::new(ErrorCode::RequestTimedOut, reason))
        }
    }
}

/// Returns the replica assignment of each new partition.
fn assign_replicas(
    broker: &Broker,
    info: &TopicInfo,
    topic: &NewPartitions,
) -> Result<Vec<Vec<NodeId>>, ServiceError> {
    if topic_names::is_internal(&info.name) {
        let reason = format!(
            "the partition count of '{}' is fixed, because coordinator lookup depends on it",
            info.name
        );
        return Err(ServiceError::new(ErrorCode::InvalidTopicException, reason));
    }
    let current = info.partitions.len();
    let total = usize::try_from(topic.count).unwrap_or(0);
    if total <= current {
        let reason = format!(
            "the topic has {current} partitions; {} is not an increase, and partitions cannot be removed",
            topic.count
        );
        return Err(ServiceError::new(ErrorCode::InvalidPartitions, reason));
    }
    if total - current > MAX_PARTITIONS as usize {
        let reason =
            format!("cannot add {} partitions at once; the maximum is {MAX_PARTITIONS}", total - current);
        return Err(ServiceError::new(ErrorCode::PolicyViolation, reason));
    }
    let factor = info.partitions.first().map_or(1, Vec::len);
    match &topic.assignments {
        Some(assignments) => {
            manual_assignment(assignments, total - current, factor, &broker.node.metadata().eligible_nodes())
        }
        None => Ok(topics::place_added(broker, info, topic.count)?),
    }
}

/// Validates and returns the replica assignment given in the request.
fn manual_assignment(
    assignments: &[Vec<NodeId>],
    added: usize,
    factor: usize,
    brokers: &[NodeId],
) -> Result<Vec<Vec<NodeId>>, ServiceError> {
    let reject = |reason: String| Err(ServiceError::new(ErrorCode::InvalidReplicaAssignment, reason));
    if assignments.len() != added {
        return reject(format!("{added} new partitions, but {} replica assignments", assignments.len()));
    }
    for replicas in assignments {
        if replicas.iter().collect::<HashSet<_>>().len() != replicas.len() {
            return reject(format!("duplicate broker in a replica assignment: {replicas:?}"));
        }
        if replicas.len() != factor {
            return reject(format!(
                "partitions of this topic have {factor} replicas, not {}",
                replicas.len()
            ));
        }
        if let Some(unknown) = replicas.iter().find(|id| !brokers.contains(id)) {
            return reject(format!("there is no broker {unknown}"));
        }
    }
    Ok(assignments.to_vec())
}
