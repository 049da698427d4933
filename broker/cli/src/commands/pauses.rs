//! A client for the routes that pause and resume a group or queue.

use std::time::Duration;

use alluvium_client::failure::{Exit, Failure};
use alluvium_protocol::ErrorCode;
use consumer_groups::pause::{Pause, Pauses, Scope};
use hyper::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::{
    Context,
    commands::group::uncommitted::Place,
    connection::http::{Api, Request, encoded, items, number, text},
    terminal::{notice::note, output::count_of},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// With default settings, members give up a partition sooner than this.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);
/// How long the broker may wait for a new group to commit, before it pauses it.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_NAMED_MEMBERS: usize = 5;

/// A group's pauses, and how far its members have followed them.
pub(crate) struct PauseStatus {
    pub(crate) pauses: Pauses,
    pub(crate) is_released: bool,
    /// The members that have not, each as its client ID and host.
    waiting_for: Vec<String>,
    /// Why the members cannot be paused, if so.
    pub(crate) without_effect: Option<String>,
    /// The broker's clock.
    pub(crate) now_ms: i64,
}

impl PauseStatus {
    fn from_json(status: &Value) -> Self {
        let mut pauses = Vec::new();
        for pause in items(&status["pauses"]) {
            let scope = match (pause["topic"].as_str(), pause["partition"].as_i64()) {
                (None, _) => Scope::All,
                (Some(topic), None) => Scope::Topic(topic.to_owned()),
                (Some(topic), Some(partition)) => Scope::Partition(topic.to_owned(), partition as i32),
            };
            pauses.push(Pause { scope, until_ms: pause["until_ms"].as_i64() });
        }

        let name = |member: &Value| format!("{} at {}", text(&member["client"]), text(&member["host"]));
        Self {
            pauses: Pauses::new(pauses),
            is_released: status["released"] == true,
            waiting_for: items(&status["waiting_for"]).iter().map(name).collect(),
            without_effect: status["without_effect"].as_str().map(str::to_owned),
            now_ms: number(&status["now_ms"]),
        }
    }

    /// What holds up the release.
    pub(crate) fn obstacle(&self) -> String {
        let count = self.waiting_for.len();
        if count == 0 {
            return "a rebalance or an open transaction".to_owned();
        }

        let named = self.waiting_for[..count.min(MAX_NAMED_MEMBERS)].join(", ");
        let more = if count > MAX_NAMED_MEMBERS { ", ..." } else { "" };
        format!("{}: {named}{more}", count_of(count, "member"))
    }
}

pub(crate) struct PauseClient {
    api: Api,
    pub(crate) group: String,
    uncommitted: Option<Place>,
}

impl PauseClient {
    pub(crate) async fn connect(context: &Context, group: &str) -> Result<Self, Failure> {
        let Some(api) = Api::over_kafka(context).await? else {
            let message = "these brokers cannot pause a group";
            return Err(Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", group, message)
                .hint("Kafka has no pauses"));
        };
        Ok(Self { api, group: group.to_owned(), uncommitted: None })
    }

    pub(crate) fn with_uncommitted(self, uncommitted: Option<Place>) -> Self {
        Self { uncommitted, ..self }
    }

    pub(crate) async fn status(&self) -> Result<PauseStatus, Failure> {
        self.call(self.request(Method::GET, "pause")).await
    }

    /// Pauses the scopes until a time by the broker's clock, or until they are resumed.
    pub(crate) async fn pause(
        &self,
        scopes: &[Scope],
        until_ms: Option<i64>,
    ) -> Result<PauseStatus, Failure> {
        let body =
            json!({"partitions": strings(scopes), "until_ms": until_ms, "uncommitted": self.uncommitted});
        let mut request = self.request(Method::POST, "pause").body(body.to_string());
        request.timeout += FIRST_COMMIT_TIMEOUT;

        self.call(request).await.map_err(|failure| {
            let message = failure.message.replace("set 'uncommitted'", "set --uncommitted");
            failure.with_message(message)
        })
    }

    /// Ends every pause of the scopes.
    pub(crate) async fn resume(&self, scopes: &[Scope]) -> Result<PauseStatus, Failure> {
        let body = json!({"partitions": strings(scopes)});
        self.call(self.request(Method::POST, "resume").body(body.to_string())).await
    }

    /// Takes back one call of `pause`, and leaves other pauses of the same partitions alone.
    pub(crate) async fn end(&self, scopes: &[Scope], until_ms: Option<i64>) -> Result<PauseStatus, Failure> {
        let entries: Vec<String> =
            scopes.iter().map(|scope| Pause { scope: scope.clone(), until_ms }.to_string()).collect();
        self.call(self.request(Method::POST, "resume").body(json!({"entries": entries}).to_string())).await
    }

    /// Waits until the members have given up the paused partitions. Returns earlier if they cannot be paused, if no
    /// pause is left, or at the deadline.
    pub(crate) async fn wait_for_release(&self, deadline: Instant) -> Result<PauseStatus, Failure> {
        let mut next_note = Instant::now() + NOTE_INTERVAL;
        let mut noted = String::new();
        loop {
            let status = self.status().await?;
            let is_futile = status.without_effect.is_some() || status.pauses.is_empty();
            if status.is_released || is_futile || Instant::now() >= deadline {
                return Ok(status);
            }

            if Instant::now() >= next_note && status.obstacle() != noted {
                noted = status.obstacle();
                note(format!("waiting for {noted}"));
                next_note = Instant::now() + NOTE_INTERVAL;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn request(&self, method: Method, action: &str) -> Request {
        Request::new(method, format!("groups/{}/{action}", encoded(&self.group)))
    }

    async fn call(&self, request: Request) -> Result<PauseStatus, Failure> {
        Ok(PauseStatus::from_json(&self.api.call(&self.group, request).await?))
    }
}

fn strings(scopes: &[Scope]) -> Vec<String> {
    scopes.iter().map(Scope::to_string).collect()
}

/// The failure of a command that needs a pause which the members cannot follow.
pub(crate) fn cannot_be_paused(group: &str, reason: &str) -> Failure {
    Failure::kafka(ErrorCode::NonEmptyGroup.number(), group, reason)
}
