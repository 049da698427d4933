//! `alluvium group lag`: shows consumer lag, once or continuously.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report, RowStream, Terminal},
    signals::{interrupted, interruptible},
};
use alluvium_client::{
    Client, TopicPartition,
    failure::{Exit, Failure},
};
use clap::Args;
use serde_json::json;

use super::{details::GroupDetails, insight::Insight, known, pause_status::PAUSED};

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
    /// Exit with status 6 if a group's lag exceeds N records
    #[arg(long, value_name = "N")]
    max: Option<i64>,
}

impl LagArgs {
    fn columns(&self) -> &'static [Column] {
        if self.groups.is_empty() { &GROUP_COLUMNS } else { &PARTITION_COLUMNS }
    }

    /// Returns a failure if `lag` exceeds `--max`.
    fn check(&self, group: &str, lag: i64) -> Option<Failure> {
        let max = self.max.filter(|max| lag > *max)?;
        let message = format!("group '{group}' is {lag} records behind, more than {max}");
        Some(Failure::local(Exit::Unhealthy, "LAG_OVER_THRESHOLD", group, message))
    }
}

const PARTITION_COLUMNS: [Column; 7] = [
    Column::left("GROUP", "group"),
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::right("COMMITTED", "committed"),
    Column::right("LOG-END", "log_end"),
    Column::right("LAG", "lag"),
    PAUSED,
];

const GROUP_COLUMNS: [Column; 5] = [
    Column::left("GROUP", "group"),
    Column::left("STATE", "state"),
    Column::right("PARTITIONS", "partitions"),
    Column::right("LAG", "lag"),
    PAUSED,
];

/// The start and end offset of each partition.
type Watermarks = BTreeMap<TopicPartition, (i64, i64)>;

/// A group's committed offset and lag in one partition.
pub(super) struct Lag {
    pub(super) committed: Option<i64>,
    /// `None` if the partition is unavailable.
    pub(super) log_end: Option<i64>,
    /// Number of unconsumed records. Never negative, because the end offset is fetched after the committed offset.
    pub(super) lag: Option<i64>,
}

impl Lag {
    fn of(group: &GroupDetails, partition: &TopicPartition, watermarks: &Watermarks) -> Self {
        let committed = group.committed.get(partition).copied();
        let Some(&(start, end)) = watermarks.get(partition) else {
            return Self { committed, log_end: None, lag: None };
        };

        // Records below the log start offset are deleted, so they do not count as lag.
        let next_offset = committed.unwrap_or(start).max(start);
        Self { committed, log_end: Some(end), lag: Some((end - next_offset).max(0)) }
    }
}

/// Computes a group's lag in each of its partitions.
pub(super) async fn lags(
    client: &Client,
    group: &GroupDetails,
    report: &mut Report,
) -> Result<BTreeMap<TopicPartition, Lag>, Failure> {
    let partitions = group.partitions();
    let watermarks = watermarks(client, partitions.clone(), report).await?;

    let mut lags = BTreeMap::new();
    for partition in partitions {
        let lag = Lag::of(group, &partition, &watermarks);
        lags.insert(partition, lag);
    }
    Ok(lags)
}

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
    /// Reads the groups' pauses from the HTTP API.
    insight: Insight,
    terminal: &'a Terminal,
}

impl<'a> Sources<'a> {
    async fn connect(context: &'a Context) -> Result<Self, Failure> {
        let client = Client::connect(&context.settings).await?;
        Ok(Self { client, insight: Insight::connect(context).await, terminal: &context.terminal })
    }
}

async fn report(sources: &Sources<'_>, arguments: &LagArgs) -> Result<Report, Failure> {
    let mut report = Report::new("group lag", arguments.columns());
    if arguments.groups.is_empty() {
        add_group_rows(sources, arguments, &mut report).await?;
    } else {
        add_partition_rows(sources, arguments, &mut report).await?;
    }
    Ok(report)
}

/// Adds one row per partition of each group named on the command line.
async fn add_partition_rows(
    sources: &Sources<'_>,
    arguments: &LagArgs,
    report: &mut Report,
) -> Result<(), Failure> {
    let Sources { client, insight, terminal } = sources;
    let paused = insight.pauses(&arguments.groups).await;

    for group in &arguments.groups {
        let details = match known(client, group).await {
            Ok(details) => details,
            // A Kafka error code concerns only this group. Any other failure ends the command.
            Err(failure) if failure.code.is_some() => {
                report.fail(failure);
                continue;
            }
            Err(failure) => return Err(failure),
        };

        let mut behind = 0;
        for (partition, lag) in lags(client, &details, report).await? {
            behind += lag.lag.unwrap_or(0);
            report.row(json!({
                "group": group,
                "topic": &*partition.topic,
                "partition": partition.partition,
                "committed": lag.committed,
                "log_end": lag.log_end,
                "lag": lag.lag,
                "pause": paused.get(group).map(|status| status.of_partition(&partition, terminal)),
            }));
        }
        if let Some(failure) = arguments.check(group, behind) {
            report.fail(failure);
        }
    }
    Ok(())
}

/// Adds one row per group, and a total. End offsets for all groups are fetched together.
async fn add_group_rows(
    sources: &Sources<'_>,
    arguments: &LagArgs,
    report: &mut Report,
) -> Result<(), Failure> {
    let Sources { client, insight, terminal } = sources;
    let (listed, failures) = client.groups().await?;
    for failure in failures {
        report.fail(failure);
    }

    let names: Vec<String> = listed.into_keys().collect();
    let paused = insight.pauses(&names).await;

    let mut groups = Vec::new();
    for id in names {
        match known(client, &id).await {
            Ok(details) => groups.push((id, details)),
            // The group was deleted after it was listed, or has no committed offsets.
            Err(failure) if failure.exit() == Exit::NotFound => {}
            Err(failure) if failure.code.is_some() => report.fail(failure),
            Err(failure) => return Err(failure),
        }
    }

    let partitions = groups.iter().flat_map(|(_, group)| group.partitions()).collect();
    let watermarks = watermarks(client, partitions, report).await?;

    let mut all_partitions = 0;
    let mut all_behind = 0;
    for (id, group) in groups {
        let partitions = group.partitions();
        let behind =
            partitions.iter().filter_map(|partition| Lag::of(&group, partition, &watermarks).lag).sum();
        all_partitions += partitions.len();
        all_behind += behind;

        report.row(json!({
            "group": id,
            "state": &*group.described.group_state,
            "partitions": partitions.len(),
            "lag": behind,
            "pause": paused.get(&id).map(|status| status.of_group(terminal)),
        }));
        if let Some(failure) = arguments.check(&id, behind) {
            report.fail(failure);
        }
    }

    report.total(json!({"partitions": all_partitions, "lag": all_behind}));
    Ok(())
}

/// Fetches start and end offsets. An unavailable partition is added to `report` as a failure, unless its topic was
/// deleted.
async fn watermarks(
    client: &Client,
    partitions: BTreeSet<TopicPartition>,
    report: &mut Report,
) -> Result<Watermarks, Failure> {
    let partitions: Vec<TopicPartition> = partitions.into_iter().collect();
    let mut found = BTreeMap::new();
    for (partition, response) in client.each_watermarks(&partitions).await? {
        match response {
            Ok(watermarks) => {
                found.insert(partition, watermarks);
            }
            Err(failure) if failure.exit() == Exit::NotFound => {}
            Err(failure) => report.fail(failure),
        }
    }
    Ok(found)
}
