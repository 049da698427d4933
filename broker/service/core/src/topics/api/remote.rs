//! Forwards topic changes to the controller as Kafka requests. Each request uses the API version in the caller's
//! `Context`.

use alluvium_protocol::{
    Str,
    messages::{
        create_partitions::{
            CreatePartitionsAssignment, CreatePartitionsRequest, CreatePartitionsResponse,
            CreatePartitionsTopic,
        },
        create_topics::{
            CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
            CreateTopicsResponse,
        },
        delete_topics::{DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse},
    },
};
use replication::NodeId;

use super::{CreatedTopic, NewPartitions, Results, TopicDetails, TopicRef, TopicSpec};
use crate::{configs::api::Source, error::ServiceError};

pub(super) fn create_topics(
    topics: &[TopicSpec],
    validate_only: bool,
    timeout_ms: i32,
) -> CreateTopicsRequest {
    let assignment = |(partition_index, nodes): (i32, Vec<NodeId>)| CreatableReplicaAssignment {
        partition_index,
        broker_ids: nodes.into_iter().map(|node| node.0).collect(),
    };
    let config = |(name, value)| CreatableTopicConfig { name, value };
    let topics = topics.iter().map(|topic| CreatableTopic {
        name: topic.name.clone(),
        num_partitions: topic.num_partitions,
        replication_factor: topic.replication_factor,
        assignments: topic.assignments.iter().cloned().map(assignment).collect(),
        configs: topic.configs.iter().cloned().map(config).collect(),
    });
    CreateTopicsRequest { topics: topics.collect(), timeout_ms, validate_only }
}

pub(super) fn created_topics(response: CreateTopicsResponse) -> Results<Str, CreatedTopic> {
    let results = response.topics.into_iter().map(|topic| {
        let configs = topic.configs.unwrap_or_default().into_iter();
        let details = (topic.topic_config_error_code == 0).then(|| TopicDetails {
            num_partitions: topic.num_partitions,
            replication_factor: topic.replication_factor,
            configs: configs
                .map(|config| (config.name, config.value, Source::from_id(config.config_source)))
                .collect(),
        });
        let result = ServiceError::check(topic.error_code, topic.error_message.as_deref());
        (topic.name, result.map(|()| CreatedTopic { id: topic.topic_id, details }))
    });
    results.collect()
}

pub(super) fn create_partitions(
    topics: &[NewPartitions],
    validate_only: bool,
    timeout_ms: i32,
) -> CreatePartitionsRequest {
    let assignment = |nodes: Vec<NodeId>| CreatePartitionsAssignment {
        broker_ids: nodes.into_iter().map(|node| node.0).collect(),
    };
    let topics = topics.iter().map(|topic| CreatePartitionsTopic {
        name: topic.name.clone(),
        count: topic.count,
        assignments: topic.assignments.clone().map(|all| all.into_iter().map(assignment).collect()),
    });
    CreatePartitionsRequest { topics: topics.collect(), timeout_ms, validate_only }
}

pub(super) fn created_partitions(response: CreatePartitionsResponse) -> Results<Str> {
    let results = response.results.into_iter().map(|topic| {
        let result = ServiceError::check(topic.error_code, topic.error_message.as_deref());
        (topic.name, result)
    });
    results.collect()
}

pub(super) fn delete_topics(topics: &[TopicRef], timeout_ms: i32, is_final: bool) -> DeleteTopicsRequest {
    // Fill in both `topics` and `topic_names`: each DeleteTopics version encodes only one of them.
    DeleteTopicsRequest {
        topics: topics
            .iter()
            .map(|topic| DeleteTopicState { name: topic.name.clone(), topic_id: topic.id })
            .collect(),
        topic_names: topics.iter().map(|topic| topic.name.clone().unwrap_or_default()).collect(),
        timeout_ms,
        is_final,
    }
}

pub(super) fn deleted_topics(response: DeleteTopicsResponse) -> Results<TopicRef> {
    let results = response.responses.into_iter().map(|topic| {
        let result = ServiceError::check(topic.error_code, topic.error_message.as_deref());
        (TopicRef { name: topic.name, id: topic.topic_id }, result)
    });
    results.collect()
}
