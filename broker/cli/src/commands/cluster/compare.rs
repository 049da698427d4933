//! `alluvium cluster compare`: checks that a tool such as MirrorMaker has copied everything from the cluster of `--source`
//! to this one, the *target*.
//!
//! Offsets and counts prove nothing: such a tool drops transaction markers and may repeat records, and each cluster deletes
//! and compacts on its own. So this reads both copies of each partition.

mod reader;
mod topics;

use std::{path::PathBuf, sync::Arc};

use alluvium_cli_connection::{
    context::Context,
    settings::{GlobalArgs, Layer, Settings},
};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::note,
    output::{Column, Progress, Report},
};
use alluvium_client::{
    Client, TopicPartition,
    failure::{Exit, Failure},
};
use clap::Args;
use serde_json::json;

use super::definitions::{all_topics, check_all_visible};
use crate::commands::topic::{matches_pattern, resolve_topics};

/// MirrorMaker's own topics, which differ between the clusters.
const MIRROR_TOPICS: [&str; 3] = ["mm2-*.internal", "*.checkpoints.internal", "heartbeats"];

#[derive(Args)]
pub(crate) struct CompareArgs {
    /// Topics, or patterns such as 'orders.*' [default: all but the internal ones and MirrorMaker's]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// The bootstrap brokers of the cluster that is being copied
    #[arg(long, value_name = "HOST:PORT,..")]
    source: String,
    /// A client.properties, or a TOML file with a client table, with the source's TLS and SASL settings [default: none are used]
    #[arg(long, value_name = "FILE")]
    source_config: Option<PathBuf>,
    /// Check only the last N offsets of each source partition
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    last: Option<i64>,
}

const COLUMNS: [Column; 4] = [
    Column::left("NAME", "name"),
    Column::left("KIND", "kind"),
    Column::right("CHECKED", "checked"),
    Column::left("RESULT", "result"),
];

pub(super) async fn run(context: &Context, arguments: &CompareArgs) -> Result<Exit, CommandError> {
    let source = Client::connect(&source_settings(context, arguments)?).await?;
    let target = Client::connect(&context.settings).await?;
    if source.metadata(Some(&[])).await?.cluster_id == target.metadata(Some(&[])).await?.cluster_id {
        return Err(Failure::usage("--source", "--source and --brokers have the same cluster ID").into());
    }

    let mut report = Report::new("cluster compare", &COLUMNS);
    let topics = select_topics(&source, &arguments.topics, &mut report).await?;
    let comparison = Comparison { source, target, last: arguments.last, now_ms: context.clock.now_ms() };

    let progress = Progress::start("{spinner} {human_pos} topics, {elapsed}");
    for (done, topic) in (1..).zip(&topics) {
        let checked = comparison.check_topic(topic).await;
        add_outcome(&mut report, topic, "topic", checked);
        progress.at(done);
    }

    let (groups, listing_failures) = comparison.source.groups().await?;
    for (group, (_, listed)) in &groups {
        let is_share_group = *listed.protocol_type == *"share";
        match comparison.check_group(group, is_share_group, &topics).await {
            // The group has no offsets in these topics.
            Ok(0) => {}
            checked => add_outcome(&mut report, group, "group", checked),
        }
    }
    drop(progress);

    for failure in listing_failures {
        report.fail(failure);
    }
    report.print(&context.terminal)
}

/// The client settings for the source. It must not get the credentials of this cluster, so no environment variable
/// or profile applies.
fn source_settings(context: &Context, arguments: &CompareArgs) -> Result<Settings, Failure> {
    let flags = GlobalArgs {
        brokers: Some(arguments.source.clone()),
        timeout: Some(context.settings.timeout_ms.to_string()),
        ..Default::default()
    };
    let mut layers = vec![Layer::of_flags(&flags)?];
    let mut warnings = Vec::new();
    if let Some(path) = &arguments.source_config {
        layers.push(Layer::of_toml_or_properties(path, &mut warnings)?);
    }

    let settings = Settings::of(&layers)?;
    for warning in warnings.iter().chain(&settings.warnings) {
        context.terminal.warn(warning);
    }
    Ok(settings)
}

