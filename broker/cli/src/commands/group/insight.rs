//! What the HTTP API knows about groups beyond Kafka's APIs: their pauses and their recent history.
//!
//! The group commands also work without this information: against Kafka, and for users who may not read it.

use std::{collections::BTreeMap, time::Duration};

use alluvium_api::history::{Event, EventKind, Events, History};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, encoded, failure},
};
use alluvium_cli_terminal::{notice::warn, output::OutputMode};
use futures_util::{StreamExt, stream};
use hyper::Method;
use serde::de::DeserializeOwned;

use super::pause_status::PauseStatus;

const CONCURRENT_REQUESTS: usize = 16;
/// The most topics of a group that the broker reports on.
const MAX_TOPICS: usize = 32;

pub(super) struct Insight {
    /// `None` if the brokers have no HTTP API, or the output has no use for it.
    api: Option<Api>,
    timeout: Duration,
}

impl Insight {
    pub(super) async fn connect(context: &Context) -> Self {
        // These modes would not show the information, because scripts depend on their columns.
        let is_wanted = !matches!(context.terminal.mode, OutputMode::Csv | OutputMode::Name);
        let api = if is_wanted { Api::over_kafka(context).await.ok().flatten() } else { None };

        Self { api, timeout: Duration::from_millis(context.settings.timeout_ms) }
    }

    /// The status of those of the groups that are paused.
    pub(super) async fn pauses(&self, groups: &[String]) -> BTreeMap<String, PauseStatus> {
        let requests = stream::iter(groups).map(|group| async move {
            let request = Request::new(Method::GET, format!("groups/{}/pause", encoded(group)));
            (group, self.get(request).await)
        });
        let mut responses = requests.buffer_unordered(CONCURRENT_REQUESTS);

        let mut paused = BTreeMap::new();
        while let Some((group, response)) = responses.next().await {
            match response {
                Ok(body) => {
                    if let Some(status) = body.as_ref().and_then(PauseStatus::parse) {
                        paused.insert(group.clone(), status);
                    }
                }
                // During an outage, each further group would wait for the timeout again.
                Err(reason) => {
                    warn(format!("pauses may be missing from the output: group '{group}': {reason}"));
                    break;
                }
            }
        }
        paused
    }

    /// The last minute of the group's lag, and of the traffic of its topics.
    pub(super) async fn history(&self, group: &str) -> Option<History> {
        let request = Request::new(Method::GET, "history".to_owned())
            .with("group", Some(group))
            .with("window", Some("1m"))
            .with("limit", Some(MAX_TOPICS));
        self.get(request).await.ok()?
    }

    /// How often the group has rebalanced since that time.
    pub(super) async fn rebalances(&self, group: &str, since_ms: i64) -> usize {
        let request = Request::new(Method::GET, "events".to_owned()).with("group", Some(group));
        let Ok(Some(Events { events })) = self.get(request).await else { return 0 };

        let is_recent_rebalance =
            |event: &&Event| event.kind == EventKind::Rebalance && event.time >= since_ms;
        events.iter().filter(is_recent_rebalance).count()
    }

    /// Sends a request and decodes its response. The error is a reason to show to the user.
    ///
    /// Returns `None` for Kafka, if the group does not exist, or if the user lacks the permission.
    async fn get<T: DeserializeOwned>(&self, request: Request) -> Result<Option<T>, String> {
        let Some(api) = &self.api else { return Ok(None) };
        let Ok(response) = tokio::time::timeout(self.timeout, api.send(&request)).await else {
            return Err("no response in time".to_owned());
        };

        match response.map_err(|failure| failure.message)? {
            (200, body) => serde_json::from_value(body)
                .map(Some)
                .map_err(|error| format!("the response is malformed: {error}")),
            (401 | 403 | 404, _) => Ok(None),
            (status, body) => Err(failure("", status, &body).message),
        }
    }
}
