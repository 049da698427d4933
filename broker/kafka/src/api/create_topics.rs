//! CreateTopics (19), versions 0 to 7. Each topic succeeds or fails independently. Success means that every partition
//! is available.
//!
//! - A partition count or replication factor of -1 selects the broker default (KIP-464). With a manual assignment, both
//!   must be -1.
//! - The response includes the configs from v5 (KIP-525) and the topic ID from v7 (KIP-516).
//! - A request for more than 10,000 partitions in total is rejected entirely.
//! - A topic that is not ready within `timeout_ms` gets REQUEST_TIMED_OUT, but its creation continues.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::create_topics::{
        CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreateTopicsRequest,
        CreateTopicsResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::ServiceError,
    operations::topics::{self, CreatedTopic, MutationOptions, TopicSpec},
};
use replication::NodeId;

use super::error_response::error_fields;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let options = MutationOptions { timeout_ms: request.timeout_ms, strict_quota: context.version >= 6 };
    let requested = request.topics.into_iter().map(from_wire).collect();
    let created = topics::create_topics(broker, context, requested, request.validate_only, options).await;
    CreateTopicsResponse {
        throttle_time_ms: created.throttle_time_ms,
        topics: created.results.into_iter().map(to_wire).collect(),
    }
}

fn from_wire(topic: CreatableTopic) -> TopicSpec {
    TopicSpec {
        name: topic.name,
        num_partitions: topic.num_partitions,
        replication_factor: topic.replication_factor,
        assignments: topic
            .assignments
            .into_iter()
            .map(|assignment| {
                (assignment.partition_index, assignment.broker_ids.into_iter().map(NodeId).collect())
            })
            .collect(),
        configs: topic.configs.into_iter().map(|config| (config.name, config.value)).collect(),
    }
}

fn to_wire((name, result): (Str, Result<CreatedTopic, ServiceError>)) -> CreatableTopicResult {
    let (error_code, error_message) = error_fields(&result);
    let base = CreatableTopicResult {
        name,
        error_code,
        error_message,
        configs: Some(Vec::new()),
        ..Default::default()
    };

    let Ok(CreatedTopic { id: topic_id, details }) = result else { return base };
    let Some(details) = details else {
        let topic_config_error_code = ErrorCode::TopicAuthorizationFailed.number();
        return CreatableTopicResult { topic_id, topic_config_error_code, ..base };
    };

    let configs = details.configs.into_iter().map(|(name, value, source)| CreatableTopicConfigs {
        name,
        value,
        read_only: false,
        config_source: source as i8,
        is_sensitive: false,
    });
    CreatableTopicResult {
        topic_id,
        num_partitions: details.num_partitions,
        replication_factor: details.replication_factor,
        configs: Some(configs.collect()),
        ..base
    }
}