/// The source's topics that `patterns` name, or by default all but MirrorMaker's. Topics that cannot be found are
/// failures in `report`.
async fn select_topics(
    source: &Client,
    patterns: &[String],
    report: &mut Report,
) -> Result<Vec<Arc<str>>, Failure> {
    let (mut topics, failures) = resolve_topics(source, patterns).await?;
    for failure in failures {
        report.fail(failure);
    }
    if !patterns.is_empty() {
        return Ok(topics);
    }

    let all = all_topics(source).await?;
    if let Err(failure) = check_all_visible(source, &all).await {
        report.fail(failure);
    }
    for name in all.into_keys() {
        if MIRROR_TOPICS.iter().any(|pattern| matches_pattern(pattern, &name)) {
            note(format!("topic '{name}' is taken for MirrorMaker's own; name it to compare it"));
        } else {
            topics.push(name.into());
        }
    }
    Ok(topics)
}

/// Adds the row of a topic or group, and its failure if it has one. `checked` counts its records or offsets.
fn add_outcome(report: &mut Report, name: &str, kind: &str, checked: Result<usize, Failure>) {
    let result = match &checked {
        Ok(_) => "complete",
        Err(failure) if failure.exit() == Exit::Unhealthy => "incomplete",
        Err(_) => "unknown",
    };
    report.row(json!({"name": name, "kind": kind, "checked": checked.as_ref().ok(), "result": result}));

    if let Err(failure) = checked {
        report.fail(failure);
    }
}

/// The two clusters, and how much of them to compare.
struct Comparison {
    source: Arc<Client>,
    target: Arc<Client>,
    /// `--last`: only this many offsets at the end of each source partition are checked.
    last: Option<i64>,
    now_ms: i64,
}

impl Comparison {
    /// Checks that the group has an offset at the target wherever it has one at the source, and returns their number.
    /// Without an offset, a consumer may start at the end and skip records.
    async fn check_group(
        &self,
        name: &str,
        is_share_group: bool,
        topics: &[Arc<str>],
    ) -> Result<usize, Failure> {
        let mut expected = partitions_with_offset(&self.source, name, is_share_group).await?;
        expected.retain(|partition| topics.contains(&partition.topic));
        if expected.is_empty() {
            return Ok(0);
        }

        let copied = partitions_with_offset(&self.target, name, is_share_group).await?;
        let uncopied = expected.iter().find(|partition| copied.binary_search(partition).is_err());
        let Some(partition) = uncopied else { return Ok(expected.len()) };

        let seek =
            if is_share_group { format!("queue seek {name}") } else { format!("group seek {name} --topics") };
        let hint =
            format!("if it has finished the topic: alluvium {seek} {} --to end --create", partition.topic);
        Err(missing(name, format!("group '{name}' has no offset for {partition}")).hint(hint))
    }
}

/// The partitions in which a group has an offset, sorted.
async fn partitions_with_offset(
    client: &Client,
    group: &str,
    is_share_group: bool,
) -> Result<Vec<TopicPartition>, Failure> {
    let partitions = if is_share_group {
        let with_counts = false;
        client.share_group_offsets(group, with_counts).await.map(|offsets| offsets.into_keys().collect())
    } else {
        client.committed(group).await.map(|offsets| offsets.into_keys().collect())
    };

    match partitions {
        Err(failure) if failure.exit() == Exit::NotFound => Ok(Vec::new()),
        partitions => partitions,
    }
}

/// The failure for something that the target lacks.
fn missing(item: &str, message: String) -> Failure {
    Failure::local(Exit::Unhealthy, "MISSING", item, message)
}
