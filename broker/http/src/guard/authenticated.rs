//! Runs the request of an authenticated client, within its permissions, its quota and the memory budget.

use alluvium_service::{
    error::ServiceError,
    memory::Budget,
    operations::{append, groups, schemas},
    traces::RequestTrace,
};
use axum::{
    body::{Body, HttpBody, to_bytes},
    extract::{FromRequestParts, RawPathParams, Request},
    http::{HeaderValue, Method, request::Parts},
    middleware::Next,
    response::Response,
};
use bytes::Bytes;

use super::User;
use crate::{
    body::{BODY_BYTES, SMALL_BODY_BYTES, UnreadBody},
    failure::HttpError,
    registry,
};

/// A larger response is copied, to free the spare capacity that the doubling of its buffer has left.
const LARGE_RESPONSE_BYTES: usize = 1 << 20;

/// Authorizes a request, reads its body within the memory budget, and runs its handler.
pub(crate) async fn run_authenticated(
    mut user: User,
    mut head: Parts,
    body: UnreadBody,
    next: Next,
) -> Result<Response, HttpError> {
    user.caller.context.trace =
        RequestTrace::of(|name| head.headers.get_all(name).into_iter().map(HeaderValue::as_bytes));
    let content = authorize(&user, &mut head).await?;
    let budget = user.budget();

    // A client that is throttled by its quota should hold no memory. So it waits at two points: before the request
    // body is read, and after the body's memory is released.
    let producer = if content == Content::Records { Some(user.caller.clone()) } else { None };
    head.extensions.insert(user);
    if let Some(producer) = &producer {
        // The handler needs the result, a `WithinQuota`, to append.
        head.extensions.insert(append::wait_for_quota(producer).await);
    }

    let (body, mut memory) = body.read(&head.headers, content.max_bytes(), &budget).await?;
    if body.is_empty() && !budget.has_capacity() {
        // A request without a body must wait for free memory too. Otherwise the responses that this user has not
        // read could pile up.
        memory.push(budget.reserve(1).await?);
    }

    let response = next.run(Request::from_parts(head, Body::from(body))).await;
    let response = charge_response(response, &budget).await;

    drop(memory);
    if let Some(producer) = &producer {
        append::wait_for_quota(producer).await;
    }
    Ok(response)
}

/// The kind of request body, which determines its size limit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Content {
    Records,
    /// The tokens that acknowledge a queue's records.
    Receipts,
    Schema,
    Other,
}

impl Content {
    fn max_bytes(self) -> usize {
        match self {
            Self::Records | Self::Receipts => BODY_BYTES,
            Self::Schema => registry::BODY_BYTES,
            Self::Other => SMALL_BODY_BYTES,
        }
    }
}

/// Authorizes requests that may have a large body, before the body is read.
async fn authorize(user: &User, head: &mut Parts) -> Result<Content, ServiceError> {
    let parameters = RawPathParams::from_request_parts(head, &()).await;
    if head.method != Method::POST {
        return Ok(Content::Other);
    }
    let Ok(parameters) = parameters else { return Ok(Content::Other) };

    let parameter =
        |wanted: &str| parameters.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value);
    let path = head.uri.path();
    if let Some(subject) = parameter("subject") {
        // `:.:` is Confluent's prefix for the default context.
        schemas::authorize_subject(user, subject.strip_prefix(":.:").unwrap_or(subject))?;
        return Ok(Content::Schema);
    }

    let is_produce = path.starts_with("/topics/") || path.ends_with("/records");
    let topic = if is_produce { parameter("topic") } else { None };
    // `/v1/jobs/{queue}` submits a job, which appends to the queue's topic. A path with an `{id}` has no large body.
    let job_queue = if parameter("id").is_none() { parameter("queue") } else { None };
    if let Some(topic) = topic.or(job_queue) {
        append::authorize_append(user, topic)
            .map_err(|error| error.of(format_args!("topic '{topic:.250}'")))?;
        return Ok(Content::Records);
    }

    // `/v1/queues/{group}/{verb}` acknowledges, releases, rejects or renews records.
    if let Some(group) = parameter("group")
        && parameter("verb").is_some()
    {
        groups::authorize_join(user, group)?;
        return Ok(Content::Receipts);
    }
    Ok(Content::Other)
}

/// Charges a response to the memory budget until it has been sent. Streaming responses do their own accounting.
async fn charge_response(response: Response, budget: &Budget) -> Response {
    if response.body().size_hint().exact().is_none_or(|bytes| bytes == 0) {
        return response;
    }

    let (head, body) = response.into_parts();
    let mut bytes = to_bytes(body, usize::MAX).await.unwrap_or_default();
    if bytes.len() > LARGE_RESPONSE_BYTES {
        bytes = Bytes::copy_from_slice(&bytes);
    }
    Response::from_parts(head, Body::from(budget.charge(bytes.len()).attach(bytes)))
}
