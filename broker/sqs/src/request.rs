//! Authenticates a request, runs its action, and encodes the response.

use std::{ops::Deref, sync::Arc};

use alluvium_formats::{json_shape::Shape, records::json_errors::check_long_strings};
use alluvium_protocol::ErrorCode;
use alluvium_service::{
    access::{authorization::ConnectionUser, listener::Authenticator},
    caller::Caller,
    error::ServiceError,
    memory::Share,
};
use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use http::{HeaderValue, Response, request::Parts};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use uuid::Uuid;

use crate::{
    error::{Error, Kind, Result, missing},
    queues, receiving, sending,
    signature::{ALGORITHM, Authorization},
};

/// A message has 1 MiB, and JSON may take six bytes for one.
pub const MAX_BODY_BYTES: usize = 7 << 20;
const TARGET: &str = "x-amz-target";
/// A parsed value takes far more memory than its JSON. The largest valid request has about 700.
const MAX_VALUES: usize = 5000;
/// What a request takes besides its body and its messages.
const REQUEST_BYTES: usize = 16 << 10;

/// An authenticated request.
pub(crate) struct Request {
    caller: Caller,
    /// The scheme and authority by which the client has reached this node.
    origin: String,
    region: String,
    body: Bytes,
}

impl Deref for Request {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

/// The memory for handling a request, besides the copies of its text, which are reserved with the body.
pub(crate) fn working_memory(body: &[u8]) -> Result<usize> {
    match Shape::of(body) {
        shape if shape.commas <= MAX_VALUES => Ok(REQUEST_BYTES + shape.tree_bytes()),
        _ => {
            Err(Kind::InvalidParameterValue
                .because(format!("The request has more than {MAX_VALUES} values.")))
        }
    }
}

pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let invalid = |reason: String| {
        Kind::InvalidParameterValue.because(format!("The request body is not valid: {reason:.300}."))
    };
    let text =
        str::from_utf8(if body.is_empty() { b"{}" } else { body }).map_err(|it| invalid(it.to_string()))?;
    check_long_strings::<T>(text).map_err(invalid)?;
    serde_json::from_str(text).map_err(|it| invalid(it.to_string()))
}

impl Request {
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T> {
        parse(&self.body)
    }

    pub(crate) fn account(&self) -> &str {
        &self.broker.config_at_start().sqs_account_id
    }

    pub(crate) fn url(&self, queue: &str) -> String {
        format!("{}/{}/{queue}", self.origin, self.account())
    }

    pub(crate) fn arn(&self, queue: &str) -> String {
        format!("arn:aws:sqs:{}:{}:{queue}", self.region, self.account())
    }
}

/// Only the last part of a queue's URL counts.
pub(crate) fn queue_name(url: &Option<String>) -> Result<&str> {
    let url = url.as_deref().ok_or_else(|| missing("QueueUrl"))?;
    Ok(url.trim_end_matches('/').rsplit('/').next().unwrap_or_default())
}

pub(crate) fn header<'a>(head: &'a Parts, name: &str) -> &'a str {
    head.headers.get(name).and_then(|it| it.to_str().ok()).unwrap_or_default()
}

/// Whether an AWS client has sent this.
pub fn is_request(head: &Parts) -> bool {
    head.headers.contains_key(TARGET) || header(head, "authorization").starts_with(ALGORITHM)
}

type Action = for<'a> fn(&'a Request) -> BoxFuture<'a, Result<Value>>;

const ACTIONS: [(&str, Action); 18] = [
    ("ChangeMessageVisibility", |it| receiving::change_one(it).boxed()),
    ("ChangeMessageVisibilityBatch", |it| receiving::change_batch(it).boxed()),
    ("CreateQueue", |it| queues::create(it).boxed()),
    ("DeleteMessage", |it| receiving::delete_one(it).boxed()),
    ("DeleteMessageBatch", |it| receiving::delete_batch(it).boxed()),
    ("DeleteQueue", |it| queues::delete(it).boxed()),
    ("GetQueueAttributes", |it| queues::get_attributes(it).boxed()),
    ("GetQueueUrl", |it| queues::get_url(it).boxed()),
    ("ListDeadLetterSourceQueues", |it| queues::list_sources(it).boxed()),
    ("ListQueueTags", |it| queues::list_tags(it).boxed()),
    ("ListQueues", |it| queues::list(it).boxed()),
    ("PurgeQueue", |it| queues::purge(it).boxed()),
    ("ReceiveMessage", |it| receiving::receive(it).boxed()),
    ("SendMessage", |it| sending::send_one(it).boxed()),
    ("SendMessageBatch", |it| sending::send_batch(it).boxed()),
    ("SetQueueAttributes", |it| queues::set_attributes(it).boxed()),
    ("TagQueue", |it| queues::tag(it).boxed()),
    ("UntagQueue", |it| queues::untag(it).boxed()),
];

fn unknown_action(target: &str) -> Error {
    match target.strip_prefix("AmazonSQS.") {
        Some("AddPermission" | "RemovePermission") => {
            Kind::UnsupportedOperation.because("IAM policies are not supported: use 'alluvium acl'.")
        }
        Some("StartMessageMoveTask" | "CancelMessageMoveTask" | "ListMessageMoveTasks") => {
            Kind::UnsupportedOperation.because("Move tasks are not supported: use 'alluvium queue redrive'.")
        }
        _ => {
            Kind::InvalidAction.because(format!("The action '{target:.100}' is not valid for this endpoint."))
        }
    }
}

