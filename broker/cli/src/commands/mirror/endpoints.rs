//! Sends the requests that concern one mirror to the brokers' HTTP API.

use std::time::Duration;

use alluvium_api::mirrors::{Mirror as MirrorStatus, MirrorTopic};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, encoded},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_protocol::ErrorCode;
use hyper::Method;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;

use super::Target;

/// For a request that the broker answers only after it has asked the source.
pub(super) const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);

/// The endpoints of one mirror.
pub(super) struct Mirror {
    pub(super) api: Api,
    pub(super) name: String,
}

impl Mirror {
    pub(super) async fn connect(context: &Context, target: Target) -> Result<Self, Failure> {
        Ok(Self { api: Api::connect(context, &target.urls).await?, name: target.name })
    }

    /// A request without a body. `suffix` follows the mirror's name in the path.
    pub(super) fn request(&self, method: Method, suffix: &str) -> Request {
        Request::new(method, format!("mirrors/{}{suffix}", encoded(&self.name)))
    }

    /// Like `request`, with a JSON body.
    pub(super) fn request_with(&self, method: Method, suffix: &str, body: &impl Serialize) -> Request {
        self.request(method, suffix).body(json!(body).to_string())
    }

    /// Sends a request, and returns the body of its response.
    pub(super) async fn send<T: DeserializeOwned>(&self, request: Request) -> Result<T, Failure> {
        self.api.call_for(&self.name, request).await.map_err(without_denial)
    }

    /// Sends a request whose response has no body.
    pub(super) async fn change(&self, request: Request) -> Result<(), Failure> {
        self.api.call(&self.name, request).await.map(drop).map_err(without_denial)
    }

    /// Sends a request that the broker answers only after it has asked the source.
    pub(super) async fn ask_source<T: DeserializeOwned>(&self, mut request: Request) -> Result<T, Failure> {
        request.timeout = SOURCE_TIMEOUT;
        self.api.call_for(&self.name, request).await
    }

    pub(super) async fn status(&self) -> Result<MirrorStatus, Failure> {
        self.send(self.request(Method::GET, "")).await
    }

    /// The named topics of a status, or all of them if `names` is empty.
    pub(super) fn select<'a>(
        &self,
        status: &'a MirrorStatus,
        names: &[String],
    ) -> Result<Vec<&'a MirrorTopic>, Failure> {
        for name in names {
            if !status.topics.iter().any(|topic| topic.name == *name) {
                return Err(self.unknown_topic(name));
            }
        }
        Ok(status.topics.iter().filter(|topic| names.is_empty() || names.contains(&topic.name)).collect())
    }

    pub(super) fn unknown_topic(&self, topic: &str) -> Failure {
        let message = format!("mirror '{}' has no topic '{topic}'", self.name);
        Failure::local(Exit::NotFound, "NOT_FOUND", topic, message).hint(self.status_command())
    }

    /// The command that shows the mirror's status, for a hint.
    pub(super) fn status_command(&self) -> String {
        format!("alluvium mirror status {}", self.name)
    }
}

/// Corrects the exit status of a change that the mirror's state forbids: it has HTTP status 403, but no permission is
/// missing.
fn without_denial(failure: Failure) -> Failure {
    match failure.error_code() {
        Some(code @ ErrorCode::PolicyViolation) => {
            Failure::kafka(code.number(), failure.item, failure.message)
        }
        _ => failure,
    }
}
