//! `alluvium topic`: implements `list`, `create`, `describe` and `offsets`, and dispatches the other subcommands.

mod add_partitions;
mod config;
mod copy;
mod delete;
mod freed;
mod named;
mod purge;
mod replication;
mod trim;
mod undelete;
pub(crate) mod undo;

use std::{collections::BTreeMap, sync::Arc};

use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_config::topic_names::is_listed_as_internal;
use alluvium_formats::{
    offset_spec::{Bound, OffsetSpec, timestamp_hint},
    time::UTC_ASSUMED,
};
use alluvium_protocol::{
    ErrorCode,
    messages::{
        create_topics::{CreatableTopic, CreatableTopicConfig, CreatableTopicResult},
        metadata::{MetadataPartition, MetadataTopic},
    },
};
use alluvium_service::operations::preview::caching_note;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::{
    Context,
    terminal::{
        error::CommandError,
        notice::note,
        output::{Column, OutputMode, Report},
    },
};
pub(crate) use config::parse_changes;
pub(crate) use named::{matches_pattern, resolve_topics};
use named::{matches_topic, no_matching_topic};

/// The size in the bucket. The other sizes are those of the replicas' disks.
const REMOTE_BYTES: Column = Column::right("REMOTE-BYTES", "remote_bytes").optional();

#[derive(Subcommand)]
pub(crate) enum TopicCommand {
    /// List topics
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Create topics
    Create(CreateArgs),
    /// Show the partitions of topics, or their settings
    Describe(DescribeArgs),
    /// Show and change settings of topics
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Add partitions to topics; this cannot be undone, and keys may then map to different partitions
    AddPartitions(add_partitions::AddPartitionsArgs),
    /// Change the replication factor of topics
    SetReplication(replication::ReplicationArgs),
    /// Copy records to another topic; repeating the command continues an interrupted copy
    Copy(copy::CopyArgs),
    /// Delete the oldest records of topics
    Trim(trim::TrimArgs),
    /// Delete topics and all their records
    #[command(visible_alias = "rm")]
    Delete(delete::DeleteArgs),
    /// Bring a deleted topic back from the bucket, or the records that a trim or a lowered retention removed
    Undelete(undelete::UndeleteArgs),
    /// Show the start and end offsets of each partition
    Offsets(OffsetsArgs),
}

impl TopicCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::List(_) => "topic list",
            Self::Create(_) => "topic create",
            Self::Describe(_) => "topic describe",
            Self::Config(command) => command.name(),
            Self::AddPartitions(_) => "topic add-partitions",
            Self::SetReplication(_) => "topic set-replication",
            Self::Copy(_) => "topic copy",
            Self::Trim(_) => "topic trim",
            Self::Delete(_) => "topic delete",
            Self::Undelete(_) => "topic undelete",
            Self::Offsets(_) => "topic offsets",
        }
    }
}

#[derive(Args)]
pub(crate) struct ListArgs {
    /// Topics, or patterns such as 'orders.*' [default: all]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    /// Also list internal topics, such as __consumer_offsets
    #[arg(short, long)]
    internal: bool,
    /// List the deleted topics and records that can be undeleted instead
    #[arg(long, conflicts_with = "internal")]
    deleted: bool,
}

#[derive(Args)]
pub(crate) struct CreateArgs {
    /// Topics
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Number of partitions [default: the broker's num.partitions]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(i32).range(1..))]
    partitions: Option<i32>,
    /// Number of replicas of each partition [default: the broker's default.replication.factor]
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(i16).range(1..))]
    replication_factor: Option<i16>,
    /// A setting of the topic, such as -c retention.ms=30d; may be repeated
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = crate::terminal::units::plain_pair)]
    config: Vec<String>,
    /// Succeed if the topic already exists
    #[arg(long)]
    if_not_exists: bool,
    /// Validate the request without creating anything
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args)]
pub(crate) struct DescribeArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Show settings instead of partitions
    #[arg(short, long)]
    configs: bool,
}

#[derive(Args)]
pub(crate) struct OffsetsArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Also show the offset at this position: start, end, +10, -5 or @TIME
    #[arg(short, long, value_name = "SPEC", allow_hyphen_values = true)]
    offset: Option<String>,
}

