//! DeleteTopics (20), versions 0 to 6: by name, from v6 also by id (KIP-516).
//!
//! Fetches and produces of a deleted topic fail at once; its files are removed in the background.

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

/// Why a topic is not deleted.
type Refusal = (ErrorCode, String);

/// Answers a request.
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
        // A topic that is named twice, or once by its name and once by its id, is answered once.
        let key = identity(&topic, &image);
        let Some(same) = named.remove(&key) else { continue };
        let found = if !broker.config.delete_topics {
            Err((disabled, "delete.topic.enable is false".to_owned()))
        } else if same.len() > 1 {
            Err((ErrorCode::InvalidRequest, "the request names this topic twice".to_owned()))
        } else {
            find(&image, &topic)
        };
        // If the request names the topic in both ways, the answer has both its name and its id.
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

/// Name and id of the topic that the request means; just as in the request if there is no such topic, or both are given.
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

/// The topic that is to be deleted.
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
            .ok_or((ErrorCode::UnknownTopicId, "there is no topic of this id".to_owned())),
        _ => Err((ErrorCode::InvalidRequest, "a topic is named either by its name or by its id".to_owned())),
    }
}

/// Deletes all topics at once; returns the result of each.
async fn delete(
    broker: &Arc<Broker>,
    topics: Vec<Arc<TopicInfo>>,
    deadline: Instant,
) -> Vec<Result<(), Refusal>> {
    let count = topics.len();
    // In a task of its own, so that a deletion that began goes on when the client leaves or the request times out.
    let deletion = tokio::spawn({
        let broker = Arc::clone(broker);
        async move {
            let deleted = broker.node.delete_topics(topics.iter().map(|info| info.id).collect()).await;
            // After an error, too: the record that deletes the topic may have been written before it.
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
            (ErrorCode::RequestTimedOut, "not gone within the request's time; it will be later".to_owned())
        }
        Ok(Err(_)) => (ErrorCode::UnknownServerError, "the deletion ended early; see the log".to_owned()),
    };
    vec![Err(refusal); count]
}
