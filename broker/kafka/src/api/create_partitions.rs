//! CreatePartitions (37), versions 0 to 3: adds partitions to existing topics (KIP-195).
//!
//! - `count` is the new total. As with CreateTopics, success means that every partition is available.
//! - Internal topics cannot grow, because the partition count determines where a group's offsets are stored.
//! - If the partitions are not ready within `timeout_ms`, the error is REQUEST_TIMED_OUT, but creation continues.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::create_partitions::{
        CreatePartitionsAssignment, CreatePartitionsRequest, CreatePartitionsResponse, CreatePartitionsTopic,
        CreatePartitionsTopicResult,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    topics,
};
use replication::metadata::TopicInfo;
use tokio::time::Instant;

/// Maximum number of partitions added to a topic in one request. CreateTopics has the same limit.
const MOST_PARTITIONS: usize = 10_000;

/// Error code and message for a rejected topic.
type Refusal = (ErrorCode, String);

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let deadline = Instant::now() + Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0));
    let mut named: HashMap<Str, usize> = HashMap::new();
    for topic in &request.topics {
        *named.entry(topic.name.clone()).or_default() += 1;
    }
    let mut results = Vec::new();
    for topic in &request.topics {
        let added = match named.remove(&topic.name) {
            // A topic listed twice gets only one result.
            None => continue,
            Some(2..) => Err((ErrorCode::InvalidRequest, "duplicate topic in the request".to_owned())),
            Some(_) => add(broker, topic, request.validate_only, deadline).await,
        };
        let (error, message) = added.err().unzip();
        results.push(CreatePartitionsTopicResult {
            name: topic.name.clone(),
            error_code: error.unwrap_or(ErrorCode::None).number(),
            error_message: message.map(Str::from),
        });
    }
    CreatePartitionsResponse { throttle_time_ms: 0, results }
}

async fn add(
    broker: &Arc<Broker>,
    topic: &CreatePartitionsTopic,
    validate_only: bool,
    deadline: Instant,
) -> Result<(), Refusal> {
    let image = broker.node.metadata();
    let info = image
        .topics
        .get(topic.name.as_str())
        .ok_or((ErrorCode::UnknownTopicOrPartition, format!("there is no topic '{}'", topic.name)))?;
    let added = assign_replicas(broker, info, topic)?;
    if validate_only {
        return Ok(());
    }
    // Spawn a task so that creation continues if the client disconnects or the request times out.
    let addition = tokio::spawn({
        let (broker, id, total) = (Arc::clone(broker), info.id, info.partitions.len() + added.len());
        let is_pinned = topic.assignments.is_some();
        async move { topics::add_partitions_within_limits(&broker, id, total, added, is_pinned).await }
    });
    match tokio::time::timeout_at(deadline, addition).await {
        Ok(Ok(Ok(_))) => Ok(()),
        Ok(Ok(Err(error))) => Err((error.code(), error.to_string())),
        Ok(Err(_)) => Err((
            ErrorCode::UnknownServerError,
            "partition creation was aborted; see the broker log".to_owned(),
        )),
        Err(_) => {
            let reason = "timed out; partition creation continues in the background".to_owned();
            Err((ErrorCode::RequestTimedOut, reason))
        }
    }
}

/// Returns the replica assignment of each new partition.
fn assign_replicas(
    broker: &Broker,
    info: &TopicInfo,
    topic: &CreatePartitionsTopic,
) -> Result<Vec<Vec<i32>>, Refusal> {
    if topics::is_internal(&info.name) {
        let reason = format!(
            "the partition count of '{}' is fixed, because coordinator lookup depends on it",
            info.name
        );
        return Err((ErrorCode::InvalidTopicException, reason));
    }
    let (current, wanted) = (info.partitions.len(), usize::try_from(topic.count).unwrap_or(0));
    if wanted <= current {
        let reason = format!(
            "the topic has {current} partitions; {} is not an increase, and partitions cannot be removed",
            topic.count
        );
        return Err((ErrorCode::InvalidPartitions, reason));
    }
    if wanted - current > MOST_PARTITIONS {
        let reason =
            format!("cannot add {} partitions at once; the maximum is {MOST_PARTITIONS}", wanted - current);
        return Err((ErrorCode::PolicyViolation, reason));
    }
    let factor = info.partitions.first().map_or(1, Vec::len);
    match &topic.assignments {
        Some(assignments) => {
            manual_assignment(assignments, wanted - current, factor, &broker.node.metadata().takers())
        }
        None => {
            // Compute the placement of all partitions, so that the new ones continue the round-robin order of the
            // existing ones.
            let factor = i16::try_from(factor).unwrap_or(i16::MAX);
            let brokers = topics::takers(broker, factor);
            let leader = info.partitions.first().and_then(|replicas| replicas.first());
            let first = brokers.iter().position(|(broker, _)| Some(broker) == leader).unwrap_or(0);
            let all = topics::place(&brokers, first, topic.count, factor)
                .map_err(|error| (error.code(), error.to_string()))?;
            Ok(all.into_iter().skip(current).collect())
        }
    }
}

/// Validates and returns the replica assignment given in the request.
fn manual_assignment(
    assignments: &[CreatePartitionsAssignment],
    added: usize,
    factor: usize,
    brokers: &[i32],
) -> Result<Vec<Vec<i32>>, Refusal> {
    let refuse = |reason: String| Err((ErrorCode::InvalidReplicaAssignment, reason));
    if assignments.len() != added {
        return refuse(format!("{added} new partitions, but {} replica assignments", assignments.len()));
    }
    for replicas in assignments.iter().map(|assignment| &assignment.broker_ids) {
        if replicas.iter().collect::<HashSet<_>>().len() != replicas.len() {
            return refuse(format!("duplicate broker in a replica assignment: {replicas:?}"));
        }
        if replicas.len() != factor {
            return refuse(format!(
                "partitions of this topic have {factor} replicas, not {}",
                replicas.len()
            ));
        }
        if let Some(unknown) = replicas.iter().find(|id| !brokers.contains(id)) {
            return refuse(format!("there is no broker {unknown}"));
        }
    }
    Ok(assignments.iter().map(|assignment| assignment.broker_ids.clone()).collect())
}
