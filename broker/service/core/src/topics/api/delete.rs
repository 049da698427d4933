//! Deletes topics. Their files are removed in the background.

use std::{collections::HashMap, sync::Arc};

use alluvium_protocol::{ErrorCode, Str};
use replication::metadata::{
    MetadataImage, TopicInfo,
    access::acl::{
        Operation::{Delete, Describe},
        ResourceType::{Group, Topic},
    },
};
use tokio::time::Instant;

use super::{MutationOptions, Mutations, Results, TopicRef, mutation, remote};
use crate::{
    access::{
        AccessCheck,
        trail::{self, Actor, Change},
    },
    broker::Broker,
    caller::Caller,
    configs::{
        queue_policy,
        safekeeping::{self, Unsaved},
    },
    context::Context,
    coordinators,
    error::ServiceError,
    items::{deadline_after, single, split_denied, with_api},
    rpc::kafka::on_controller,
    tasks,
    topics::ownership::require_unowned,
};

const NOT_SAVED: &str = "its last records could not be uploaded to the bucket, so the deletion could not be undone: \
                         try again, or use 'alluvium topic delete --purge'";

/// Deletes one topic. Unlike [`delete_topics`], it rejects internal topics and always requires DESCRIBE on the topic.
pub async fn delete(caller: &Caller, name: &str) -> Result<(), ServiceError> {
    if super::find(caller, name, false).await?.is_internal() {
        return Err(ServiceError::new(ErrorCode::PolicyViolation, format!("topic '{name}' is internal")));
    }
    let topics = vec![TopicRef::named(name.into())];
    let operation = |Caller { broker, context }| async move {
        // The broker's own deletions go ahead even if they cannot be undone.
        let is_final = context.is_broker_request;
        single(delete_topics(&broker, &context, topics, MutationOptions::default(), is_final).await.results)
    };
    with_api(caller, "DeleteTopics", 5).run(operation).await
}

/// Requires DESCRIBE and DELETE on each topic, or DELETE on the cluster. Unless the deletion `is_final`, it fails for a
/// topic whose last records cannot be saved for an undelete.
pub async fn delete_topics(
    broker: &Arc<Broker>,
    context: &Context,
    topics: Vec<TopicRef>,
    options: MutationOptions,
    is_final: bool,
) -> Mutations<TopicRef> {
    let access = AccessCheck::new(broker, context);
    let (topics, denied) =
        split_denied(topics, TopicRef::clone, |topic| authorize(&access, topic, options.strict_quota));

    let request = || remote::delete_topics(&topics, options.timeout_ms, is_final);
    let local = delete_locally(broker, context, &topics, options.timeout_ms, is_final);
    let mut results = on_controller(broker, context, request, remote::deleted_topics, local).await;
    results.extend(denied);
    Mutations { results, throttle_time_ms: access.mutation_throttle_ms() }
}

/// Authorizes the deletion of one topic. If this node does not know the topic ID, it cannot check the ACLs, so it
/// rejects the request. Forwarding the request would be unsafe: a controller that knows the ID but has no authorizer
/// would delete the topic unchecked.
fn authorize(access: &AccessCheck<'_>, topic: &TopicRef, strict_quota: bool) -> Result<(), ErrorCode> {
    let image = access.broker.node.metadata();
    let name = match (&topic.name, image.topics_by_id.get(&topic.id)) {
        (Some(name), _) => name.as_str(),
        (None, Some(info)) => &info.name,
        (None, None) if access.is_checked() && !topic.id.is_nil() => {
            return Err(ErrorCode::UnknownTopicId);
        }
        (None, None) => return Ok(()),
    };

    access.require_or_cluster(Describe, (Topic, name), Delete)?;
    queue_policy::require_not_denied(access, Delete, (Group, name))?;
    match (access.require_or_cluster(Delete, (Topic, name), Delete), access.partitions_of(name)) {
        (Err(_), None) => Err(ErrorCode::UnknownTopicOrPartition),
        (allowed, partitions) => allowed.and_then(|()| mutation::charge(access, partitions, strict_quota)),
    }
}

