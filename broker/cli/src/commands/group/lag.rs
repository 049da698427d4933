//! `alluvium group lag`: shows consumer lag, once or continuously.

use std::{sync::Arc, time::Duration};

use alluvium_api::lag::TotalLag;
use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report, RowStream, Terminal},
    signals::{interrupted, interruptible},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use clap::Args;
use serde_json::json;

use super::{
    insight::Insight,
    known,
    measure::{Subject, lags, partition_of},
    pause_status::PAUSED,
    progress::{self, LOST, add_lag, add_total},
};

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const CLEAR_SCREEN: &str = "\x1b[2J\x1b[H";

#[derive(Args)]
pub(crate) struct LagArgs {
    /// Groups to show per partition [default: one summary line for every group]
    #[arg(value_name = "GROUP")]
    groups: Vec<String>,
    /// Refresh every second until interrupted
    #[arg(short, long)]
    watch: bool,
    /// Exit with status 6 if a group's lag exceeds N records or is unknown, or if it may have lost records
    #[arg(long, value_name = "N")]
    max: Option<i64>,
}

impl LagArgs {
    fn columns(&self) -> &'static [Column] {
        if self.groups.is_empty() { &GROUP_COLUMNS } else { &PARTITION_COLUMNS }
    }

    /// Returns a failure unless the group is known to be within `--max`.
    fn check(&self, group: &str, total: &TotalLag) -> Option<Failure> {
        let max = self.max?;
        let lag = total.known_lag;

        let (name, message) = if let Some(message) = progress::loss(group, total) {
            ("RECORDS_LOST", message)
        } else if lag > max {
            let bound = if total.upper_bound { "up to " } else { "" };
            ("LAG_OVER_THRESHOLD", format!("group '{group}' is {bound}{lag} records behind, more than {max}"))
        } else if total.lag.is_none() {
            ("LAG_UNKNOWN", format!("group '{group}' {}", progress::unknown_lag(total)))
        } else {
            ("LAG_UNKNOWN", progress::possible_loss(group, total)?)
        };
        Some(Failure::local(Exit::Unhealthy, name, group, message))
    }
}

const PARTITION_COLUMNS: [Column; 8] = [
    Column::left("GROUP", "group"),
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::right("COMMITTED", "committed"),
    Column::right("LOG-END", "log_end"),
    Column::right("LAG", "lag"),
    LOST,
    PAUSED,
];

const GROUP_COLUMNS: [Column; 6] = [
    Column::left("GROUP", "group"),
    Column::left("STATE", "state"),
    Column::right("PARTITIONS", "partitions"),
    Column::right("LAG", "lag"),
    LOST,
    PAUSED,
];

pub(super) async fn run(context: &Context, arguments: &LagArgs) -> Result<Exit, CommandError> {
    if arguments.watch {
        return watch(context, arguments).await;
    }

    let once = async {
        let sources = Sources::connect(context).await?;
        report(&sources, arguments).await?.print(&context.terminal)
    };
    interruptible(once).await
}

/// Prints the lag repeatedly. JSON and CSV output is a single document, which is closed properly even after an error or
/// interrupt.
async fn watch(context: &Context, arguments: &LagArgs) -> Result<Exit, CommandError> {
    let mut document = match context.terminal.mode {
        OutputMode::Json | OutputMode::Csv => {
            Some(RowStream::start("group lag", arguments.columns(), &context.terminal)?)
        }
        _ => None,
    };

    let ended = tokio::select! {
        ended = print_repeatedly(context, arguments, document.as_mut()) => ended,
        () = interrupted() => Ok(Exit::Interrupted),
    };

    let Some(mut document) = document else { return ended };
    match ended {
        Ok(exit) => document.finish().map(|_| exit),
        Err(CommandError::Failure(failure)) => {
            document.fail(failure);
            document.finish()
        }
        Err(error) => Err(error),
    }
}

/// Prints a report every second until one contains a failure.
async fn print_repeatedly(
    context: &Context,
    arguments: &LagArgs,
    mut document: Option<&mut RowStream<'_>>,
) -> Result<Exit, CommandError> {
    let sources = Sources::connect(context).await?;
    loop {
        let report = report(&sources, arguments).await?;
        let exit = match &mut document {
            Some(document) => document.report(report)?,
            None => report.print(&context.terminal)?,
        };
        if exit != Exit::Success {
            return Ok(exit);
        }

        tokio::time::sleep(WATCH_INTERVAL).await;
        if context.terminal.mode == OutputMode::Table && context.terminal.color {
            print!("{CLEAR_SCREEN}");
        }
    }
}

/// The connections from which a report is made, and the terminal for which it is formatted.
struct Sources<'a> {
    client: Arc<Client>,
    /// Reads the groups' pauses and lag from the HTTP API.
    insight: Insight,
    terminal: &'a Terminal,
}

impl<'a> Sources<'a> {
    async fn connect(context: &'a Context) -> Result<Self, Failure> {
        let client = Client::connect(&context.settings).await?;
        Ok(Self { client, insight: Insight::connect(context).await, terminal: &context.terminal })
    }
}

/// One row per partition of each group on the command line. Without any, one row per group, and a total.
async fn report(sources: &Sources<'_>, arguments: &LagArgs) -> Result<Report, Failure> {
    let Sources { client, insight, terminal } = sources;
    let mut report = Report::new("group lag", arguments.columns());

    let is_summary = arguments.groups.is_empty();
    let mut names = arguments.groups.clone();
    if is_summary {
        let (listed, failures) = client.groups().await?;
        for failure in failures {
            report.fail(failure);
        }
        names.extend(listed.into_keys());
    }

    let paused = insight.pauses(&names).await;
    let mut groups = Vec::new();
    for name in &names {
        match known(client, name).await {
            Ok(details) => groups.push(Subject { name, details, pause: paused.get(name) }),
            // The group was deleted after it was listed, or has no committed offsets.
            Err(failure) if is_summary && failure.exit() == Exit::NotFound => {}
            // A Kafka error code concerns only this group. Any other failure ends the command.
            Err(failure) if failure.code.is_some() => report.fail(failure),
            Err(failure) => return Err(failure),
        }
    }

    let lags = lags(client, insight, &groups, is_summary, &mut report).await?;
    for (group, lag) in groups.iter().zip(&lags) {
        if is_summary {
            let mut row = json!({
                "group": group.name,
                "state": &*group.details.described.group_state,
                "partitions": lag.partitions.len(),
                "pause": group.pause.map(|status| status.of_group(terminal)),
            });
            add_total(&mut row, &lag.total, terminal);
            report.row(row);
        } else {
            for partition in &lag.partitions {
                let pause = group.pause.map(|status| status.of_partition(&partition_of(partition), terminal));
                let mut row = json!({"group": group.name, "pause": pause});
                add_lag(&mut row, partition, terminal);
                report.row(row);
            }
        }

        if let Some(failure) = arguments.check(group.name, &lag.total) {
            report.fail(failure);
        }
    }

    if is_summary {
        let partitions = || lags.iter().flat_map(|lag| &lag.partitions);
        let mut total = json!({"partitions": partitions().count()});
        add_total(&mut total, &TotalLag::of(partitions()), terminal);
        report.total(total);
    }
    Ok(report)
}
