//! Endpoints that list, create, describe, grow, trim and delete topics, and the one for the cluster's health.

use std::sync::Arc;

use alluvium_api::topics::{Cluster, ListedTopic, Node, Topics};
use alluvium_config::topic_names::{is_listed_as_internal, no_match_message, selects_topic};
use alluvium_formats::offset_spec::OffsetSpec;
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    caller::{Caller, END, START},
    error::ServiceError,
    operations::{
        read::{self, Positions, format_cursor, locate},
        topics::{self, Check, TopicMetadata, TopicSpec, find},
    },
};
use axum::{Json, http::StatusCode};
use replication::PartitionName;
use serde::{Deserialize, Serialize};

use crate::{
    Reply, User,
    body::Sent,
    failure::HttpError,
    openapi::routes,
    parameters::{Path, Query},
    settings::{Values, values_of},
};

/// As a number of partitions or replicas: the broker's default.
const BROKER_DEFAULT: i16 = -1;
const NO_LEADER: i32 = -1;

routes! {
    get "/v1/topics" => list_topics,
    post "/v1/topics" => create_topic,
    get "/v1/topics/{topic}" => describe_topic,
    delete "/v1/topics/{topic}" => delete_topic,
    post "/v1/topics/{topic}/partitions" => add_partitions,
    post "/v1/topics/{topic}/trim" => trim_topic,
    get "/v1/cluster" => describe_cluster,
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
struct ListTopicsParams {
    /// Only these topics: names, or patterns such as `orders.*`, separated by commas or spaces. One that matches no
    /// topic is an error.
    topics: Option<String>,
}

/// List topics
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/topics", params(ListTopicsParams),
    responses((status = 200, body = Topics), (status = "default", body = crate::Failure))))]
async fn list_topics(user: User, Query(params): Query<ListTopicsParams>) -> Reply<Topics> {
    let mut listed = topics::list(&user).await?.topics;

    if let Some(given) = &params.topics {
        let patterns: Vec<&str> = given.split([',', ' ']).filter(|pattern| !pattern.is_empty()).collect();
        if patterns.is_empty() {
            return Err(ServiceError::invalid("name a topic, or a pattern such as 'orders.*'").into());
        }

        for &pattern in &patterns {
            if !listed.iter().any(|topic| is_selected(pattern, topic)) {
                if !pattern.contains('*') {
                    // The list also lacks the topics that the user may not see. This error tells them apart.
                    find(&user, pattern, /* auto_create */ false).await?;
                }
                return Err(
                    ServiceError::new(ErrorCode::UnknownTopicOrPartition, no_match_message(pattern)).into()
                );
            }
        }
        listed.retain(|topic| patterns.iter().any(|pattern| is_selected(pattern, topic)));
    }

    let topics = listed.into_iter().map(|topic| ListedTopic {
        internal: topic.name.as_deref().is_some_and(is_listed_as_internal),
        name: topic.name.unwrap_or_default().to_string(),
        partitions: topic.partitions.len(),
        replicas: topic.partitions.first().map_or(0, |first| first.replicas.len()),
    });
    Ok(Json(Topics { topics: topics.collect() }))
}

fn is_selected(pattern: &str, topic: &TopicMetadata) -> bool {
    selects_topic(pattern, topic.name.as_deref().unwrap_or_default(), topic.is_internal)
}

/// A topic to create. Omitted fields use the broker's defaults.
#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct NewTopic {
    name: String,
    partitions: Option<i32>,
    replicas: Option<i16>,
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(value_type = Object))]
    settings: Values,
}

/// Create a topic
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/topics", request_body = NewTopic,
    responses((status = 201, body = Topic), (status = "default", body = crate::Failure))))]
async fn create_topic(user: User, Sent(new): Sent<NewTopic>) -> Result<(StatusCode, Json<Topic>), HttpError> {
    let topic = TopicSpec {
        name: new.name.as_str().into(),
        num_partitions: new.partitions.unwrap_or(BROKER_DEFAULT.into()),
        replication_factor: new.replicas.unwrap_or(BROKER_DEFAULT),
        assignments: Vec::new(),
        configs: values_of(new.settings)?,
    };
    topics::create(&user, topic).await?;

    // Ignore errors: a user with CREATE permission may lack DESCRIBE.
    let partitions = partitions_of(&user, &new.name).await.unwrap_or_default();
    Ok((StatusCode::CREATED, Json(Topic { name: new.name, partitions })))
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Topic {
    name: String,
    partitions: Vec<Partition>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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

/// Describe a topic's partitions
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/topics/{topic}",
    responses((status = 200, body = Topic), (status = "default", body = crate::Failure))))]
async fn describe_topic(user: User, Path(topic): Path<String>) -> Reply<Topic> {
    Ok(Json(Topic { partitions: partitions_of(&user, &topic).await?, name: topic }))
}

