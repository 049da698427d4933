//! `alluvium queue pause` and `queue resume`, and the pauses in other commands' tables.
//!
//! A pause's *scope* is the whole queue, a topic or a partition. A queue's *stored* name is that of its topic and share
//! group. It can differ from the AMQP name that the user has *given*.

use std::{collections::BTreeMap, time::Duration};

use alluvium_api::{pauses::PauseEntry, queue_descriptions::Queue};
use alluvium_cli_connection::{context::Context, http::Api};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_formats::time::Rfc3339;
use alluvium_seek::PauseControl;
use clap::Args;
use consumer_groups::pause::{Pause, Scope};
use serde_json::json;

use super::{
    details::{self, Lookup},
    names::{self, QueueName, VhostArgs},
};
use crate::commands::{
    group::pause::{scopes_of, start},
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

/// The queue and the scopes that a `Target` names.
struct Found {
    queue: QueueName,
    scopes: Vec<Scope>,
    /// `None` if the user may pause the queue without being allowed to describe it.
    description: Option<Box<Queue>>,
}

impl Target {
    async fn find(&self, context: &Context) -> Result<Found, Failure> {
        let queue = names::find(context, None, &self.queue, self.vhost.name()).await?;
        let topics: Vec<String> = self.topics.iter().map(|topic| with_stored_name(&queue, topic)).collect();
        let scopes = scopes_of(&topics)?;

        let mut description = None;
        if let Some(api) = Api::over_kafka(context).await?
            && let Lookup::Found(described) = details::look_up(&api, &queue.stored, &queue.given).await?
        {
            description = Some(described);
        }
        Ok(Found { queue, scopes, description })
    }
}

/// Replaces the queue's AMQP name in a `TOPIC[:PARTITION]` with its stored one. The AMQP name may contain a colon itself.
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
    let exit = report(context, "queue pause", &queue, client.status().await?.pauses.entries())?;

    note(
        "consumers finish the records that they hold, and publishing continues; records with their own time to live can still expire",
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
    let before = client.status().await?.pauses;
    let after = client.resume(&scopes).await?.pauses;

    let name = &queue.given;
    if before == after {
        note(format!("nothing to resume: this was not paused in queue '{name}'"));
    } else if after.is_empty() {
        note(format!("queue '{name}' is resumed"));
    } else {
        note(format!("part of queue '{name}' is resumed; these pauses remain"));
    }
    report(context, "queue resume", &queue, after.entries())
}

/// Prints the pauses that are in effect. A table omits the redundant ones, and the formats for scripts have all.
fn report(
    context: &Context,
    command: &'static str,
    queue: &QueueName,
    pauses: &[Pause],
) -> Result<Exit, CommandError> {
    let name = Column::left("QUEUE", "queue");
    if !context.terminal.is_table() {
        let mut report =
            Report::new(command, &[name, Column::left("PAUSED", "paused"), Column::left("UNTIL", "until")]);
        for pause in pauses {
            let until = pause.until_ms.map(|until_ms| Rfc3339(until_ms).to_string());
            report.row(json!({"queue": queue.stored, "paused": pause.scope.to_string(), "until": until}));
        }
        return report.print(&context.terminal);
    }
    if pauses.is_empty() {
        return Ok(Exit::Success);
    }

    let mut report = Report::new(command, &[name, Column::left("TOPIC", "topic").optional(), PAUSED]);
    for pause in without_redundant(pauses) {
        let topic =
            pause.scope.topic().map(|topic| if topic == queue.stored { queue.given.as_str() } else { topic });
        report.row(json!({"queue": queue.given, "topic": topic, "pause": in_words(&pause)}));
    }
    report.print(&context.terminal)
}

/// Leaves out each pause whose scope is included in another pause that lasts at least as long.
fn without_redundant(pauses: &[Pause]) -> Vec<Pause> {
    // The latest end of each scope. `i64::MAX` stands for "until resumed".
    let mut ends: BTreeMap<&Scope, i64> = BTreeMap::new();
    for pause in pauses {
        let end = ends.entry(&pause.scope).or_insert(i64::MIN);
        *end = pause.until_ms.unwrap_or(i64::MAX).max(*end);
    }

    let mut kept = Vec::new();
    for (&scope, &end) in &ends {
        let topic = scope.topic().map_or(Scope::All, |topic| Scope::Topic(topic.to_owned()));
        let covers = |wider: &Scope| wider != scope && ends.get(wider).is_some_and(|other| *other >= end);
        if !covers(&Scope::All) && !covers(&topic) {
            kept.push(Pause { scope: scope.clone(), until_ms: (end < i64::MAX).then_some(end) });
        }
    }
    kept
}

fn in_words(pause: &Pause) -> String {
    let until = pause.until_ms.map_or("resumed".to_owned(), |until_ms| Rfc3339(until_ms).to_string());
    match pause.scope.partition() {
        Some(index) => format!("partition {index} until {until}"),
        None => format!("until {until}"),
    }
}

/// Warns of what can lose or reject records while the queue is paused.
pub(super) fn warn_of_losses(queue: &Queue) {
    for warning in &queue.pause_warnings {
        warn(warning);
    }
}

/// Warns of named topics that the queue has not consumed. Such a topic can be paused, but is more likely the wrong one.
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
pub(super) fn covering<'a>(
    pauses: &'a [PauseEntry],
    topic: &str,
    partition: Option<i32>,
) -> Vec<&'a PauseEntry> {
    let mut covering = Vec::new();
    for pause in pauses {
        let has_topic = pause.topic.as_deref().is_none_or(|paused| paused == topic);
        let has_partition = pause.partition.is_none() || partition.is_none() || pause.partition == partition;
        if has_topic && has_partition {
            covering.push(pause);
        }
    }
    covering
}

/// The cell of a topic's or a partition's row for the pauses `covering` it. `None` without any.
pub(super) fn cell(covering: &[&PauseEntry], topic: &str, partition: Option<i32>) -> Option<String> {
    let mut pauses = Vec::new();
    for pause in covering {
        let scope = match pause.partition {
            Some(index) if partition.is_none() => Scope::Partition(topic.to_owned(), index),
            // It applies to all that the row stands for.
            _ => Scope::All,
        };
        pauses.push(Pause { scope, until_ms: pause.until_ms });
    }

    let pauses = without_redundant(&pauses);
    let mut parts: Vec<String> = pauses.iter().take(MAX_LISTED).map(in_words).collect();
    if pauses.len() > MAX_LISTED {
        parts.push(format!("and {} more", pauses.len() - MAX_LISTED));
    }
    (!parts.is_empty()).then(|| parts.join(", "))
}
