//! What the HTTP API knows about groups beyond Kafka's APIs: their pauses and their exact lag.
//!
//! The group commands also work without this information: against Kafka, and for users who may not read it.

use std::{collections::BTreeMap, time::Duration};

use alluvium_api::lag::GroupLag;
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, encoded, failure},
};
use alluvium_cli_terminal::{notice::warn, output::OutputMode};
use futures_util::{StreamExt, stream};
use hyper::Method;
use serde::de::DeserializeOwned;

use super::pause_status::PauseStatus;

pub(super) const CONCURRENT_REQUESTS: usize = 16;

pub(super) struct Insight {
    /// `None` if the brokers have no HTTP API.
    api: Option<Api>,
    shows_pauses: bool,
    timeout: Duration,
}

impl Insight {
    pub(super) async fn connect(context: &Context) -> Self {
        // These modes do not show pauses, because scripts depend on their columns.
        let shows_pauses = !matches!(context.terminal.mode, OutputMode::Csv | OutputMode::Name);
        let api = Api::over_kafka(context).await.ok().flatten();

        Self { api, shows_pauses, timeout: Duration::from_millis(context.settings.timeout_ms) }
    }

    /// The status of those of the groups that are paused.
    pub(super) async fn pauses(&self, groups: &[String]) -> BTreeMap<String, PauseStatus> {
        if !self.shows_pauses {
            return BTreeMap::new();
        }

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

    /// The broker's account of a group's lag. `None` for Kafka and for 0.3.0, which have none.
    pub(super) async fn lag(&self, group: &str, is_quick: bool) -> Result<Option<GroupLag>, String> {
        self.get(Request::new(Method::GET, format!("groups/{}/lag?quick={is_quick}", encoded(group)))).await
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
