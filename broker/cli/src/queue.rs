//! `alluvium queue`: manages queues of every kind.

mod details;
mod import;
mod named;
mod redrive;
mod routes;
mod seek;

use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{ErrorCode, messages::describe_share_group_offsets::ResponsePartition};
use alluvium_service::operations::queues::redrive::Selection;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::{
    Context,
    error::CommandError,
    group::config,
    http::UrlArgs,
    output::{Column, OutputMode, Report},
};

const COUNTS: [Column; 5] = [
    Column::right("READY", "ready"),
    Column::right("IN-FLIGHT", "in_flight"),
    Column::right("DELAYED", "delayed"),
    Column::right("DEAD-LETTERED", "dead_lettered"),
    Column::right("OLDEST-MS", "oldest_age_ms"),
];

/// Create, inspect, configure, purge and delete queues, and redrive dead-letter records
#[derive(Subcommand)]
#[command(after_help = "`consume --share-group` receives records.")]
pub(super) enum QueueCommand {
    /// Create a queue with its topic and dead-letter topic, or change its settings
    Create(named::CreateArgs),
    /// Drop the records that wait in a queue, or cancel its pending jobs
    Purge(named::PurgeArgs),
    /// Show or change the policy of a queue; a change overrides its AMQP or SQS declaration
    Config(config::ConfigArgs),
    /// Delete a queue with its records, settings, bindings and dead-letter topic
    Delete(named::DeleteArgs),
    /// Import the exchanges, queues, bindings and policies in RabbitMQ's definitions.json
    Import(import::ImportArgs),
    /// List the dead-letter routes, bindings and alternate exchanges that depend on a user's permissions
    Routes(routes::RoutesArgs),
    /// Make the routes of a queue or a user depend on your permissions, which resumes suspended ones
    TakeOver(routes::TakeOverArgs),
    /// List queues with their record counts by state
    List,
    /// Show a queue's record counts, policy, bindings and consumers
    Describe {
        /// The share group
        group: String,
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// Reset the start offsets of a queue that has no members; creates the queue if needed
    #[command(visible_aliases = ["reset", "reset-offsets"])]
    Seek(seek::SeekArgs),
    /// Send dead-letter records back to their source partitions, skipping those already redriven
    Redrive {
        /// The share group
        group: String,
        /// Only the records at these positions in the dead-letter topic
        #[arg(long, value_name = "PARTITION:OFFSET,..", value_delimiter = ',')]
        letters: Vec<String>,
        /// Only records with this text in their key, value or headers
        #[arg(long, value_name = "TEXT")]
        filter: Option<String>,
        /// The queue that holds them, if a dead-letter exchange routes to several
        #[arg(long = "from-queue", value_name = "QUEUE")]
        from: Option<String>,
        #[command(flatten)]
        urls: UrlArgs,
    },
}

impl QueueCommand {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Create(_) => "queue create",
            Self::Purge(_) => "queue purge",
            Self::Config(_) => "queue config",
            Self::Delete(_) => "queue delete",
            Self::Import(_) => "queue import",
            Self::Routes(_) => "queue routes",
            Self::TakeOver(_) => "queue take-over",
            Self::List => "queue list",
            Self::Describe { .. } => "queue describe",
            Self::Seek(_) => "queue seek",
            Self::Redrive { .. } => "queue redrive",
        }
    }
}

