//! `alluvium queue`: manages queues, including those of AMQP, SQS and jobs.
//!
//! A queue is a share group on a topic. Its *stored name* is that group's ID, which can differ from its AMQP name.

mod create;
mod delete;
mod details;
mod import;
mod list;
mod names;
mod pause;
mod purge;
mod redrive;
mod routes;
mod seek;

use std::collections::BTreeMap;

use alluvium_api::queue_descriptions::Queue;
use alluvium_cli_connection::{context::Context, http::UrlArgs};
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report},
};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{ErrorCode, messages::describe_share_group_offsets::ResponsePartition};
use clap::Subcommand;
use serde_json::{Value, json};

use self::names::VhostArgs;
use crate::commands::group::config;

/// A queue's start offset and record counts in each partition.
type Offsets = BTreeMap<TopicPartition, ResponsePartition>;

const COUNTS: [Column; 5] = [
    Column::right("READY", "ready"),
    Column::right("IN-FLIGHT", "in_flight"),
    Column::right("DELAYED", "delayed"),
    Column::right("DEAD-LETTERED", "dead_lettered"),
    Column::right("OLDEST-MS", "oldest_age_ms"),
];

/// Create, inspect, configure, pause, purge and delete queues, and redrive dead-letter records
#[derive(Subcommand)]
#[command(after_help = "`consume --share-group` receives records.")]
pub(crate) enum QueueCommand {
    /// Create a queue with its topic and dead-letter topic, or change its settings
    Create(create::CreateArgs),
    /// Drop the records that wait in a queue, or cancel its pending jobs
    Purge(purge::PurgeArgs),
    /// Show or change the policy of a queue; a change overrides its AMQP or SQS declaration
    Config {
        #[command(flatten)]
        settings: config::ConfigArgs,
        #[command(flatten)]
        vhost: VhostArgs,
    },
    /// Delete a queue with its records, settings, bindings and dead-letter topic
    Delete(delete::DeleteArgs),
    /// Import the exchanges, queues, bindings and policies in RabbitMQ's definitions.json
    Import(import::ImportArgs),
    /// List the dead-letter routes, bindings and alternate exchanges that depend on a user's permissions
    Routes(routes::RoutesArgs),
    /// Make the routes of a queue or a user depend on your permissions, which resumes suspended ones
    TakeOver(routes::TakeOverArgs),
    /// List queues with their record counts by state
    List(list::ListArgs),
    /// Show a queue's record counts, policy, bindings and consumers
    Describe {
        /// The queue
        group: String,
        #[command(flatten)]
        vhost: VhostArgs,
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// Stop handing out a queue's records, without stopping its consumers or publishers
    Pause(pause::PauseArgs),
    /// Hand out the records of a paused queue again
    Resume(pause::Target),
    /// Reset the start offsets of a queue that has no members; creates the queue if needed
    #[command(visible_aliases = ["reset", "reset-offsets"])]
    Seek(seek::SeekArgs),
    /// Send dead-letter records back to their source partitions, skipping those already redriven
    Redrive(redrive::RedriveArgs),
}

impl QueueCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Create(_) => "queue create",
            Self::Purge(_) => "queue purge",
            Self::Config { .. } => "queue config",
            Self::Delete(_) => "queue delete",
            Self::Import(_) => "queue import",
            Self::Routes(_) => "queue routes",
            Self::TakeOver(_) => "queue take-over",
            Self::List(_) => "queue list",
            Self::Describe { .. } => "queue describe",
            Self::Pause(_) => "queue pause",
            Self::Resume(_) => "queue resume",
            Self::Seek(_) => "queue seek",
            Self::Redrive(_) => "queue redrive",
        }
    }
}

