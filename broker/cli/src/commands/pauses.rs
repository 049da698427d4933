//! Pauses and resumes a group or queue through the HTTP API.
//!
//! A pause has the coordinator take partitions away from the members, which keep running. Its *scope* is the whole
//! group, a topic or a partition. It is *released* once the members have given those partitions up.

use std::time::Duration;

use alluvium_api::pauses::{PauseRequest, PauseState, ResumeRequest};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, encoded},
};
use alluvium_cli_terminal::notice::note;
use alluvium_client::failure::{Exit, Failure};
use alluvium_seek::{PauseControl, PauseStatus};
use consumer_groups::pause::{Pause, Pauses, Scope};
use hyper::Method;
use serde_json::json;

use crate::commands::group::uncommitted::Place;

/// How long the broker may wait for a new group to commit, before it pauses it.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(6);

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

    /// Ends every pause of the scopes.
    pub(crate) async fn resume(&self, scopes: &[Scope]) -> Result<PauseStatus, Failure> {
        self.send_resume(ResumeRequest { partitions: strings(scopes), entries: None }).await
    }

    async fn send_resume(&self, body: ResumeRequest) -> Result<PauseStatus, Failure> {
        self.call(self.request(Method::POST, "resume").body(json!(body).to_string())).await
    }

    fn request(&self, method: Method, action: &str) -> Request {
        Request::new(method, format!("groups/{}/{action}", encoded(&self.group)))
    }

    async fn call(&self, request: Request) -> Result<PauseStatus, Failure> {
        Ok(status_of(self.api.call_for(&self.group, request).await?))
    }
}

impl PauseControl for PauseClient {
    type Error = Failure;

    async fn status(&self) -> Result<PauseStatus, Failure> {
        self.call(self.request(Method::GET, "pause")).await
    }

    async fn pause(&self, scopes: &[Scope], until_ms: Option<i64>) -> Result<(), Failure> {
        let uncommitted = self.uncommitted.map(Into::into);
        let body = PauseRequest { partitions: strings(scopes), duration_ms: None, until_ms, uncommitted };
        let mut request = self.request(Method::POST, "pause").body(json!(body).to_string());
        request.timeout += FIRST_COMMIT_TIMEOUT;

        self.call(request).await.map_err(|failure| {
            // The broker's advice names the request's field, but the user knows it as a flag.
            let message = failure.message.replace("set 'uncommitted'", "set --uncommitted");
            failure.with_message(message)
        })?;
        Ok(())
    }

    async fn end(&self, scopes: &[Scope], until_ms: Option<i64>) -> Result<(), Failure> {
        let entries: Vec<String> =
            scopes.iter().map(|scope| Pause { scope: scope.clone(), until_ms }.to_string()).collect();
        self.send_resume(ResumeRequest { partitions: Vec::new(), entries: Some(entries) }).await?;
        Ok(())
    }

    fn note_wait(&self, obstacle: &str) {
        note(format!("waiting for {obstacle}"));
    }
}

fn status_of(state: PauseState) -> PauseStatus {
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
    PauseStatus {
        pauses: Pauses::new(pauses),
        is_released: state.released,
        waiting_for: members.collect(),
        without_effect: state.without_effect,
        now_ms: state.now_ms,
    }
}

fn strings(scopes: &[Scope]) -> Vec<String> {
    scopes.iter().map(Scope::to_string).collect()
}