/// Delete a topic with its records
#[cfg_attr(feature = "openapi", utoipa::path(delete, path = "/v1/topics/{topic}",
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn delete_topic(user: User, Path(topic): Path<String>) -> Result<StatusCode, HttpError> {
    topics::delete(&user, &topic).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct PartitionCount {
    /// The number of partitions that the topic has afterwards.
    count: i32,
    /// Only check the request.
    #[serde(default)]
    preview: bool,
}

/// Add partitions to a topic; keys may then map to other partitions
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/topics/{topic}/partitions", request_body = PartitionCount,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn add_partitions(
    user: User,
    Path(topic): Path<String>,
    Sent(new): Sent<PartitionCount>,
) -> Result<StatusCode, HttpError> {
    topics::grow(&user, &topic, new.count, new.preview).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Trim {
    /// The records before this position are deleted. It has the format of `offset` for reading records.
    before: String,
    /// Trim only this partition.
    partition: Option<i32>,
    /// Only report what would be deleted.
    #[serde(default)]
    preview: bool,
    /// From the preview. The request is rejected if the topic has been deleted and created again since.
    topic_id: Option<String>,
}

#[derive(Serialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
struct Trimmed {
    /// The number of offsets deleted.
    records: i64,
    /// The new log start offsets. After a preview, pass them as `before` to delete exactly those records.
    before: String,
    topic_id: String,
}

/// Delete the oldest records of a topic
#[cfg_attr(feature = "openapi", utoipa::path(post, path = "/v1/topics/{topic}/trim", request_body = Trim,
    responses((status = 200, body = Trimmed), (status = "default", body = crate::Failure))))]
async fn trim_topic(user: User, Path(topic): Path<String>, Sent(trim): Sent<Trim>) -> Reply<Trimmed> {
    let topic = previewed(&user, &topic, trim.topic_id.as_deref()).await?;
    let now_ms = user.broker.clock.now_ms();
    if let Ok((OffsetSpec { from, .. }, _)) = OffsetSpec::parse(&trim.before, now_ms)
        && from.is_in_future(now_ms)
    {
        let reason = format!("nothing was deleted: {from} is in the future; 'end' deletes all records");
        return Err(ServiceError::invalid(reason).into());
    }

    let wanted = locate(&user, &topic, trim.partition, &trim.before).await?;
    let starts = locate(&user, &topic, trim.partition, "start").await?;
    let ends = locate(&user, &topic, trim.partition, "end").await?;

    let mut new_starts: Positions =
        wanted.iter().map(|(index, offset)| (*index, ends[index].min(*offset).max(starts[index]))).collect();
    let trimmed = Trimmed {
        records: new_starts.iter().map(|(index, new_start)| new_start - starts[index]).sum(),
        before: format_cursor(&new_starts),
        topic_id: topic.id().to_string(),
    };

    // A preview calls `trim` without partitions, so that it fails wherever the real request would.
    if trim.preview {
        new_starts.clear();
    }
    new_starts.retain(|index, new_start| *new_start > starts[index]);
    topics::trim(&user, &topic, &new_starts).await?;
    Ok(Json(trimmed))
}

/// Show nodes and cluster health, listing only topics that the caller may describe
#[cfg_attr(feature = "openapi", utoipa::path(get, path = "/v1/cluster",
    responses((status = 200, body = Cluster), (status = "default", body = crate::Failure))))]
async fn describe_cluster(user: User) -> Reply<Cluster> {
    let status = topics::cluster_status(&user).await?;

    let nodes = status.nodes.into_iter().map(|node| Node {
        id: node.id.0,
        address: node.address.map(|(host, port)| format!("{host}:{port}")),
        rack: node.rack,
        alive: node.is_alive,
        state: node.state.to_owned(),
        controller: status.controller == Some(node.id),
        leaders: node.leaders,
        replicas: node.replicas,
    });
    let name = |(topic, index): &PartitionName| format!("{topic}-{index}");

    Ok(Json(Cluster {
        id: status.id,
        healthy: status.is_healthy,
        problems: status.checks.iter().filter_map(Check::failure).collect(),
        nodes: nodes.collect(),
        leaderless: status.offline.iter().map(name).collect(),
        under_replicated: status.under_replicated.iter().map(name).collect(),
    }))
}

/// Describes each partition of a topic, with its replicas and offsets.
pub(super) async fn partitions_of(caller: &Caller, name: &str) -> Result<Vec<Partition>, ServiceError> {
    let topic = find(caller, name, /* auto_create */ false).await?;
    let described = topics::describe(caller, name).await?.partitions;

    let offsets_at = |bound| read::offsets(caller, &topic, (0..described.len() as i32).collect(), bound);
    let starts = offsets_at(START).await;
    let ends = offsets_at(END).await;

    let partitions = described.into_iter().map(|partition| Partition {
        partition: partition.index,
        leader: partition.leader.map_or(NO_LEADER, |node| node.0),
        replicas: partition.replicas.into_iter().map(|node| node.0).collect(),
        in_sync: partition.in_sync.into_iter().map(|node| node.0).collect(),
        start: starts.get(&partition.index).copied(),
        end: ends.get(&partition.index).copied(),
    });
    Ok(partitions.collect())
}

/// Finds a topic. If there was a preview, it must still be the topic with the preview's ID.
pub(super) async fn previewed(
    user: &User,
    name: &str,
    previewed_id: Option<&str>,
) -> Result<Arc<topics::Topic>, ServiceError> {
    let topic = find(user, name, /* auto_create */ false).await?;
    if previewed_id.is_some_and(|id| id != topic.id().to_string()) {
        let message = format!("topic '{name}' has been replaced since the preview: preview again");
        return Err(ServiceError::invalid(message));
    }
    Ok(topic)
}
