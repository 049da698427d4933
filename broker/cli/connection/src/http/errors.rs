//! Turns the error responses of the HTTP API into failures and exit codes.

use alluvium_api::error::Failure as ErrorBody;
use alluvium_client::failure::{Exit, Failure};
use alluvium_protocol::ErrorCode;
use serde::Deserialize;
use serde_json::Value;

/// The failure that an error response stands for.
pub fn failure(item: &str, status: u16, body: &Value) -> Failure {
    let ErrorBody { error: name, message } = error_body(body);
    let message = message.unwrap_or_else(|| format!("HTTP status {status}"));
    // For a path that it does not know, a broker's message refers to its OpenAPI document.
    if status == 404 && message.contains("/v1/openapi.json") {
        let message = "the broker does not have this feature, or --url is not its HTTP address";
        return Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", item, message)
            .hint("upgrade all nodes first");
    }

    let exit = match status {
        400 | 413 | 422 => Exit::Usage,
        401 | 403 => Exit::Denied,
        404 => Exit::NotFound,
        _ => Exit::Failed,
    };
    let mut failure = Failure::local(exit, name.as_deref().unwrap_or("HTTP"), item, message);
    failure.code = name.as_deref().and_then(code_named).map(ErrorCode::number);
    failure
}

/// The code that an object's field `error` names.
pub fn error_code(body: &Value) -> Option<ErrorCode> {
    code_named(&error_body(body).error?)
}

fn code_named(name: &str) -> Option<ErrorCode> {
    // The range covers all of Kafka's error codes.
    (-1..200).filter_map(ErrorCode::from_number).find(|code| code.name() == name)
}

/// Reads the body of an error response. One of another shape has neither a name nor a message.
pub(super) fn error_body(body: &Value) -> ErrorBody {
    ErrorBody::deserialize(body).unwrap_or_default()
}
