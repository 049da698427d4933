//! Endpoints for topics and cluster health.

use std::{collections::HashSet, sync::Arc};

use alluvium_protocol::{
    ErrorCode,
    messages::{
        create_topics::{CreatableTopic, CreatableTopicConfig, CreateTopicsRequest},
        delete_topics::DeleteTopicsRequest,
        metadata::{MetadataRequest, MetadataRequestTopic, MetadataResponse},
    },
};
use alluvium_service::{
    access::AccessCheck,
    caller::{Caller, END, START, only},
    error::ServiceError,
    health,
    health::Check,
    partitions,
};
use axum::{Json, extract::Path, http::StatusCode};
use replication::PartitionName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::{router::OpenApiRouter, routes};

use super::{
    Failure, Reply, User,
    body::Sent,
    settings::{Values, values_of},
};
use crate::failure::HttpError;

pub(super) fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(list_topics, create_topic))
        .routes(routes!(describe_topic, delete_topic))
        .routes(routes!(describe_cluster))
}

/// Looks up a topic, requiring DESCRIBE on it. With `creates`, a missing topic is auto-created as it would be for a
/// Kafka producer.
pub(super) async fn find(
    caller: &Caller,
    name: &str,
    creates: bool,
) -> Result<Arc<partitions::Topic>, ServiceError> {
    let about = |refused: ServiceError| refused.of(format_args!("topic '{name:.250}'"));
    AccessCheck::new(&caller.broker, &caller.context).describes(name).map_err(|code| about(code.into()))?;
    if creates && caller.broker.partitions.topic(name).is_none() {
        ServiceError::check(only(metadata(caller, Some(name), true).await?.topics)?.error_code, None)
            .map_err(about)?;
    }
    caller
        .broker
        .partitions
        .topic(name)
        .ok_or_else(|| about(ServiceError::new(ErrorCode::UnknownTopicOrPartition, "there is no such topic")))
}

/// Returns `index` if the topic has that partition.
pub(super) fn partition_of(topic: &partitions::Topic, index: i32) -> Result<i32, ServiceError> {
    match topic.info.partitions.len() as i32 {
        count if (0..count).contains(&index) => Ok(index),
        count => Err(ServiceError::new(
            ErrorCode::UnknownTopicOrPartition,
            format!("topic '{}' has partitions 0 to {}, not {index}", topic.info.name, count - 1),
        )),
    }
}

pub(super) async fn metadata(
    caller: &Caller,
    topic: Option<&str>,
    allow_auto_topic_creation: bool,
) -> Result<MetadataResponse, ServiceError> {
    let topics =
        topic.map(|name| vec![MetadataRequestTopic { name: Some(name.into()), ..Default::default() }]);
    caller.ask(None, &MetadataRequest { topics, allow_auto_topic_creation, ..Default::default() }, 12).await
}

#[derive(Serialize, ToSchema)]
struct Topics {
    topics: Vec<ListedTopic>,
}

#[derive(Serialize, ToSchema)]
struct ListedTopic {
    name: String,
    partitions: usize,
    replicas: usize,
    /// Whether this is an internal topic, such as `__consumer_offsets`.
    internal: bool,
}

/// List topics
#[utoipa::path(get, path = "/v1/topics",
    responses((status = 200, body = Topics), (status = "default", body = Failure)))]
async fn list_topics(user: User) -> Reply<Topics> {
    let topics = metadata(&user, None, false).await?.topics.into_iter().map(|topic| ListedTopic {
        name: topic.name.unwrap_or_default().to_string(),
        partitions: topic.partitions.len(),
        replicas: topic.partitions.first().map_or(0, |first| first.replica_nodes.len()),
        internal: topic.is_internal,
    });
    Ok(Json(Topics { topics: topics.collect() }))
}

/// A topic to create. Omitted fields use the broker's defaults.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NewTopic {
    name: String,
    partitions: Option<i32>,
    replicas: Option<i16>,
    #[serde(default)]
    #[schema(value_type = Object)]
    settings: Values,
}

/// Create a topic
#[utoipa::path(post, path = "/v1/topics", request_body = NewTopic,
    responses((status = 201, body = Topic), (status = "default", body = Failure)))]
async fn create_topic(user: User, Sent(new): Sent<NewTopic>) -> Result<(StatusCode, Json<Topic>), HttpError> {
    let setting = |(name, value)| CreatableTopicConfig { name, value };
    let topic = CreatableTopic {
        name: new.name.as_str().into(),
        num_partitions: new.partitions.unwrap_or(-1),
        replication_factor: new.replicas.unwrap_or(-1),
        assignments: Vec::new(),
        configs: values_of(new.settings)?.into_iter().map(setting).collect(),
    };
    let created = only(
        user.ask(None, &CreateTopicsRequest { topics: vec![topic], ..Default::default() }, 7).await?.topics,
    )?;
    ServiceError::check(created.error_code, created.error_message.as_deref())?;
    // Ignore errors: a user with CREATE permission may lack DESCRIBE.
    let partitions = partitions_of(&user, &new.name).await.unwrap_or_default();
    Ok((StatusCode::CREATED, Json(Topic { name: new.name, partitions })))
}

