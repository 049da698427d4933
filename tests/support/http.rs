//! A client for the broker's HTTP API.

use std::time::Duration;

use serde_json::Value;
use ureq::{Agent, http::Request};

/// Sends a request such as `GET /v1/topics`. Returns the status (0 if there was no response) and the body.
pub(crate) fn send(base: &str, line: &str, headers: &[(&str, &str)], body: &[u8]) -> (u16, Value) {
    send_within(Duration::from_secs(90), base, line, headers, body)
}

/// Like `send`, with a custom timeout.
pub(crate) fn send_within(
    timeout: Duration,
    base: &str,
    line: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> (u16, Value) {
    let (method, path) = line.split_once(' ').expect("a method and a path");
    let request = Request::builder().method(method).uri(format!("{base}{path}"));
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let agent = Agent::config_builder().proxy(None).http_status_as_error(false);
    let agent = agent.timeout_global(Some(timeout)).build().new_agent();
    let response = agent
        .run(request.body(body).expect("a request"))
        .and_then(|mut it| Ok((it.status().as_u16(), it.body_mut().read_to_vec()?)));
    response.map_or_else(
        |error| (0, error.to_string().into()),
        |(status, body)| (status, serde_json::from_slice(&body).unwrap_or_default()),
    )
}

/// Like `send`, with a JSON body. `Value::Null` sends an empty body.
pub(crate) fn send_json(base: &str, line: &str, body: Value) -> (u16, Value) {
    send(base, line, &[], if body.is_null() { String::new() } else { body.to_string() }.as_bytes())
}

/// Sends a request, asserts a 2xx status, and returns the response body.
#[track_caller]
pub(crate) fn ok(base: &str, line: &str, body: Value) -> Value {
    let (status, response) = send_json(base, line, body);
    assert!((200..300).contains(&status), "{line}: {status} {response}");
    response
}

/// Extracts `field` from each element of a JSON array.
pub(crate) fn each(items: &Value, field: &str) -> Value {
    items.as_array().into_iter().flatten().map(|item| item[field].clone()).collect()
}
