//! DeleteTopics (20), versions 0 to 6: by name, from v6 also by id (KIP-516).
//!
//! Fetch and Produce requests for a deleted topic fail immediately. Its files are removed in the background.

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::delete_topics::{DeletableTopicResult, DeleteTopicsRequest, DeleteTopicsResponse},
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::topics::{self, MutationOptions, TopicRef},
};

use super::error_response::error_fields;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let requested = match context.version {
        ..=5 => request.topic_names.into_iter().map(TopicRef::named).collect(),
        _ => request
            .topics
            .into_iter()
            .map(|topic| TopicRef { name: topic.name, id: topic.topic_id })
            .collect(),
    };
    let options = MutationOptions { timeout_ms: request.timeout_ms, strict_quota: context.version >= 5 };
    let deleted = topics::delete_topics(broker, context, requested, options, request.is_final).await;

    let responses = deleted.results.into_iter().map(|(topic, result)| {
        let (mut error_code, error_message) = error_fields(&result);
        if context.version < 3 && error_code == ErrorCode::TopicDeletionDisabled.number() {
            error_code = ErrorCode::InvalidRequest.number();
        }
        DeletableTopicResult { name: topic.name, topic_id: topic.id, error_code, error_message }
    });
    DeleteTopicsResponse { throttle_time_ms: deleted.throttle_time_ms, responses: responses.collect() }
}
