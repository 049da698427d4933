//! Declares SQS queues for users who have no access key, with the ACLs of CreateQueue and SetQueueAttributes.

use alluvium_api::sqs_queues::NewSqsQueue;
use alluvium_service::{
    error::ServiceError,
    operations::sqs::{
        self,
        attributes::{self, Given},
    },
};
use axum::http::StatusCode;
use serde_json::value::RawValue;

use crate::{User, body::Sent, failure::HttpError, openapi::routes, parameters::Path};

/// A parsed map takes many times its size in memory.
const MAX_MAP_BYTES: usize = 64 << 10;

routes! {
    put "/v1/sqs/queues/{name}" => declare_sqs_queue,
}

/// Create an SQS queue, or replace its attributes and tags
#[cfg_attr(feature = "openapi", utoipa::path(put, path = "/v1/sqs/queues/{name}", request_body = NewSqsQueue,
    responses((status = 204), (status = "default", body = crate::Failure))))]
async fn declare_sqs_queue(
    user: User,
    Path(name): Path<String>,
    Sent(new): Sent<NewSqsQueue>,
) -> Result<StatusCode, HttpError> {
    let tags = parse_map("tags", new.tags.as_deref())?;
    let given = parse_map("attributes", new.attributes.as_deref())?;
    let wanted = attributes::parse(&name, &given, &tags).map_err(ServiceError::invalid)?;

    // If the queue exists, this returns it unchanged.
    let current = sqs::create(&user, &name, wanted.clone(), tags.clone()).await?.definition;
    if current.attributes == wanted && current.tags == tags {
        return Ok(StatusCode::NO_CONTENT);
    }

    let before = attributes::declared(&current.attributes);
    let after = attributes::declared(&wanted);
    let mut changed: Vec<&str> = before.keys().chain(after.keys()).map(String::as_str).collect();
    changed.retain(|attribute| before.get(*attribute) != after.get(*attribute));

    let replace = |definition: &mut sqs::Definition| {
        definition.attributes = wanted.clone();
        definition.tags = tags.clone();
        Ok::<(), ServiceError>(())
    };
    sqs::alter(&user, &name, &changed, replace).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn parse_map(field: &str, json: Option<&RawValue>) -> Result<Given, ServiceError> {
    let invalid =
        || ServiceError::invalid(format!("{field} must be an object of strings, of at most 64 KiB"));

    let text = json.map_or("{}", RawValue::get);
    if text.len() > MAX_MAP_BYTES {
        return Err(invalid());
    }
    serde_json::from_str(text).map_err(|_| invalid())
}