pub(crate) async fn run(context: &Context, command: TopicCommand) -> Result<Exit, CommandError> {
    match command {
        TopicCommand::List(arguments) if arguments.deleted => {
            undelete::list(context, &arguments.topics).await
        }
        TopicCommand::Undelete(arguments) => undelete::run(context, &arguments).await,
        TopicCommand::List(arguments) => list(context, &arguments).await,
        TopicCommand::Create(arguments) => create(context, &arguments).await,
        TopicCommand::Describe(arguments) if arguments.configs => config::describe(context, &arguments).await,
        TopicCommand::Describe(arguments) => describe(context, &arguments).await,
        TopicCommand::Config(command) => config::run(context, &command).await,
        TopicCommand::AddPartitions(arguments) => add_partitions::run(context, &arguments).await,
        TopicCommand::SetReplication(arguments) => replication::run(context, &arguments).await,
        TopicCommand::Copy(arguments) => copy::run(context, &arguments).await,
        TopicCommand::Trim(arguments) => trim::run(context, &arguments).await,
        TopicCommand::Delete(arguments) => delete::run(context, &arguments).await,
        TopicCommand::Offsets(arguments) => offsets(context, &arguments).await,
    }
}

async fn list(context: &Context, arguments: &ListArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut topics = client.metadata(None).await?.topics;
    topics.sort_by(|left, right| left.name.cmp(&right.name));
    let mut report = Report::new(
        "topic list",
        &[
            Column::left("NAME", "name"),
            Column::right("PARTITIONS", "partitions"),
            Column::right("REPLICAS", "replicas"),
            Column::left("INTERNAL", "internal").wide(),
            Column::left("TOPIC-ID", "topic_id").wide(),
            Column::right("BYTES", "bytes").wide(),
            REMOTE_BYTES.wide(),
        ],
    );
    let meant = |text: &str, topic: &MetadataTopic| {
        matches_topic(text, topic)
            || (arguments.internal && matches_pattern(text, topic.name.as_deref().unwrap_or_default()))
    };
    let is_internal =
        |topic: &MetadataTopic| topic.is_internal || topic.name.as_deref().is_some_and(is_listed_as_internal);
    let shown = |topic: &MetadataTopic| {
        if arguments.topics.is_empty() {
            arguments.internal || !is_internal(topic)
        } else {
            arguments.topics.iter().any(|text| meant(text, topic))
        }
    };
    for text in &arguments.topics {
        if !topics.iter().any(|topic| meant(text, topic)) {
            report.fail(no_matching_topic(text));
        }
    }
    let disk = match context.terminal.mode {
        OutputMode::Table | OutputMode::Name => None,
        _ => Some(client.disk_usage().await),
    };
    for topic in topics.iter().filter(|topic| shown(topic)) {
        let name = topic.name.as_deref().unwrap_or_default();
        if topic.error_code != 0 {
            report.fail(kafka_failure(topic.error_code, name, &format!("topic '{name}'"), None));
            continue;
        }
        let usage = |partition: &MetadataPartition| disk.as_ref()?.of(name, partition.partition_index);
        let bytes = |partition| usage(partition).map(|used| used.bytes);
        let remote_bytes: Option<i64> =
            topic.partitions.iter().map(|partition| usage(partition)?.remote_bytes).sum();
        report.row(json!({
            "name": name,
            "bytes": topic.partitions.iter().filter_map(bytes).reduce(|one, other| one + other),
            "remote_bytes": remote_bytes,
            "partitions": topic.partitions.len(),
            "replicas": topic.partitions.first().map_or(0, |partition| partition.replica_nodes.len()),
            "internal": is_internal(topic),
            "topic_id": topic.topic_id.to_string(),
        }));
    }
    report.print(&context.terminal)
}

