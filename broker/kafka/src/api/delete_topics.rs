//! DeleteTopics (20), versions 0 to 6: by name, from v6 also by id (KIP-516).
//!
//! Fetch and Produce requests for a deleted topic fail immediately. Its files are removed in the background.

use std::{collections::HashMap, sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::delete_topics::{
        DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
};
use replication::metadata::{MetadataError, MetadataImage, TopicInfo};
use tokio::time::Instant;
use uuid::Uuid;

/// Error code and message for a rejected topic.
type Refusal = (ErrorCode, String);

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let wanted: Vec<DeleteTopicState> = if context.version >= 6 {
        request.topics
    } else {
        let by_name = |name| DeleteTopicState { name: Some(name), topic_id: Uuid::nil() };
        request.topic_names.into_iter().map(by_name).collect()
    };
    let disabled =
        if context.version < 3 { ErrorCode::InvalidRequest } else { ErrorCode::TopicDeletionDisabled };
    let deadline = Instant::now() + Duration::from_millis(u64::try_from(request.timeout_ms).unwrap_or(0));
    let image = broker.node.metadata();
    let mut named: HashMap<(Option<Str>, Uuid), Vec<DeleteTopicState>> = HashMap::new();
    for topic in &wanted {
        named.entry(identity(topic, &image)).or_default().push(topic.clone());
    }
    let mut answers = Vec::new();
    for topic in wanted {
        // A topic listed twice (even once by name and once by ID) gets only one result.
        let key = identity(&topic, &image);
        let Some(same) = named.remove(&key) else { continue };
        let found = if !broker.config.delete_topics {
            Err((disabled, "delete.topic.enable is false".to_owned()))
        } else if same.len() > 1 {
            Err((ErrorCode::InvalidRequest, "duplicate topic in the request".to_owned()))
        } else {
            find(&image, &topic)
        };
        // If the request lists the topic both by name and by ID, the response includes both.
        let named = if same.iter().any(|other| *other != topic) { key } else { (topic.name, topic.topic_id) };
        answers.push((named, found));
    }
    let found = answers.iter().filter_map(|(_, found)| found.as_ref().ok()).cloned().collect();
    let mut deleted = delete(broker, found, deadline).await.into_iter();
    let responses = answers.into_iter().map(|(named, found)| {
        let result = found.and_then(|info| deleted.next().unwrap_or(Ok(())).map(|()| info));
        let ((name, topic_id), error) = match result {
            Ok(info) => ((Some(Str::from(&*info.name)), info.id), None),
            Err(refusal) => (named, Some(refusal)),
        };
        let (error, message) = error.unzip();
        DeletableTopicResult {
            name,
            topic_id,
            error_code: error.unwrap_or(ErrorCode::None).number(),
            error_message: message.map(Str::from),
        }
    });
    DeleteTopicsResponse { throttle_time_ms: 0, responses: responses.collect() }
}

/// Resolves a requested topic to its name and ID. Returns the request's values unchanged if the topic is unknown or
/// both are given.
fn identity(topic: &DeleteTopicState, image: &MetadataImage) -> (Option<Str>, Uuid) {
    let found = match (&topic.name, topic.topic_id.is_nil()) {
        (Some(name), true) => image.topics.get(name.as_str()),
        (None, false) => image.topics_by_id.get(&topic.topic_id),
        _ => None,
    };
    match found {
        Some(info) => (Some(Str::from(&*info.name)), info.id),
        None => (topic.name.clone(), topic.topic_id),
    }
}

/// Looks up the topic to delete, by name or by ID.
fn find(image: &MetadataImage, topic: &DeleteTopicState) -> Result<Arc<TopicInfo>, Refusal> {
    match (&topic.name, topic.topic_id.is_nil()) {
        (Some(name), true) => image
            .topics
            .get(name.as_str())
            .cloned()
            .ok_or((ErrorCode::UnknownTopicOrPartition, format!("there is no topic '{name}'"))),
        (None, false) => image
            .topics_by_id
            .get(&topic.topic_id)
            .cloned()
            .ok_or((ErrorCode::UnknownTopicId, "unknown topic ID".to_owned())),
        _ => Err((ErrorCode::InvalidRequest, "specify either a topic name or a topic ID".to_owned())),
    }
}

/// Deletes all topics at once; returns the result of each.
async fn delete(
    broker: &Arc<Broker>,
    topics: Vec<Arc<TopicInfo>>,
    deadline: Instant,
) -> Vec<Result<(), Refusal>> {
    let count = topics.len();
    // Spawn a task so that deletion continues if the client disconnects or the request times out.
    let deletion = tokio::spawn({
        let broker = Arc::clone(broker);
        async move {
            let deleted = broker.node.delete_topics(topics.iter().map(|info| info.id).collect()).await;
            // Clean up even after an error, because the deletion may already have been written to the metadata log.
            let image = broker.node.metadata();
            for info in topics.iter().filter(|info| !image.topics_by_id.contains_key(&info.id)) {
                broker.groups.topic_deleted(&broker, &info.name, info.id);
                broker.transactions.topic_deleted(info.id);
            }
            deleted
        }
    });
    let refusal = match tokio::time::timeout_at(deadline, deletion).await {
        Ok(Ok(deleted)) => {
            let refused = |error: MetadataError| (error.code(), error.to_string());
            return deleted.into_iter().map(|result| result.map_err(refused)).collect();
        }
        Err(_) => {
            (ErrorCode::RequestTimedOut, "timed out; topic deletion continues in the background".to_owned())
        }
        Ok(Err(_)) => {
            (ErrorCode::UnknownServerError, "topic deletion was aborted; see the broker log".to_owned())
        }
    };
    vec![Err(refusal); count]
}
