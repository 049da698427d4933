//! The demo's HTTP client.

use alluvium_api::queues::{Delivery, Received};
use alluvium_client::failure::Failure;
use anyhow::Context;
use serde::Serialize;
use serde_json::Value;
use ureq::{Agent, http::Request};

use super::failover::{Failover, REQUEST_TIMEOUT};

pub(super) struct Api {
    agent: Agent,
    pub(super) failover: Failover,
}

impl Api {
    pub(super) fn new(client: &'static str, urls: &[String]) -> Self {
        let config = Agent::config_builder().proxy(None).http_status_as_error(false);
        let agent = config.timeout_global(Some(REQUEST_TIMEOUT)).build().new_agent();
        Self { agent, failover: Failover::new(client, urls) }
    }

    /// Sends a request, and retries it on the next broker if it fails.
    pub(super) async fn call(
        &mut self,
        method: &'static str,
        path: &str,
        body: &impl Serialize,
    ) -> Result<Value, Failure> {
        loop {
            match self.send(method, path, body).await {
                Ok(response) => {
                    self.failover.succeeded();
                    return Ok(response);
                }
                Err(error) => self.failover.failed(error).await?,
            }
        }
    }

    /// Sends a request once.
    pub(super) async fn send(
        &self,
        method: &'static str,
        path: &str,
        body: &impl Serialize,
    ) -> anyhow::Result<Value> {
        let agent = self.agent.clone();
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.failover.url()))
            .header("Content-Type", "application/json")
            .body(serde_json::to_string(body)?)?;

        let response = tokio::task::spawn_blocking(move || exchange(&agent, request)).await?;
        response.with_context(|| format!("{method} {path}"))
    }
}

/// The records in the response of a queue's `receive` endpoint. An error body (status 409, see `exchange`) has none.
pub(super) fn deliveries(response: Value) -> Vec<Delivery> {
    serde_json::from_value(response).map(|received: Received| received.records).unwrap_or_default()
}

fn exchange(agent: &Agent, request: Request<String>) -> anyhow::Result<Value> {
    let mut response = agent.run(request)?;
    let status = response.status();
    let text = response.body_mut().read_to_string()?;

    // A retry cannot help after status 409. Either the resource exists from an earlier run, or a record's acquisition
    // lock was lost in a failover, and the record is delivered again.
    anyhow::ensure!(status.is_success() || status == 409, "{status}: {text}");
    Ok(serde_json::from_str(&text).unwrap_or_default())
}
