//! Builds requests of the HTTP API.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

/// A broker that does not respond within this time, beyond the wait that a request asks for, counts as failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// A request that is safe to repeat.
pub struct Request {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) body: Bytes,
    /// How long to wait for one broker.
    pub timeout: Duration,
    pub(super) idempotency_key: String,
}

impl Request {
    /// A request for `/v1/PATH`.
    pub fn new(method: Method, path: String) -> Self {
        Self::at_root(method, format!("v1/{path}"))
    }

    /// A request for `/PATH`, as in the schema registry's API.
    pub fn at_root(method: Method, path: String) -> Self {
        let idempotency_key = uuid::Uuid::new_v4().to_string();
        Self { method, path, body: Bytes::new(), timeout: ATTEMPT_TIMEOUT, idempotency_key }
    }

    /// Adds a query parameter, if it has a value.
    pub fn with(mut self, name: &str, value: Option<impl ToString>) -> Self {
        if let Some(value) = value {
            let separator = if self.path.contains('?') { '&' } else { '?' };
            self.path = format!("{}{separator}{name}={}", self.path, encoded(&value.to_string()));
        }
        self
    }

    /// Makes this a long poll, which the broker may hold for `wait`.
    pub fn waiting(self, wait: Duration) -> Self {
        Self { timeout: self.timeout + wait, ..self }.with("wait", Some(format!("{}ms", wait.as_millis())))
    }

    pub fn body(self, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..self }
    }
}

/// Encodes a path segment or a query value.
pub fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}