async fn create(context: &Context, arguments: &CreateArgs) -> Result<Exit, CommandError> {
    let mut configs = Vec::new();
    for pair in &arguments.config {
        let (name, value) = pair.split_once('=').ok_or_else(|| {
            Failure::usage("--config", format!("--config {pair}: not KEY=VALUE")).hint("-c retention.ms=-1")
        })?;
        configs.push(CreatableTopicConfig { name: name.into(), value: Some(value.into()) });
    }
    let client = Client::connect(&context.settings).await?;
    let topics = arguments
        .topics
        .iter()
        .map(|name| CreatableTopic {
            name: name.as_str().into(),
            num_partitions: arguments.partitions.unwrap_or(-1),
            replication_factor: arguments.replication_factor.unwrap_or(-1),
            configs: configs.clone(),
            ..Default::default()
        })
        .collect();
    let responses = client.create_topics(topics, arguments.dry_run).await?;
    let mut report = Report::new(
        "topic create",
        &[
            Column::left("NAME", "name"),
            Column::right("PARTITIONS", "partitions"),
            Column::right("REPLICAS", "replicas"),
            Column::left("RESULT", "result"),
            Column::left("TOPIC-ID", "topic_id").wide(),
        ],
    );
    for topic in &responses {
        if let (0, Some(notice)) = (topic.error_code, topic.error_message.as_deref()) {
            context.terminal.warn(&format!("topic '{}': {notice}", topic.name));
        }
        if topic.error_code == 0 {
            replication::warn_if_two_replicas(context, &topic.name, topic.replication_factor);
            warn_if_caching(context, topic, &configs);
            for setting in &configs {
                config::warn_if_discarded(context, &topic.name, &setting.name);
            }
        }
        let result = match ErrorCode::from_number(topic.error_code) {
            Some(ErrorCode::None) if arguments.dry_run => "would be created",
            Some(ErrorCode::None) => "created",
            Some(ErrorCode::TopicAlreadyExists) if arguments.if_not_exists => "exists",
            _ => {
                let what = format!("topic '{}' was not created", topic.name);
                let failure =
                    kafka_failure(topic.error_code, &topic.name, &what, topic.error_message.as_deref());
                report.fail(match ErrorCode::from_number(topic.error_code) {
                    Some(ErrorCode::TopicAlreadyExists) => {
                        failure.hint("--if-not-exists accepts an existing topic")
                    }
                    _ => failure,
                });
                continue;
            }
        };
        report.row(json!({
            "name": &*topic.name,
            "partitions": (topic.num_partitions >= 0).then_some(topic.num_partitions),
            "replicas": (topic.replication_factor >= 0).then_some(topic.replication_factor),
            "result": result,
            "topic_id": topic.topic_id.to_string(),
        }));
    }
    report.print(&context.terminal)
}

/// Says what a power cut can take from a new topic with `write.caching`.
fn warn_if_caching(context: &Context, topic: &CreatableTopicResult, requested: &[CreatableTopicConfig]) {
    let mut settings: BTreeMap<&str, Option<&str>> = BTreeMap::new();
    for setting in requested {
        settings.insert(&setting.name, setting.value.as_deref());
    }
    // The response adds the inherited settings, if the user may describe them.
    for setting in topic.configs.iter().flatten() {
        settings.insert(&setting.name, setting.value.as_deref());
    }

    if let Some(note) = caching_note(&topic.name, |name| settings.get(name).copied().flatten()) {
        context.terminal.warn(&note);
    }
}

async fn describe(context: &Context, arguments: &DescribeArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let (topics, missing) = resolve_topics(&client, &arguments.topics).await?;
    let response = client.metadata(Some(&topics)).await?;
    let mut report = Report::new(
        "topic describe",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("PARTITION", "partition"),
            Column::right("LEADER", "leader"),
            Column::right("EPOCH", "epoch"),
            Column::left("REPLICAS", "replicas"),
            Column::left("ISR", "isr"),
            Column::left("OFFLINE", "offline").wide(),
            Column::left("TOPIC-ID", "topic_id").wide(),
            Column::right("BYTES", "bytes"),
            REMOTE_BYTES,
            Column::right("LAG-BYTES", "bytes_behind").in_csv("behind").wide(),
            Column::right("DIRTY-BYTES", "bytes_to_compact").in_csv("to-compact").wide(),
            Column::right("RECLAIMED-BYTES", "bytes_compacted_away").in_csv("compacted-away").wide(),
            Column::left("WRITE-CACHING", "write_caching").optional(),
        ],
    );
    for failure in missing {
        report.fail(failure);
    }
    let disk = client.disk_usage().await;
    let caching = config::caching_topics(&client, &topics).await;
    for topic in &response.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        if topic.error_code != 0 {
            report.fail(kafka_failure(topic.error_code, name, &format!("topic '{name}'"), None));
            continue;
        }
        let mut partitions: Vec<_> = topic.partitions.iter().collect();
        partitions.sort_by_key(|partition| partition.partition_index);
        for partition in partitions {
            let used = disk.of(name, partition.partition_index);
            let (to_compact, compacted_away) = used.and_then(|used| used.compacted).unzip();
            report.row(json!({
                "topic": name,
                "partition": partition.partition_index,
                "leader": (partition.leader_id >= 0).then_some(partition.leader_id),
                "epoch": partition.leader_epoch,
                "replicas": partition.replica_nodes,
                "isr": partition.isr_nodes,
                "bytes": used.map(|used| used.bytes),
                "remote_bytes": used.and_then(|used| used.remote_bytes),
                "bytes_behind": used.map(|used| used.behind),
                "bytes_to_compact": to_compact,
                "bytes_compacted_away": compacted_away,
                "offline": partition.offline_replicas,
                "topic_id": topic.topic_id.to_string(),
                "write_caching": caching.contains(name).then_some(true),
            }));
            if partition.error_code != 0 {
                let item = format!("{name}-{}", partition.partition_index);
                report.fail(kafka_failure(partition.error_code, &item, &format!("partition {item}"), None));
            }
        }
    }
    report.print(&context.terminal)
}

