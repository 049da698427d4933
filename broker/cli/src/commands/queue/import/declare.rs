//! Declares the exchanges, queues and bindings of `queue import` through the HTTP API. Each queue then gets the
//! settings that stand for its RabbitMQ policies.

use std::{collections::BTreeSet, time::Duration};

use alluvium_api::{
    exchanges::DeclaredAmqpQueue,
    queue_descriptions::{Queue, SettingSource},
};
use alluvium_cli_connection::http::{Api, Request, encoded};
use alluvium_cli_terminal::{
    notice::warn,
    output::{Progress, Report},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::printable;
use futures_util::{StreamExt, stream};
use hyper::Method;
use serde_json::json;

use super::{
    KINDS,
    plan::{Declaration, Item},
};
use crate::commands::queue::details;

const CONCURRENT_REQUESTS: usize = 32;
/// A declaration may wait for the concurrent ones, and for the user's quota.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(60);

/// What has become of an item's declaration.
#[derive(Clone, PartialEq)]
pub(super) enum Outcome {
    DryRun,
    /// The import ended before there was a response.
    Unconfirmed,
    /// It is a binding whose destination has failed.
    Skipped,
    Failed,
    /// Only a queue has a topic.
    Imported {
        topic: Option<String>,
    },
}

impl Outcome {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::DryRun => "would be imported",
            Self::Unconfirmed => "unconfirmed",
            Self::Skipped => "skipped",
            Self::Failed => "failed",
            Self::Imported { .. } => "imported",
        }
    }

    pub(super) fn topic(&self) -> Option<&str> {
        match self {
            Self::Imported { topic } => topic.as_deref(),
            _ => None,
        }
    }
}

/// Declares the items, and returns an outcome for each. Continues after an item that is rejected, but not if the cluster
/// is unavailable.
pub(super) async fn declare_all(api: &Api, items: &[Item], report: &mut Report) -> Vec<Outcome> {
    let progress = Progress::start("{spinner} {human_pos} declarations, {elapsed}");
    let mut responses_seen = 0;
    let mut outcomes = vec![Outcome::Unconfirmed; items.len()];
    // The kind, virtual host and name of each item that has failed.
    let mut failed = BTreeSet::new();

    // Exchanges, then queues, then the bindings that need both.
    for kind in KINDS {
        let mut requests = Vec::new();
        for (index, item) in items.iter().enumerate() {
            if !item.declares(kind) {
                continue;
            }
            if destination_of(item).is_some_and(|destination| failed.contains(&destination)) {
                outcomes[index] = Outcome::Skipped;
            } else {
                requests.push((index, item));
            }
        }

        let mut responses = stream::iter(requests)
            .map(|(index, item)| async move { (index, declare(api, item).await) })
            .buffer_unordered(CONCURRENT_REQUESTS);
        while let Some((index, response)) = responses.next().await {
            responses_seen += 1;
            progress.at(responses_seen);

            let failure = match response {
                Ok(topic) => {
                    outcomes[index] = Outcome::Imported { topic };
                    continue;
                }
                Err(failure) => failure,
            };

            outcomes[index] = Outcome::Failed;
            if failure.exit() == Exit::Unreachable {
                report.fail(failure.hint("repeat the command to import the rest"));
                return outcomes;
            }

            let item = &items[index];
            failed.insert((item.kind.as_str(), item.vhost.as_str(), item.name.as_str()));
            let message = format!("{} {}: {}", item.place, item.label(), failure.message);
            report.fail(failure.with_message(message));
        }
    }
    outcomes
}

/// The kind, virtual host and name of a binding's destination. `None` for other items.
fn destination_of(item: &Item) -> Option<(&str, &str, &str)> {
    let Some(Declaration::Binding(binding)) = &item.declaration else { return None };
    Some((binding.destination_type.as_deref()?, &item.vhost, &binding.destination))
}

/// Declares one item. Returns its topic if it is a queue.
async fn declare(api: &Api, item: &Item) -> Result<Option<String>, Failure> {
    let body = json!(item.declaration).to_string();
    let mut request = Request::new(Method::POST, format!("amqp/{}s", item.kind)).body(body);
    request.timeout = DECLARE_TIMEOUT;

    if !item.declares("queue") {
        api.call(&item.name, request).await?;
        return Ok(None);
    }

    let DeclaredAmqpQueue { topic } = api.call_for(&item.name, request).await?;
    if !item.settings.is_empty() {
        apply_settings(api, item, &topic).await?;
    }
    Ok(Some(topic))
}

/// Stores the item's settings, except those that are already set on the queue: an operator may have changed them since
/// an earlier import.
async fn apply_settings(api: &Api, item: &Item, topic: &str) -> Result<(), Failure> {
    let without_policy = |failure: Failure| {
        let message = format!("declared, but without its policy: {}", failure.message);
        failure.with_message(message)
    };
    let queue: Queue = api.call_for(&item.name, details::request(topic)).await.map_err(without_policy)?;
    // The broker lists every setting, or none if the user may not see them.
    if queue.settings.is_empty() {
        let message = "its settings cannot be read without describe-configs on the group";
        return Err(without_policy(Failure::local(
            Exit::Denied,
            "GROUP_AUTHORIZATION_FAILED",
            &item.name,
            message,
        )));
    }

    let mut settings = item.settings.clone();
    for own in queue.settings.iter().filter(|setting| setting.source == SettingSource::Queue) {
        let imported = settings.remove(own.name.as_str());
        if imported.is_some_and(|value| value != own.value) {
            let line = format!("queue {} keeps its {}={}", item.label(), own.name, json!(own.value));
            warn(printable::line(&line));
        }
    }

    let request = Request::new(Method::PATCH, format!("groups/{}/settings", encoded(topic)));
    api.call(&item.name, request.body(json!(settings).to_string())).await.map_err(without_policy)?;
    Ok(())
}