/// `body` reads the request's body, within the memory budget. It is awaited only if the request names a known access key.
pub async fn serve(
    head: Parts,
    body: BoxFuture<'static, std::result::Result<(Bytes, Vec<Share>), ServiceError>>,
    (mut caller, connection): (Caller, &ConnectionUser),
    authenticator: Option<&Arc<Authenticator>>,
) -> Response<Bytes> {
    if !head.headers.contains_key(TARGET) {
        return query_protocol_error();
    }
    (caller.context.client_id, caller.context.api) = ("sqs".into(), "SQS");
    let (broker, target, mut budget) = (Arc::clone(&caller.broker), header(&head, TARGET), caller.budget());
    let action = ACTIONS.iter().find(|it| target.strip_prefix("AmazonSQS.") == Some(it.0));
    let handled = async {
        let authorization = Authorization::parse(header(&head, "authorization"));
        let (body, of_address) =
            authenticate(&head, authorization.as_ref(), body, (&mut caller, connection), authenticator)
                .await?;
        // Until now, the body counted against the client's address.
        let bytes = of_address.into_iter().map(|it| it.bytes()).sum::<usize>();
        budget = caller.budget();
        let mut memory = budget.reserve(working_memory(&body)? + bytes).await?;
        if target == "AmazonSQS.ReceiveMessage" {
            // `acquire` charges this part, to another pool while it waits.
            drop(memory.split_off(REQUEST_BYTES));
        }
        let is_secure =
            authenticator.is_some_and(|it| it.tls.is_some()) || header(&head, "x-forwarded-proto") == "https";
        let origin = format!("{}://{:.300}", if is_secure { "https" } else { "http" }, header(&head, "host"));
        let region = format!("{:.64}", authorization.map_or("us-east-1", |it| it.region));
        action.ok_or_else(|| unknown_action(target))?.1(&Request { caller, origin, region, body }).await
    };
    let result = handled.await;
    let error = result.as_ref().err().map(|it| format!("{:?}", it.kind)).unwrap_or_default();
    broker.metrics.sqs_requests.with_label_values(&[action.map_or("unknown", |it| it.0), &error]).inc();
    response(result).map(|bytes| budget.charge(bytes.len()).attach(bytes))
}

/// A listener without SASL takes any key. Its client is anonymous, or the subject of its certificate.
async fn authenticate(
    head: &Parts,
    authorization: Option<&Authorization<'_>>,
    body: BoxFuture<'static, std::result::Result<(Bytes, Vec<Share>), ServiceError>>,
    (caller, connection): (&mut Caller, &ConnectionUser),
    authenticator: Option<&Arc<Authenticator>>,
) -> Result<(Bytes, Vec<Share>)> {
    let Some(authenticator) = authenticator.filter(|it| it.sasl.is_some()) else {
        connection.authenticate(None, caller, "").await?;
        return Ok(body.await?);
    };
    let authorization = authorization.ok_or_else(|| match header(head, "authorization") {
        "" => Kind::MissingAuthenticationToken
            .because("The request must be signed with an access key; see 'alluvium user key create'."),
        _ => Kind::IncompleteSignature
            .because("The header Authorization is not a valid AWS Signature Version 4."),
    })?;
    if let Err(error) = authorization.check(head, caller.broker.clock.now_ms()) {
        authenticator.reject(caller, &error.message).await;
        return Err(error);
    }
    let claim = authenticator.find_key(caller, authorization.key).await?;
    let (body, memory) = body.await?;
    let signed = authorization.signed_text(head, &body);
    match claim.verify((caller, connection), authorization.scope, &signed, &authorization.signature).await {
        Err(error) if error.error == ErrorCode::SaslAuthenticationFailed => {
            Err(Kind::SignatureDoesNotMatch.because(error.reason))
        }
        verified => Ok(verified.map(|()| (body, memory))?),
    }
}

fn response(result: Result<Value>) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    let mut headers = vec![
        ("content-type", "application/x-amz-json-1.0".to_owned()),
        ("x-amzn-requestid", Uuid::new_v4().to_string()),
    ];
    let body = result.unwrap_or_else(|Error { kind, message }| {
        *response.status_mut() = kind.status();
        let side = if kind.status().is_client_error() { "Sender" } else { "Receiver" };
        headers.push(("x-amzn-query-error", format!("{};{side}", kind.code())));
        json!({"__type": format!("com.amazonaws.sqs#{kind:?}"), "message": message})
    });
    for (name, value) in headers {
        HeaderValue::try_from(value).map(|it| response.headers_mut().insert(name, it)).ok();
    }
    response.map(|_| serde_json::to_vec(&body).unwrap_or_default().into())
}

/// Clients that speak the Query protocol can only read an error in XML.
fn query_protocol_error() -> Response<Bytes> {
    let mut response = Response::new(Bytes::from_static(
        b"<ErrorResponse><Error><Type>Sender</Type><Code>AWS.SimpleQueueService.UnsupportedOperation</Code><Message>This endpoint \
          serves only the JSON protocol of SQS. Use an AWS SDK from 2024 or later.</Message></Error></ErrorResponse>",
    ));
    *response.status_mut() = Kind::UnsupportedOperation.status();
    response.headers_mut().insert("content-type", HeaderValue::from_static("text/xml"));
    response
}