async fn delete_locally(
    broker: &Arc<Broker>,
    context: &Context,
    topics: &[TopicRef],
    timeout_ms: i32,
    is_final: bool,
) -> Results<TopicRef> {
    let deadline = deadline_after(timeout_ms);
    let image = broker.node.metadata();
    let identity =
        |topic: &TopicRef| find(&image, topic).map_or_else(|_| topic.clone(), |info| name_and_id(&info));
    let mut entries: HashMap<_, Vec<_>> = HashMap::new();
    for topic in topics {
        entries.entry(identity(topic)).or_default().push(topic);
    }

    let mut lookups = Vec::new();
    for topic in topics {
        // A topic listed twice (even once by name and once by ID) gets only one result.
        let key = identity(topic);
        let Some(same) = entries.remove(&key) else { continue };
        let found = if !broker.config().delete_topics {
            Err(ServiceError::new(ErrorCode::TopicDeletionDisabled, "delete.topic.enable is false"))
        } else if same.len() > 1 {
            Err(ServiceError::invalid("duplicate topic in the request"))
        } else {
            // The topic that the schema registry owns cannot be deleted.
            find(&image, topic).and_then(|info| require_unowned(broker, info.id).map(|()| info))
        };
        // If the request lists a topic once by name and once by ID, the result has both the name and the ID.
        lookups.push((if same.iter().any(|other| *other != topic) { key } else { topic.clone() }, found));
    }

    let found = lookups.iter().filter_map(|(_, found)| found.as_ref().ok()).cloned().collect();
    let mut deleted = delete_all(broker, context, found, deadline, is_final).await.into_iter();
    let results = lookups.into_iter().map(|(topic, found)| {
        match found.and_then(|info| deleted.next().unwrap_or(Ok(())).map(|()| info)) {
            Ok(info) => (name_and_id(&info), Ok(())),
            Err(error) => (topic, Err(error)),
        }
    });
    results.collect()
}

fn name_and_id(info: &TopicInfo) -> TopicRef {
    TopicRef { name: Some(Str::from(&*info.name)), id: info.id }
}

fn find(image: &MetadataImage, topic: &TopicRef) -> Result<Arc<TopicInfo>, ServiceError> {
    match (&topic.name, topic.id.is_nil()) {
        (Some(name), true) => image.topics.get(name.as_str()).cloned().ok_or_else(|| {
            ServiceError::new(ErrorCode::UnknownTopicOrPartition, format!("there is no topic '{name}'"))
        }),
        (None, false) => image
            .topics_by_id
            .get(&topic.id)
            .cloned()
            .ok_or_else(|| ServiceError::new(ErrorCode::UnknownTopicId, "unknown topic ID")),
        _ => Err(ServiceError::invalid("specify either a topic name or a topic ID")),
    }
}

/// `None` unless this node has a replica of each partition. The offsets of a compacted topic say little about its records.
fn count_records(broker: &Broker, info: &TopicInfo) -> Option<u64> {
    let topic = broker.partitions.topic_by_id(info.id)?;
    if topic.config.cleanup_policy.compact {
        return None;
    }

    let mut records = 0;
    for index in (0..).take(topic.partition_count()) {
        let replica = broker.partitions.replica(&topic, index).ok()?;
        let offsets = replica.offsets().or_else(|_| replica.follower_offsets()).ok()?;
        records += u64::try_from(offsets.high_watermark - offsets.log_start).ok()?;
    }
    Some(records)
}

async fn delete_all(
    broker: &Arc<Broker>,
    context: &Context,
    topics: Vec<Arc<TopicInfo>>,
    deadline: Instant,
    is_final: bool,
) -> Vec<Result<(), ServiceError>> {
    let count = topics.len();
    // Spawn a task so that deletion continues if the client disconnects or the request times out.
    let deletion = tasks::spawn({
        let broker = Arc::clone(broker);
        let context = context.clone();
        async move {
            let Unsaved { incomplete, refused } =
                safekeeping::before_deletion(&broker, &topics, is_final).await;
            let records: Vec<_> = topics.iter().map(|info| count_records(&broker, info)).collect();
            let ids = topics.iter().map(|info| info.id).filter(|id| !refused.contains(id));
            let mut results = broker.node.delete_topics(ids.collect()).await.into_iter();
            let result_of = |info: &Arc<TopicInfo>| {
                if refused.contains(&info.id) {
                    return Err(ServiceError::new(ErrorCode::PolicyViolation, NOT_SAVED));
                }
                Ok(results.next().ok_or(ErrorCode::UnknownServerError)??)
            };
            let deleted: Vec<Result<(), ServiceError>> = topics.iter().map(result_of).collect();
            safekeeping::after_deletion(&broker, &topics).await;

            // Clean up even after an error, because the deletion may already have been written to the metadata log.
            let image = broker.node.metadata();
            for info in topics.iter().filter(|info| !image.topics_by_id.contains_key(&info.id)) {
                coordinators::kinds::topic_deleted(&broker, info);
            }

            for ((info, records), result) in topics.iter().zip(records).zip(&deleted) {
                if result.is_ok() {
                    let what = if incomplete.contains(&info.id) {
                        format!("deleted topic '{}', whose last records were not uploaded", info.name)
                    } else {
                        format!("deleted topic '{}'", info.name)
                    };
                    let change = Change::new("topic_deleted", (Topic, &info.name), what).records(records);
                    trail::record(&broker, Actor::Client(&context), change);
                }
            }
            deleted
        }
    });

    let error = match tokio::time::timeout_at(deadline, deletion).await {
        Ok(Ok(deleted)) => return deleted,
        Err(_) => ServiceError::new(
            ErrorCode::RequestTimedOut,
            "timed out; topic deletion continues in the background",
        ),
        Ok(Err(_)) => {
            ServiceError::new(ErrorCode::UnknownServerError, "topic deletion was aborted; see the broker log")
        }
    };
    vec![Err(error); count]
}
