//! Repeats the request of a flush, verification or reset until the task has ended.

use std::time::Duration;

use alluvium_client::failure::Failure;
use alluvium_protocol::ErrorCode;
use hyper::Method;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{Selection, subject};
use crate::{
    Context,
    connection::http::{Api, Request, error_code, items, text},
    terminal::{notice::warn, output::Progress},
};

/// A broker waits for the controller and then for the leaders, each of which may be unreachable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF: Duration = Duration::from_millis(200);

pub(super) struct Tasks {
    api: Api,
    topics: Vec<String>,
    /// How long to wait for a missing leader, once nothing else is left to do.
    timeout: Duration,
}

pub(super) struct Results {
    /// Each outcome, with its topic and partition.
    pub(super) rows: Vec<Value>,
    pub(super) failures: Vec<Failure>,
    pub(super) skipped: Vec<String>,
}

impl Tasks {
    pub(super) async fn connect(context: &Context, selection: Selection) -> Result<Self, Failure> {
        let api = Api::connect(context, &selection.urls).await?;
        Ok(Self {
            api,
            topics: selection.topics,
            timeout: Duration::from_millis(context.settings.timeout_ms),
        })
    }

    pub(super) async fn run(&self, task: &str, mut body: Value) -> Result<Results, Failure> {
        if !self.topics.is_empty() {
            body["topics"] = self.topics.clone().into();
        }
        body["id"] = uuid::Uuid::new_v4().to_string().into();
        let progress = Progress::start("{spinner} {pos} partitions left");
        let mut last_busy = Instant::now();
        let mut has_warned = false;
        loop {
            let mut request = Request::new(Method::POST, format!("tier/{task}")).body(body.to_string());
            request.timeout = REQUEST_TIMEOUT;
            let response = self.api.call("the bucket", request).await?;
            let results = items(&response["results"]);
            if response["done"] == false {
                last_busy = Instant::now();
                // With a store that hangs, the other partitions can take long to fail too.
                let has_failed = |it: &&Value| it["error"].is_string() && !awaits_failover(it);
                if !has_warned && let Some(failed) = results.iter().find(has_failed) {
                    warn(format!("{}: {}; continuing", subject(failed), text(&failed["message"])));
                    has_warned = true;
                }
            } else if !results.iter().any(awaits_failover) || last_busy.elapsed() >= self.timeout {
                return Ok(Results::of(&response));
            }
            progress
                .at(results.iter().filter(|it| it["done"] == false || awaits_failover(it)).count() as u64);
            sleep(BACKOFF).await;
        }
    }
}

fn awaits_failover(result: &Value) -> bool {
    error_code(result).is_some_and(|it| it.is_retriable() && it != ErrorCode::KafkaStorageError)
}

impl Results {
    fn of(response: &Value) -> Self {
        let skipped = items(&response["skipped"]).iter().map(|it| text(it).to_owned()).collect();
        let mut results = Self { rows: Vec::new(), failures: Vec::new(), skipped };
        for result in items(&response["results"]) {
            if let Some(message) = result["message"].as_str() {
                let code = error_code(result).unwrap_or(ErrorCode::UnknownServerError).number();
                let subject = subject(result);
                results.failures.push(Failure::kafka(code, &subject, format!("{subject}: {message}")));
            } else if result["outcome"].is_object() {
                let mut row = result["outcome"].clone();
                row["topic"] = result["topic"].clone();
                row["partition"] = result["partition"].clone();
                results.rows.push(row);
            }
        }
        results
    }
}
