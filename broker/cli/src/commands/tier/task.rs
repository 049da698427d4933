//! Runs `tier flush`, `verify`, `reset` and `resume`. Each is a *task* in the brokers that can outlast a request, so the
//! request is repeated with the same task ID until the task has ended in every partition.

use std::time::Duration;

use alluvium_api::tier::{TierOutcome, TierProgress, TierResult, TierResume, TierTask};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, error_code},
};
use alluvium_cli_terminal::{notice::warn, output::Progress};
use alluvium_client::failure::Failure;
use alluvium_protocol::ErrorCode;
use serde::Serialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Selection, post};

const BACKOFF: Duration = Duration::from_millis(200);

#[derive(Clone, Copy)]
pub(super) enum Task {
    Flush,
    Verify {
        reads_records: bool,
    },
    Reset {
        is_preview: bool,
    },
    /// Always concerns all topics.
    Resume {
        is_forced: bool,
    },
}

/// Runs tasks on the selected topics.
pub(super) struct Tasks {
    api: Api,
    topics: Vec<String>,
    /// How long to wait for a missing leader, once nothing else is left to do.
    timeout: Duration,
}

/// What a task has done.
pub(super) struct Results {
    pub(super) rows: Vec<Row>,
    pub(super) failures: Vec<Failure>,
    /// The topics that are not uploaded.
    pub(super) skipped: Vec<String>,
}

/// A task's outcome in one partition, or for the cluster's metadata if `topic` and `partition` are `None`.
#[derive(Serialize)]
pub(super) struct Row {
    #[serde(flatten)]
    pub(super) outcome: TierOutcome,
    pub(super) topic: Option<String>,
    pub(super) partition: Option<i32>,
}

impl Tasks {
    pub(super) async fn connect(context: &Context, selection: Selection) -> Result<Self, Failure> {
        let api = Api::connect(context, &selection.urls).await?;
        let timeout = Duration::from_millis(context.settings.timeout_ms);
        Ok(Self { api, topics: selection.topics, timeout })
    }

    pub(super) async fn run(&self, task: Task) -> Result<Results, Failure> {
        let id = uuid::Uuid::new_v4();
        let progress = Progress::start("{spinner} {pos} partitions left");
        let mut last_busy = Instant::now();
        let mut has_warned = false;
        loop {
            let response: TierProgress = self.api.call_for("the bucket", self.request(task, id)).await?;
            let results = &response.results;

            if !response.done {
                last_busy = Instant::now();
                // With a store that hangs, the other partitions can take long to fail too.
                if !has_warned && let Some(failed) = results.iter().find(|result| has_failed(result)) {
                    let subject = subject(failed.topic.as_deref(), failed.partition);
                    let message = failed.cause.message.as_deref().unwrap_or_default();
                    warn(format!("{subject}: {message}; continuing"));
                    has_warned = true;
                }
            } else if !results.iter().any(awaits_failover) || last_busy.elapsed() >= self.timeout {
                return Ok(Results::of(response));
            }

            let left = results.iter().filter(|result| !result.done || awaits_failover(result)).count();
            progress.at(left as u64);
            sleep(BACKOFF).await;
        }
    }

    /// The request that starts the task with this ID, or continues it.
    fn request(&self, task: Task, id: uuid::Uuid) -> Request {
        let body = TierTask { topics: self.topics.clone(), id: Some(id.to_string()), ..TierTask::default() };
        match task {
            Task::Flush => post("flush", &body),
            Task::Verify { reads_records } => {
                post("verify", &TierTask { records: Some(reads_records), ..body })
            }
            Task::Reset { is_preview } => post("reset", &TierTask { dry_run: Some(is_preview), ..body }),
            Task::Resume { is_forced } => post("resume", &TierResume { id: body.id, force: is_forced }),
        }
    }
}

impl Results {
    fn of(response: TierProgress) -> Self {
        let mut results = Self { rows: Vec::new(), failures: Vec::new(), skipped: response.skipped };
        for result in response.results {
            if let Some(message) = &result.cause.message {
                let code = error_of(&result).unwrap_or(ErrorCode::UnknownServerError).number();
                let subject = subject(result.topic.as_deref(), result.partition);
                results.failures.push(Failure::kafka(code, &subject, format!("{subject}: {message}")));
            } else if let Some(outcome) = result.outcome {
                results.rows.push(Row { outcome, topic: result.topic, partition: result.partition });
            }
        }
        results
    }
}

impl Row {
    pub(super) fn subject(&self) -> String {
        subject(self.topic.as_deref(), self.partition)
    }

    /// What a verification has found.
    pub(super) fn problems(&self) -> &[String] {
        match &self.outcome {
            TierOutcome::Verified { problems, .. } => problems,
            _ => &[],
        }
    }
}

/// Names a partition, or the metadata.
fn subject(topic: Option<&str>, partition: Option<i32>) -> String {
    match topic.zip(partition) {
        Some((topic, partition)) => format!("{topic}-{partition}"),
        None => "the metadata".to_owned(),
    }
}

/// Whether the result has an error that a repeated request does not resolve.
fn has_failed(result: &TierResult) -> bool {
    result.cause.error.is_some() && !awaits_failover(result)
}

/// Whether the error is that of a missing or changing leader, for which a repeated request tries again.
fn awaits_failover(result: &TierResult) -> bool {
    error_of(result).is_some_and(|code| code.is_retriable() && code != ErrorCode::KafkaStorageError)
}

fn error_of(result: &TierResult) -> Option<ErrorCode> {
    error_code(&json!(result.cause))
}
