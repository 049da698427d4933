//! Describes brokers, topics and partitions in REST Proxy's format.

use alluvium_protocol::ErrorCode;
use alluvium_service::{
    error::ServiceError,
    operations::{configs, topics},
};
use axum::Json;
use serde_json::{Map, Value, json};

use super::{Rejection, Target, no_partition};
use crate::{
    Reply, User,
    parameters::Path,
    settings,
    topics::{Partition, partitions_of},
};

pub(super) async fn brokers(user: User) -> Reply<Value> {
    let cluster = topics::list(&user).await?;
    let ids: Value = cluster.brokers.iter().map(|broker| broker.node_id.0).collect();
    Ok(Json(json!({"brokers": ids})))
}

pub(super) async fn topics(user: User) -> Reply<Value> {
    let cluster = topics::list(&user).await?;
    let user_topics = cluster.topics.iter().filter(|topic| !topic.is_internal);
    Ok(Json(user_topics.map(|topic| topic.name.as_deref()).collect()))
}

pub(super) async fn topic(user: User, Path(name): Path<String>) -> Reply<Value> {
    let Json(shown) = settings::show(&user, configs::TOPIC, &name).await?;
    let configs: Map<_, _> =
        shown.settings.into_iter().map(|setting| (setting.name, setting.value.into())).collect();

    let Json(partitions) = partitions(user, Path(name.clone())).await?;
    Ok(Json(json!({"name": name, "configs": configs, "partitions": partitions})))
}

pub(super) async fn partitions(user: User, Path(name): Path<String>) -> Reply<Value> {
    let partitions = partitions_of(&user, &name).await?;
    Ok(Json(partitions.into_iter().map(partition_json).collect()))
}

pub(super) async fn partition(user: User, Path(target): Path<Target>) -> Result<Json<Value>, Rejection> {
    let partition = find_partition(&user, &target).await?;
    Ok(Json(partition_json(partition)))
}

pub(super) async fn offsets(user: User, Path(target): Path<Target>) -> Result<Json<Value>, Rejection> {
    let Partition { start, end, .. } = find_partition(&user, &target).await?;
    let end = end.ok_or(ErrorCode::LeaderNotAvailable)?;
    Ok(Json(json!({"beginning_offset": start, "end_offset": end})))
}

async fn find_partition(user: &User, target: &Target) -> Result<Partition, Rejection> {
    let partitions = partitions_of(user, &target.topic).await?;
    let found = partitions.into_iter().find(|partition| Some(partition.partition) == target.partition);

    found.ok_or_else(|| {
        no_partition(ServiceError::new(ErrorCode::UnknownTopicOrPartition, "the topic has no such partition"))
    })
}

fn partition_json(partition: Partition) -> Value {
    let replica_json = |node: &i32| json!({"broker": node, "leader": *node == partition.leader, "in_sync": partition.in_sync.contains(node)});
    let replicas: Value = partition.replicas.iter().map(replica_json).collect();
    json!({"partition": partition.partition, "leader": partition.leader, "replicas": replicas})
}
