//! An authenticated request as the actions see it, and the parsing of its parameters.

use std::ops::Deref;

use alluvium_formats::{json_shape::Shape, records::json_errors::check_long_strings};
use alluvium_service::caller::Caller;
use bytes::Bytes;
use http::request::Parts;
use serde::de::DeserializeOwned;

use crate::error::{Error, Kind, Result, missing};

/// The memory of a request besides its body and its messages.
pub(crate) const REQUEST_BYTES: usize = 16 << 10;
/// The most JSON values that a body may have, because a parsed value takes far more memory than its text. The largest
/// valid request has about 700.
const MAX_VALUES: usize = 5000;

pub(crate) struct Request {
    pub(crate) caller: Caller,
    /// The scheme and authority of the queue URLs in the response.
    pub(crate) origin: String,
    /// The region of the ARNs in the response.
    pub(crate) region: String,
    pub(crate) body: Bytes,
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

impl Deref for Request {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

/// The memory for handling a request, besides the copies of its text, which are reserved with the body.
pub(crate) fn working_memory(body: &[u8]) -> Result<usize> {
    let shape = Shape::of(body);
    if shape.commas > MAX_VALUES {
        let message = format!("The request has more than {MAX_VALUES} values.");
        return Err(Kind::InvalidParameterValue.because(message));
    }

    Ok(REQUEST_BYTES + shape.tree_bytes())
}

/// Parses a body as JSON. An empty body counts as an empty object.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    let body: &[u8] = if body.is_empty() { b"{}" } else { body };

    let text = str::from_utf8(body).map_err(|error| invalid_body(error.to_string()))?;
    check_long_strings::<T>(text).map_err(invalid_body)?;
    serde_json::from_str(text).map_err(|error| invalid_body(error.to_string()))
}

/// The name in the parameter `QueueUrl`. Only the last segment of the URL counts.
pub(crate) fn queue_name(url: &Option<String>) -> Result<&str> {
    let url = url.as_deref().ok_or_else(|| missing("QueueUrl"))?;
    Ok(url.trim_end_matches('/').rsplit('/').next().unwrap_or_default())
}

/// The value of a header. It is empty if the header is missing, or is not ASCII text.
pub(crate) fn header<'a>(head: &'a Parts, name: &str) -> &'a str {
    head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

fn invalid_body(reason: String) -> Error {
    Kind::InvalidParameterValue.because(format!("The request body is not valid: {reason:.300}."))
}