/// Parses an option's value as a single log position; ranges are rejected.
fn log_position(option: &str, text: &str, now_ms: i64) -> Result<Bound, Failure> {
    let reason = match OffsetSpec::parse(text, now_ms) {
        Ok((OffsetSpec { from, to: None }, utc_assumed)) => {
            if utc_assumed {
                note(format!("{option} {text}: {UTC_ASSUMED}"));
            }
            return Ok(from);
        }
        Ok(_) => "expected a single position, not a range".to_owned(),
        Err(reason) => reason,
    };
    Err(Failure::usage(option, format!("{option} {text}: {reason}")))
}

/// Rejects an offset beyond the end of every partition, since the user probably meant a timestamp or another topic.
/// `limits` holds each partition's start and end offsets.
fn check_reached(
    option: &str,
    log_position: Bound,
    limits: &BTreeMap<TopicPartition, (i64, i64)>,
) -> Result<(), Failure> {
    match log_position {
        Bound::Offset(offset) if !limits.is_empty() && limits.values().all(|(_, end)| offset > *end) => {
            let message = format!("{option} {offset} is an offset, and no partition has reached it");
            let meant = timestamp_hint(offset).unwrap_or_else(|| "end".to_owned());
            Err(Failure::usage(option, message).hint(format!("{option} {meant}")))
        }
        _ => Ok(()),
    }
}

async fn offsets(context: &Context, arguments: &OffsetsArgs) -> Result<Exit, CommandError> {
    let log_position = match &arguments.offset {
        None => None,
        Some(text) => Some(
            log_position("--offset", text, context.clock.now_ms())
                .map_err(|failure| failure.hint("start, end, 10, +10, -5, @2026-02-14 or @-1h"))?,
        ),
    };
    let client = Client::connect(&context.settings).await?;
    let mut columns = vec![
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::right("LOG-START", "log_start"),
        Column::right("LOG-END", "log_end"),
        Column::right("RECORDS", "records"),
    ];
    if log_position.is_some() {
        columns.push(Column::right("OFFSET", "offset"));
    }
    let mut report = Report::new("topic offsets", &columns);
    let (topics, missing) = resolve_topics(&client, &arguments.topics).await?;
    for failure in missing {
        report.fail(failure);
    }
    for name in topics {
        let partitions = match client.partitions(&[Arc::clone(&name)]).await {
            Ok(partitions) => partitions,
            Err(failure) if failure.code.is_some() => {
                report.fail(failure);
                continue;
            }
            Err(failure) => return Err(failure.into()),
        };
        let mut watermarks = BTreeMap::new();
        for (partition, response) in client.each_watermarks(&partitions).await? {
            match response {
                Ok(found) => drop(watermarks.insert(partition, found)),
                Err(failure) => report.fail(failure),
            }
        }
        let at = match log_position {
            None => None,
            Some(log_position) => {
                if let Err(failure) = check_reached("--offset", log_position, &watermarks) {
                    note(failure);
                }
                Some(client.resolve(log_position, &watermarks).await?)
            }
        };
        for (partition, (start, end)) in &watermarks {
            let mut row = json!({
                "topic": &*partition.topic,
                "partition": partition.partition,
                "log_start": start,
                "log_end": end,
                "records": end - start,
            });
            if let Some(at) = &at {
                // Clamp to the partition's range, as the other commands do.
                row["offset"] = json!(at.get(partition).map(|offset| (*offset).clamp(*start, *end)));
            }
            report.row(row);
        }
    }
    report.print(&context.terminal)
}