#[derive(Serialize, ToSchema)]
struct Topic {
    name: String,
    partitions: Vec<Partition>,
}

#[derive(Serialize, ToSchema)]
pub(super) struct Partition {
    pub(super) partition: i32,
    /// The leader's node ID, or -1 if there is no leader.
    pub(super) leader: i32,
    pub(super) replicas: Vec<i32>,
    pub(super) in_sync: Vec<i32>,
    /// The log start offset; null if the leader is unavailable.
    pub(super) start: Option<i64>,
    /// The offset after the last record.
    pub(super) end: Option<i64>,
}

pub(super) async fn partitions_of(caller: &Caller, name: &str) -> Result<Vec<Partition>, ServiceError> {
    let topic = find(caller, name, false).await?;
    let all = only(metadata(caller, Some(name), false).await?.topics)?.partitions;
    let offsets = |end| caller.offsets(&topic.info, (0..all.len() as i32).collect(), end, false);
    let (starts, ends) = (offsets(START).await, offsets(END).await);
    let partitions = all.into_iter().map(|it| Partition {
        partition: it.partition_index,
        leader: it.leader_id,
        replicas: it.replica_nodes,
        in_sync: it.isr_nodes,
        start: starts.get(&it.partition_index).copied(),
        end: ends.get(&it.partition_index).copied(),
    });
    Ok(partitions.collect())
}

/// Describe a topic's partitions
#[utoipa::path(get, path = "/v1/topics/{topic}",
    responses((status = 200, body = Topic), (status = "default", body = Failure)))]
async fn describe_topic(user: User, Path(topic): Path<String>) -> Reply<Topic> {
    Ok(Json(Topic { partitions: partitions_of(&user, &topic).await?, name: topic }))
}

/// Delete a topic with its records
#[utoipa::path(delete, path = "/v1/topics/{topic}",
    responses((status = 204), (status = "default", body = Failure)))]
async fn delete_topic(user: User, Path(topic): Path<String>) -> Result<StatusCode, HttpError> {
    if find(&user, &topic, false).await?.is_internal() {
        return Err(
            ServiceError::new(ErrorCode::PolicyViolation, format!("topic '{topic}' is internal")).into()
        );
    }
    let request =
        DeleteTopicsRequest { topic_names: vec![topic.into()], timeout_ms: 60_000, topics: Vec::new() };
    let deleted = only(user.ask(None, &request, 5).await?.responses)?;
    ServiceError::check(deleted.error_code, deleted.error_message.as_deref())
        .map(|()| StatusCode::NO_CONTENT)
        .map_err(HttpError)
}

#[derive(Serialize, ToSchema)]
struct Cluster {
    id: String,
    /// Whether the cluster passes all checks of `alluvium cluster health`.
    healthy: bool,
    /// Descriptions of the failing checks.
    problems: Vec<String>,
    nodes: Vec<Node>,
    /// Partitions without a leader.
    leaderless: Vec<String>,
    /// Partitions with a replica that is not in sync.
    under_replicated: Vec<String>,
}

#[derive(Serialize, ToSchema)]
struct Node {
    id: i32,
    address: Option<String>,
    rack: Option<String>,
    alive: bool,
    /// `up`, `down`, `maintenance` or `decommissioning`. `down` can be combined with either of the last two.
    state: &'static str,
    /// Whether this node is the active controller.
    controller: bool,
    leaders: usize,
    replicas: usize,
}

/// Show nodes and cluster health, listing only topics that the caller may describe
#[utoipa::path(get, path = "/v1/cluster",
    responses((status = 200, body = Cluster), (status = "default", body = Failure)))]
async fn describe_cluster(user: User) -> Reply<Cluster> {
    let (metadata, image) = (metadata(&user, None, false).await?, user.broker.node.metadata());
    let assessment = health::assess(&user.broker).await;
    let partitions = || metadata.topics.iter().flat_map(|topic| &topic.partitions);
    let nodes = image.brokers.values().map(|info| Node {
        id: info.id,
        address: user
            .broker
            .reached(info, user.context.listener)
            .map(|(host, port)| format!("{host}:{port}")),
        rack: info.rack.clone(),
        alive: user.broker.node.is_alive(info.id),
        state: health::state(&user.broker, &image, info.id),
        controller: assessment.controller == Some(info.id),
        leaders: partitions().filter(|it| it.leader_id == info.id).count(),
        replicas: partitions().filter(|it| it.replica_nodes.contains(&info.id)).count(),
    });
    let visible: HashSet<&str> = metadata.topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
    let names = |partitions: &[PartitionName]| {
        let shown = partitions.iter().filter(|(topic, _)| visible.contains(&**topic));
        shown.map(|(topic, index)| format!("{topic}-{index}")).collect()
    };
    Ok(Json(Cluster {
        id: image.cluster_id.clone(),
        healthy: assessment.is_healthy(),
        problems: health::checks(&assessment, |topic| visible.contains(topic))
            .iter()
            .filter_map(Check::failure)
            .collect(),
        nodes: nodes.collect(),
        leaderless: names(&assessment.offline),
        under_replicated: names(&assessment.under_replicated),
    }))
}