pub(crate) async fn run(context: &Context, command: QueueCommand) -> Result<Exit, CommandError> {
    let title = command.name();
    match command {
        QueueCommand::Create(arguments) => create::run(context, arguments).await,
        QueueCommand::Purge(arguments) => purge::run(context, arguments).await,
        QueueCommand::Config { settings, vhost } => configure(context, settings, vhost).await,
        QueueCommand::Delete(arguments) => delete::run(context, arguments).await,
        QueueCommand::Import(arguments) => import::run(context, arguments).await,
        QueueCommand::Routes(arguments) => routes::list(context, arguments).await,
        QueueCommand::TakeOver(arguments) => routes::take_over(context, arguments).await,
        QueueCommand::List(arguments) => list::run(context, arguments).await,
        QueueCommand::Redrive(arguments) => redrive::run(context, arguments).await,
        QueueCommand::Pause(arguments) => pause::pause(context, arguments).await,
        QueueCommand::Resume(target) => pause::resume(context, target).await,
        QueueCommand::Describe { group, vhost, urls } => {
            let queue = names::find(context, None, &group, vhost.name()).await?;
            let client = Client::connect(&context.settings).await?;

            let offsets = offsets_of(&client, &queue.stored).await?;
            let details = details::fetch(context, &urls, &queue.stored).await;
            print_offsets(context, title, offsets, details.as_ref())
        }
        QueueCommand::Seek(arguments) => {
            let queue = names::find(context, None, &arguments.group, arguments.vhost.name()).await?;
            let client = Client::connect(&context.settings).await?;

            let has_moved = seek::run(context, &client, &queue, &arguments).await?;
            let offsets = if has_moved {
                offsets_of(&client, &queue.stored).await?
            } else {
                // After a dry run, the queue may not exist, which is no error.
                client.share_group_offsets(&queue.stored, true).await?
            };
            print_offsets(context, title, offsets, None)
        }
    }
}

/// Runs `queue config`. Unlike `group config`, it fails if the queue does not exist, since its name may be misspelled.
async fn configure(
    context: &Context,
    mut arguments: config::ConfigArgs,
    vhost: VhostArgs,
) -> Result<Exit, CommandError> {
    arguments.group = names::find(context, None, &arguments.group, vhost.name()).await?.stored;

    let offsets =
        Client::connect(&context.settings).await?.share_group_offsets(&arguments.group, false).await;
    // A user may be allowed to change the settings, but not to see the offsets.
    if offsets.is_ok_and(|offsets| offsets.is_empty()) {
        return Err(not_found(&arguments.group).into());
    }
    config::run(context, "queue config", arguments).await
}

/// Reads a queue's offsets and record counts. Fails if there is no such queue.
async fn offsets_of(client: &Client, group: &str) -> Result<Offsets, Failure> {
    let offsets = client.share_group_offsets(group, true).await?;
    if offsets.is_empty() { Err(not_found(group)) } else { Ok(offsets) }
}

fn not_found(group: &str) -> Failure {
    kafka_failure(ErrorCode::GroupIdNotFound.number(), group, &format!("share group '{group}'"), None)
}

/// Prints a row for each partition, and then the queue's `details`.
fn print_offsets(
    context: &Context,
    title: &'static str,
    offsets: Offsets,
    details: Option<&Queue>,
) -> Result<Exit, CommandError> {
    let mut columns = vec![
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::right("START", "start"),
        Column::right("BACKLOG", "unfinished").in_csv("unfinished"),
    ];
    // Omit the `COUNTS` columns from CSV, because scripts depend on its column count.
    if context.terminal.mode != OutputMode::Csv {
        columns.extend(COUNTS);
    }
    columns.push(pause::PAUSED);

    let mut report = Report::new(title, &columns);
    for (TopicPartition { topic, partition }, state) in offsets {
        let mut row = json!({"topic": *topic, "partition": partition, "start": state.start_offset});
        if let Some(queue) = details {
            let pauses = pause::covering(&queue.pauses, &topic, Some(partition));
            row["paused"] = (!pauses.is_empty()).into();
            if context.terminal.is_table() {
                row["pause"] = pause::cell(&pauses, &topic, Some(partition)).into();
            }
            row["queue"] = json!(queue);
        }
        report.row(with_counts(row, &[&state]));
    }
    let exit = report.print(&context.terminal)?;

    if let Some(queue) = details {
        details::print(context, queue)?;
    }
    Ok(exit)
}

/// Adds record counts, summed over `partitions`, to a row. A sum is null if any partition's leader did not respond.
fn with_counts(mut row: Value, partitions: &[&ResponsePartition]) -> Value {
    let known = |count: i64| (count >= 0).then_some(count);
    let sum = |count_of: fn(&ResponsePartition) -> i64| -> Option<i64> {
        partitions.iter().map(|partition| known(count_of(partition))).sum()
    };
    let oldest_age_ms = partitions.iter().map(|partition| partition.oldest_age_ms).max();

    row["unfinished"] = sum(|partition| partition.lag).into();
    row["ready"] = sum(|partition| partition.ready).into();
    row["in_flight"] = sum(|partition| partition.in_flight).into();
    row["delayed"] = sum(|partition| partition.delayed).into();
    row["dead_lettered"] = sum(|partition| partition.dead_lettered).into();
    row["oldest_age_ms"] = oldest_age_ms.and_then(known).into();
    row
}
