//! `alluvium queue pause` and `queue resume`, and the pauses in other commands' tables.

use std::time::Duration;

use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_formats::time::Rfc3339;
use clap::Args;
use consumer_groups::pause::Scope;
use hyper::Method;
use serde_json::Value;

use super::names::{self, QueueName, VhostArgs};
use crate::{
    Context,
    error::CommandError,
    group::pause::{end, report, scopes_of, start},
    http::{Api, Request, encoded, failure, items, text},
    notice::{note, warn},
    output::Column,
    pauses::PauseClient,
    produce::positive_duration,
};

pub(super) const PAUSED: Column = Column::left("PAUSED", "pause").optional();
/// A cell names this many pauses, and counts the others.
const MAX_LISTED: usize = 3;

#[derive(Args)]
pub(crate) struct Target {
    /// The queue
    #[arg(value_name = "GROUP")]
    queue: String,
    /// Only these topics; orders:0,2 names partitions [default: the whole queue]
    #[arg(value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
    #[command(flatten)]
    vhost: VhostArgs,
}

#[derive(Args)]
pub(crate) struct PauseArgs {
    #[command(flatten)]
    target: Target,
    /// End the pause after this time, such as 30m [default: at `queue resume`]
    #[arg(long = "for", value_name = "DURATION", value_parser = positive_duration)]
    duration: Option<Duration>,
}

struct Found {
    queue: QueueName,
    scopes: Vec<Scope>,
    /// `None` if the user may pause the queue without being allowed to describe it.
    description: Option<Value>,
}

impl Target {
    async fn find(&self, context: &Context) -> Result<Found, Failure> {
        let queue = names::find(context, None, &self.queue, self.vhost.vhost.as_deref()).await?;
        let topics: Vec<String> = self.topics.iter().map(|topic| with_stored_name(&queue, topic)).collect();
        let scopes = scopes_of(&topics)?;

        let mut description = None;
        if let Some(api) = Api::over_kafka(context).await? {
            match api.send(&Request::new(Method::GET, format!("queues/{}", encoded(&queue.stored)))).await? {
                (200, body) => description = Some(body),
                (403, _) => {}
                (status, body) => return Err(failure(&queue.given, status, &body)),
            }
        }
        Ok(Found { queue, scopes, description })
    }
}

/// The queue's AMQP name also names its topic, and may contain a colon itself.
fn with_stored_name(queue: &QueueName, argument: &str) -> String {
    match argument.strip_prefix(&queue.given) {
        Some(partition) if partition.is_empty() || partition.starts_with(':') => {
            format!("{}{partition}", queue.stored)
        }
        _ => argument.to_owned(),
    }
}

pub(super) async fn pause(context: &Context, arguments: PauseArgs) -> Result<Exit, CommandError> {
    let Found { queue, scopes, description } = arguments.target.find(context).await?;
    let client = PauseClient::connect(context, &queue.stored).await?;
    start(&client, &scopes, arguments.duration).await?;
    let exit =
        report("queue pause", queue.shown(context), &client.status().await?).print(&context.terminal)?;

    note(
        "consumers finish the records that they hold; publishing continues, and so does a record's own time to live",
    );
    match description {
        Some(description) => warn_of_losses(&description),
        None => note(
            "a time to live, a length limit or retention may drop records meanwhile; you may not describe this queue's",
        ),
    }
    warn_of_other_topics(context, &queue, &scopes).await;
    Ok(exit)
}

pub(super) async fn resume(context: &Context, target: Target) -> Result<Exit, CommandError> {
    let Found { queue, scopes, .. } = target.find(context).await?;
    let client = PauseClient::connect(context, &queue.stored).await?;
    let status = end(&client, &scopes).await?;
    report("queue resume", queue.shown(context), &status).print(&context.terminal)
}

pub(super) fn warn_of_losses(description: &Value) {
    for warning in items(&description["pause_warnings"]) {
        warn(text(warning));
    }
}

/// A topic can be paused before the queue consumes it, but it is more likely the wrong one.
async fn warn_of_other_topics(context: &Context, queue: &QueueName, scopes: &[Scope]) {
    let mut topics: Vec<&str> =
        scopes.iter().filter_map(Scope::topic).filter(|topic| *topic != queue.stored).collect();
    topics.dedup();
    if topics.is_empty() {
        return;
    }

    let Ok(client) = Client::connect(&context.settings).await else { return };
    let Ok(offsets) = client.share_group_offsets(&queue.stored, false).await else { return };
    for topic in topics {
        if !offsets.keys().any(|partition| *partition.topic == *topic) {
            warn(format!("the queue '{}' has not consumed the topic '{topic}' so far", queue.given));
        }
    }
}

/// Those of a queue's `pauses` that apply to a topic, or to one of its partitions.
pub(super) fn covering<'a>(queue: &'a Value, topic: &str, partition: Option<i32>) -> Vec<&'a Value> {
    let mut covering = Vec::new();
    for pause in items(&queue["pauses"]) {
        let has_topic = pause["topic"].is_null() || pause["topic"] == topic;
        let has_partition =
            pause["partition"].is_null() || partition.is_none_or(|index| pause["partition"] == index);
        if has_topic && has_partition {
            covering.push(pause);
        }
    }
    covering
}

/// A table's cell for these pauses, which is null without any.
pub(super) fn cell(pauses: &[&Value]) -> Value {
    let mut parts = Vec::new();
    for pause in pauses.iter().take(MAX_LISTED) {
        let until =
            pause["until_ms"].as_i64().map_or("resumed".to_owned(), |until_ms| Rfc3339(until_ms).to_string());
        parts.push(match pause["partition"].as_i64() {
            Some(index) => format!("partition {index} until {until}"),
            None => format!("until {until}"),
        });
    }
    if pauses.len() > MAX_LISTED {
        parts.push(format!("and {} more", pauses.len() - MAX_LISTED));
    }
    (!parts.is_empty()).then(|| parts.join(", ")).into()
}
