//! Pauses and resumes a group or queue through the HTTP API.
//!
//! A pause has the coordinator take partitions away from the members, which keep running. Its *scope* is the whole
//! group, a topic or a partition. It is *released* once the members have given those partitions up.

use std::time::Duration;

use alluvium_api::pauses::{PauseRequest, PauseState, ResumeRequest, Uncommitted};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, encoded},
};
use alluvium_cli_terminal::{notice::note, output::count_of};
use alluvium_client::failure::{Exit, Failure};
use alluvium_protocol::ErrorCode;
use consumer_groups::pause::{Pause, Pauses, Scope};
use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::commands::group::uncommitted::Place;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often to say what a release is waiting for. With default settings, members give up a partition sooner.
const NOTE_INTERVAL: Duration = Duration::from_secs(10);
/// How long the broker may wait for a new group to commit, before it pauses it.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_NAMED_MEMBERS: usize = 5;

/// A group's pauses, and how far its members have followed them.
pub(crate) struct PauseStatus {
    pub(crate) pauses: Pauses,
    pub(crate) is_released: bool,
    /// The members that still hold paused partitions, each as its client ID and host.
    waiting_for: Vec<String>,
    /// Why the members cannot be paused, if so.
    pub(crate) without_effect: Option<String>,
    /// The broker's clock.
    pub(crate) now_ms: i64,
}

impl From<PauseState> for PauseStatus {
    fn from(state: PauseState) -> Self {
        let mut pauses = Vec::new();
        for pause in state.pauses {
            let scope = match (pause.topic, pause.partition) {
                (None, _) => Scope::All,
                (Some(topic), None) => Scope::Topic(topic),
                (Some(topic), Some(partition)) => Scope::Partition(topic, partition),
            };
            pauses.push(Pause { scope, until_ms: pause.until_ms });
        }

        let members = state.waiting_for.iter().map(|member| format!("{} at {}", member.client, member.host));
        Self {
            pauses: Pauses::new(pauses),
            is_released: state.released,
            waiting_for: members.collect(),
            without_effect: state.without_effect,
            now_ms: state.now_ms,
        }
    }
}

impl PauseStatus {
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
    /// Where the members will continue in partitions that have no committed offset.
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
        let uncommitted = self.uncommitted.map(|place| match place {
            Place::Start => Uncommitted::Start,
            Place::End => Uncommitted::End,
        });
        let body = PauseRequest { partitions: strings(scopes), duration_ms: None, until_ms, uncommitted };
        let mut request = self.request(Method::POST, "pause").body(json!(body).to_string());
        request.timeout += FIRST_COMMIT_TIMEOUT;

        self.call(request).await.map_err(|failure| {
            // The broker's advice names the request's field, but the user knows it as a flag.
            let message = failure.message.replace("set 'uncommitted'", "set --uncommitted");
            failure.with_message(message)
        })
    }

    /// Ends every pause of the scopes.
    pub(crate) async fn resume(&self, scopes: &[Scope]) -> Result<PauseStatus, Failure> {
        self.send_resume(ResumeRequest { partitions: strings(scopes), entries: None }).await
    }

    /// Takes back one call of `pause`, and leaves other pauses of the same partitions alone.
    pub(crate) async fn end(&self, scopes: &[Scope], until_ms: Option<i64>) -> Result<PauseStatus, Failure> {
        let entries: Vec<String> =
            scopes.iter().map(|scope| Pause { scope: scope.clone(), until_ms }.to_string()).collect();
        self.send_resume(ResumeRequest { partitions: Vec::new(), entries: Some(entries) }).await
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

    async fn send_resume(&self, body: ResumeRequest) -> Result<PauseStatus, Failure> {
        self.call(self.request(Method::POST, "resume").body(json!(body).to_string())).await
    }

    fn request(&self, method: Method, action: &str) -> Request {
        Request::new(method, format!("groups/{}/{action}", encoded(&self.group)))
    }

    async fn call(&self, request: Request) -> Result<PauseStatus, Failure> {
        Ok(self.api.call_for::<PauseState>(&self.group, request).await?.into())
    }
}

fn strings(scopes: &[Scope]) -> Vec<String> {
    scopes.iter().map(Scope::to_string).collect()
}

/// The failure of a command that needs a pause which the members cannot follow.
pub(crate) fn cannot_be_paused(group: &str, reason: &str) -> Failure {
    Failure::kafka(ErrorCode::NonEmptyGroup.number(), group, reason)
}
