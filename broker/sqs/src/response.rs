//! Encodes the result of an action as an HTTP response.

use bytes::Bytes;
use http::{HeaderValue, Response};
use serde_json::{Value, json};
use uuid::Uuid;

use crate::error::{Error, Kind, Result};

pub(crate) fn encode(result: Result<Value>) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/x-amz-json-1.0"));
    set_header(&mut response, "x-amzn-requestid", Uuid::new_v4().to_string());

    let body = match result {
        Ok(body) => body,
        Err(Error { kind, message }) => {
            // SDKs take the exception's class from `__type`, and its older code from this header.
            let side = if kind.status().is_client_error() { "Sender" } else { "Receiver" };
            set_header(&mut response, "x-amzn-query-error", format!("{};{side}", kind.code()));
            *response.status_mut() = kind.status();
            json!({"__type": format!("com.amazonaws.sqs#{kind:?}"), "message": message})
        }
    };

    *response.body_mut() = serde_json::to_vec(&body).unwrap_or_default().into();
    response
}

/// The response to a client that speaks the older Query protocol. Such a client can only read an error in XML.
pub(crate) fn query_protocol_error() -> Response<Bytes> {
    let mut response = Response::new(Bytes::from_static(
        b"<ErrorResponse><Error><Type>Sender</Type><Code>AWS.SimpleQueueService.UnsupportedOperation</Code><Message>This endpoint \
          serves only the JSON protocol of SQS. Use an AWS SDK from 2024 or later.</Message></Error></ErrorResponse>",
    ));
    *response.status_mut() = Kind::UnsupportedOperation.status();
    response.headers_mut().insert("content-type", HeaderValue::from_static("text/xml"));
    response
}

fn set_header(response: &mut Response<Bytes>, name: &'static str, value: String) {
    if let Ok(value) = HeaderValue::try_from(value) {
        response.headers_mut().insert(name, value);
    }
}