pub(super) async fn run(context: &Context, command: QueueCommand) -> Result<Exit, CommandError> {
    let command = match command {
        QueueCommand::Create(arguments) => return named::create(context, arguments).await,
        QueueCommand::Purge(arguments) => return named::purge(context, arguments).await,
        QueueCommand::Config(arguments) => return configure(context, arguments).await,
        QueueCommand::Delete(arguments) => return named::delete(context, arguments).await,
        QueueCommand::Import(arguments) => return import::run(context, arguments).await,
        QueueCommand::Routes(arguments) => return routes::list(context, arguments).await,
        QueueCommand::TakeOver(arguments) => return routes::take_over(context, arguments).await,
        other => other,
    };
    let client = Client::connect(&context.settings).await?;
    let (QueueCommand::Describe { group, .. }
    | QueueCommand::Seek(seek::SeekArgs { group, .. })
    | QueueCommand::Redrive { group, .. }) = &command
    else {
        return list(context, &client).await;
    };
    let mut is_dry_run = false;
    if let QueueCommand::Seek(arguments) = &command {
        is_dry_run = !seek::run(context, &client, arguments).await?;
    }
    let queues = client.share_group_offsets(group, true).await?;
    if queues.is_empty() && !is_dry_run {
        return Err(not_found(group).into());
    }
    if let QueueCommand::Redrive { letters, filter, from, urls, .. } = &command {
        let selection =
            Selection::parse(letters, filter.clone()).map_err(|reason| Failure::usage(group, reason))?;
        if from.is_some() || redrive::has_exchange(&client, group).await? {
            let body =
                json!({"letters": (!letters.is_empty()).then_some(letters), "filter": filter, "from": from});
            return redrive::in_broker(context, urls, group, &body).await;
        }
        return redrive::run(
            context,
            &client,
            group,
            queues.into_keys().map(|it| it.topic).collect(),
            &selection,
        )
        .await;
    }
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
    let mut report = Report::new(command.name(), &columns);
    let details = match &command {
        QueueCommand::Describe { urls, .. } => details::fetch(context, urls, group).await,
        _ => None,
    };
    for (TopicPartition { topic, partition }, it) in queues {
        let mut row = json!({"topic": *topic, "partition": partition, "start": it.start_offset});
        if let Some(queue) = &details {
            row["queue"] = queue.clone();
        }
        report.row(with_counts(row, &[&it]));
    }
    let exit = report.print(&context.terminal)?;
    if let Some(queue) = &details {
        details::print(context, queue)?;
    }
    Ok(exit)
}

fn not_found(group: &str) -> Failure {
    kafka_failure(ErrorCode::GroupIdNotFound.number(), group, &format!("share group '{group}'"), None)
}

/// Unlike `group config`, this stores nothing for a misspelled name.
async fn configure(context: &Context, arguments: config::ConfigArgs) -> Result<Exit, CommandError> {
    let offsets =
        Client::connect(&context.settings).await?.share_group_offsets(&arguments.group, false).await;
    // A user may be allowed to change the settings, but not to see the offsets.
    if offsets.is_ok_and(|it| it.is_empty()) {
        return Err(not_found(&arguments.group).into());
    }
    config::run(context, "queue config", arguments).await
}

async fn list(context: &Context, client: &Client) -> Result<Exit, CommandError> {
    let names =
        [Column::left("GROUP", "group"), Column::left("TOPIC", "topic"), Column::left("STATE", "state")];
    let mut report = Report::new("queue list", &[&names[..], &COUNTS].concat());
    let (groups, failures) = client.groups().await?;
    for failure in failures {
        report.fail(failure);
    }
    for (group, (_, listed)) in groups.into_iter().filter(|(_, (_, it))| *it.protocol_type == *"share") {
        let queues = client
            .share_group_offsets(&group, true)
            .await
            .map_err(|failure| report.fail(failure))
            .unwrap_or_default();
        let queues: Vec<_> = queues.iter().collect();
        for of_topic in queues.chunk_by(|one, next| one.0.topic == next.0.topic) {
            let row = json!({"group": group, "topic": *of_topic[0].0.topic, "state": &*listed.group_state});
            let partitions: Vec<_> = of_topic.iter().map(|(_, partition)| *partition).collect();
            report.row(with_counts(row, &partitions));
        }
    }
    report.print(&context.terminal)
}

/// Adds record counts, summed over `partitions`, to a row. A sum is null if any partition's leader did not respond.
fn with_counts(mut row: Value, partitions: &[&ResponsePartition]) -> Value {
    let sum = |of: fn(&ResponsePartition) -> i64| {
        partitions.iter().map(|it| Some(of(it)).filter(|it| *it >= 0)).sum::<Option<i64>>()
    };
    row["unfinished"] = sum(|it| it.lag).into();
    row["ready"] = sum(|it| it.ready).into();
    row["in_flight"] = sum(|it| it.in_flight).into();
    row["delayed"] = sum(|it| it.delayed).into();
    row["dead_lettered"] = sum(|it| it.dead_lettered).into();
    row["oldest_age_ms"] = partitions.iter().map(|it| it.oldest_age_ms).max().filter(|ms| *ms >= 0).into();
    row
}
