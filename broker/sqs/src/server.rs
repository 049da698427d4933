//! Serves one HTTP request: authenticates it, reserves its memory, runs its action, and encodes the response.

use std::sync::Arc;

use alluvium_service::{
    access::{authorization::ConnectionUser, listener::Authenticator},
    caller::Caller,
    error::ServiceError,
    memory::{Budget, Share},
};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Response, request::Parts};
use serde_json::Value;

use crate::{
    actions::{self, Action},
    authentication::authenticate,
    error::Error,
    request::{REQUEST_BYTES, Request, header, working_memory},
    response,
    signature::{ALGORITHM, Authorization},
};

/// The size limit of a request's body. A message may have 1 MiB, and JSON may take six bytes for one.
pub const MAX_BODY_BYTES: usize = 7 << 20;
/// The header that names the action.
const TARGET_HEADER: &str = "x-amz-target";
/// The region in the ARNs for a request that is not signed.
const DEFAULT_REGION: &str = "us-east-1";

/// Whether an AWS client has sent this request.
pub fn is_request(head: &Parts) -> bool {
    head.headers.contains_key(TARGET_HEADER) || header(head, "authorization").starts_with(ALGORITHM)
}

/// Answers a request for which `is_request` is true.
///
/// `body` reads the request's body, within the memory budget. On a listener with SASL, it is awaited only if the
/// request names a known access key.
pub async fn serve(
    head: Parts,
    body: BoxFuture<'static, Result<(Bytes, Vec<Share>), ServiceError>>,
    (mut caller, connection): (Caller, &ConnectionUser),
    authenticator: Option<&Arc<Authenticator>>,
) -> Response<Bytes> {
    if !head.headers.contains_key(TARGET_HEADER) {
        return response::query_protocol_error();
    }

    caller.context.client_id = "sqs".into();
    caller.context.api = "SQS";
    let broker = Arc::clone(&caller.broker);
    let mut budget = caller.budget();
    let target = header(&head, TARGET_HEADER);
    let action = actions::find(target);

    let authorization = Authorization::parse(header(&head, "authorization"));
    let authenticated =
        authenticate(&head, authorization.as_ref(), body, &mut caller, connection, authenticator).await;

    let result = match authenticated {
        Ok((body, address_memory)) => {
            // So far, the body has counted against the client's address. From here on, it counts against the user.
            let body_memory_bytes: usize = address_memory.into_iter().map(|share| share.bytes()).sum();
            budget = caller.budget();

            let region = authorization.map_or(DEFAULT_REGION, |authorization| authorization.region);
            let region = format!("{region:.64}");
            let request = Request { caller, origin: origin(&head, authenticator), region, body };
            run(&request, target, action, &budget, body_memory_bytes).await
        }
        Err(error) => Err(error),
    };

    let action_label = action.map_or("unknown", |action| action.name);
    let error_label = match &result {
        Ok(_) => String::new(),
        Err(error) => format!("{:?}", error.kind),
    };
    broker.metrics.sqs_requests.with_label_values(&[action_label, error_label.as_str()]).inc();

    response::encode(result).map(|body| budget.charge(body.len()).attach(body))
}

/// Reserves the memory of a request, and runs its action. `action` is `None` if `target` names none.
async fn run(
    request: &Request,
    target: &str,
    action: Option<&Action>,
    budget: &Budget,
    body_memory_bytes: usize,
) -> Result<Value, Error> {
    let mut memory = budget.reserve(working_memory(&request.body)? + body_memory_bytes).await?;
    if target == "AmazonSQS.ReceiveMessage" {
        // This may be a long poll. While it waits, the service charges its fixed overhead to the memory for connections.
        // Return that part here, so that idle polls do not use up the memory for requests.
        drop(memory.split_off(REQUEST_BYTES));
    }

    let action = action.ok_or_else(|| actions::unknown(target))?;
    (action.run)(request).await
}

/// The scheme and authority by which the client has reached this node.
fn origin(head: &Parts, authenticator: Option<&Arc<Authenticator>>) -> String {
    let has_tls = authenticator.is_some_and(|authenticator| authenticator.tls.is_some());
    let scheme = if has_tls || header(head, "x-forwarded-proto") == "https" { "https" } else { "http" };
    format!("{scheme}://{:.300}", header(head, "host"))
}
