//! `alluvium topic trim`: deletes the oldest records of partitions after confirmation.
//!
//! If the cluster has a bucket, the records can be undeleted from it for a while, and `Undo` tells the user for how long.
//! `--purge` erases them from the bucket at once.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::confirm,
    error::CommandError,
    notice::note,
    output::{Column, Report, count_of},
};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_formats::{offset_spec::Bound, time_zone::TimeZone};
use alluvium_protocol::{
    ErrorCode,
    messages::{describe_configs::DescribeConfigsResult, metadata::MetadataTopic},
};
use clap::Args;
use serde_json::json;

use super::{
    delete::{protection, records_of},
    freed::{self, SpaceWatch},
    named::resolve_or_report,
    position::{Watermarks, check_reached, parse_position, watermarks_or_report},
    purge,
    undo::{Undo, warn_of_refusal},
};
use crate::commands::preview;

const COLUMNS: [Column; 7] = [
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::right("LOG-START", "log_start"),
    Column::right("NEW-LOG-START", "then").in_csv("then"),
    Column::right("RECORDS", "records"),
    Column::left("RESULT", "result"),
    freed::COLUMN,
];

#[derive(Args)]
pub(crate) struct TrimArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// The first record to keep in each partition: an offset, @TIME, -N for the last N, end to keep none
    #[arg(long, value_name = "SPEC", allow_hyphen_values = true)]
    before: String,
    /// Only these partitions [default: all]
    #[arg(short, long, value_name = "N,..", value_delimiter = ',')]
    partitions: Vec<i32>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Show what would be deleted and delete nothing
    #[arg(long)]
    dry_run: bool,
    /// Also erase all deleted records of the topics from the bucket now, so that they cannot be undeleted
    #[arg(long)]
    purge: bool,
}

impl TrimArgs {
    fn bound(&self, now_ms: i64) -> Result<Bound, Failure> {
        let bound = parse_position("--before", &self.before, now_ms)
            .map_err(|failure| failure.hint("1000, @2026-02-14, @-7d, -1000 or end"))?;
        if bound.is_in_future(now_ms) {
            let message = format!("nothing was deleted: {bound} is in the future");
            return Err(Failure::usage("--before", message)
                .hint("check the time zone; --before end deletes all records"));
        }
        Ok(bound)
    }
}

/// Where a trim cuts a partition.
struct Cut {
    partition: TopicPartition,
    log_start: i64,
    new_start: i64,
}

impl Cut {
    fn records(&self) -> i64 {
        self.new_start - self.log_start
    }
}

/// What the brokers have done. A partition that had nothing to delete is absent, and so are all in a dry run.
#[derive(Default)]
struct Outcome {
    /// The new log start offsets.
    responses: BTreeMap<TopicPartition, Result<i64, Failure>>,
    freed_bytes: BTreeMap<TopicPartition, i64>,
}

pub(super) async fn run(context: &Context, arguments: &TrimArgs) -> Result<Exit, CommandError> {
    let bound = arguments.bound(context.clock.now_ms())?;
    if let Bound::Time(_) = bound {
        note(format!("--before {} is {}", arguments.before, bound.describe(&TimeZone::UTC)));
    }

    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new("topic trim", &COLUMNS);

    let partitions = trimmable_partitions(&client, arguments, &mut report).await?;
    let watermarks = watermarks_or_report(&client, &partitions, &mut report).await?;
    let topics = topics_of(watermarks.keys());
    let cuts = plan(&client, bound, &watermarks).await?;
    let mut new_starts: BTreeMap<TopicPartition, i64> = cuts
        .iter()
        .filter(|cut| cut.records() > 0)
        .map(|cut| (cut.partition.clone(), cut.new_start))
        .collect();

    let stated = preview::show(context, &preview::trims(&new_starts)).await;
    if arguments.dry_run && !arguments.purge {
        warn_of_refusal(&stated);
    }
    let undo = Undo::before_deletion(context, arguments.purge).await?;
    if !arguments.yes && !arguments.dry_run {
        let erases = arguments.purge && undo.has_bucket() && !topics.is_empty();
        ask(&cuts, erases, &undo.prospect(&stated, arguments.purge)).await?;
    }

    let mut outcome = Outcome::default();
    if !new_starts.is_empty() && !arguments.dry_run {
        outcome = delete_records(&client, &new_starts, &undo, arguments.purge).await?;
    }

    if !arguments.purge {
        new_starts.retain(|partition, _| outcome.responses.get(partition).is_some_and(Result::is_ok));
        undo.report_removal(&new_starts).await;
    } else if !arguments.dry_run
        && let Err(failure) = purge::erase_removed(&client, &undo, &topics).await
    {
        report.fail(failure);
    }

    report_cuts(cuts, outcome, arguments.dry_run, &mut report);
    report.print(&context.terminal)
}

/// The selected partitions. The broker would refuse to trim protected, compact-only and internal topics. They are
/// reported as failures here already, so that `--dry-run` shows them too.
async fn trimmable_partitions(
    client: &Client,
    arguments: &TrimArgs,
    report: &mut Report,
) -> Result<Vec<TopicPartition>, Failure> {
    let mut topics = resolve_or_report(client, &arguments.topics, report).await?;
    for settings in client.settings_of(&topics).await? {
        if let Some(failure) = protection(&settings, "trimmed").or_else(|| compact_only(&settings)) {
            report.fail(failure);
            topics.retain(|topic| **topic != *settings.resource_name);
        }
    }

    let mut partitions = Vec::new();
    for topic in client.metadata(Some(&topics)).await?.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        if topic.error_code != 0 {
            report.fail(cannot_trim(name, topic.error_code, None));
        } else if topic.is_internal {
            let code = ErrorCode::InvalidTopicException.number();
            report.fail(cannot_trim(name, code, Some("it is an internal topic")));
        } else {
            partitions.extend(choose_partitions(&topic, &arguments.partitions, report));
        }
    }
    Ok(partitions)
}

/// The failure for a topic whose `cleanup.policy` does not include `delete`.
fn compact_only(settings: &DescribeConfigsResult) -> Option<Failure> {
    let setting = settings.configs.iter().find(|setting| &*setting.name == "cleanup.policy")?;
    if setting.value.as_deref()?.split(',').any(|policy| policy.trim() == "delete") {
        return None;
    }

    let reason = "its cleanup.policy is 'compact', which keeps the last record of each key";
    Some(cannot_trim(&settings.resource_name, ErrorCode::PolicyViolation.number(), Some(reason)))
}

fn cannot_trim(topic: &str, code: i16, reason: Option<&str>) -> Failure {
    kafka_failure(code, topic, &format!("records of topic '{topic}' cannot be deleted"), reason)
}

/// The partitions of `topic` that are `wanted`, or all if none is. Those that it does not have are added to `report`.
fn choose_partitions(topic: &MetadataTopic, wanted: &[i32], report: &mut Report) -> Vec<TopicPartition> {
    let name = topic.name.as_deref().unwrap_or_default();
    let mut indexes: Vec<i32> = topic.partitions.iter().map(|partition| partition.partition_index).collect();

    for index in wanted {
        if !indexes.contains(index) {
            let item = format!("{name}-{index}");
            let code = ErrorCode::UnknownTopicOrPartition.number();
            report.fail(kafka_failure(code, &item, &format!("partition {item}"), None));
        }
    }

    if !wanted.is_empty() {
        indexes.retain(|index| wanted.contains(index));
    }
    indexes.into_iter().map(|partition| TopicPartition { topic: name.into(), partition }).collect()
}

/// The topics of `partitions`, which must be sorted.
fn topics_of<'a>(partitions: impl Iterator<Item = &'a TopicPartition>) -> Vec<Arc<str>> {
    let mut topics: Vec<_> = partitions.map(|partition| Arc::clone(&partition.topic)).collect();
    topics.dedup();
    topics
}

/// Resolves `bound` to an offset within each partition's log.
async fn plan(client: &Client, bound: Bound, watermarks: &Watermarks) -> Result<Vec<Cut>, Failure> {
    check_reached("--before", bound, watermarks)?;

    let mut cuts = Vec::new();
    for (partition, offset) in client.resolve(bound, watermarks).await? {
        let (log_start, log_end) = watermarks.get(&partition).copied().unwrap_or_default();
        cuts.push(Cut { partition, log_start, new_start: offset.clamp(log_start, log_end) });
    }
    Ok(cuts)
}

/// Asks for confirmation, unless there is nothing to delete or erase.
async fn ask(cuts: &[Cut], erases: bool, prospect: &str) -> Result<(), Failure> {
    let mut list = Vec::new();
    let mut records = 0;
    for cut in cuts.iter().filter(|cut| cut.records() > 0) {
        list.push(format!("{}: {}", cut.partition, records_of(Some(cut.records()))));
        records += cut.records();
    }

    if list.is_empty() && !erases {
        return Ok(());
    }

    let question = format!(
        "Delete {} from the start of {}{}? {prospect}",
        records_of(Some(records)),
        count_of(list.len(), "partition"),
        if erases { ", and erase those of earlier deletions" } else { "" },
    );
    confirm(list, question, "records").await
}

/// Deletes the records before `new_starts`, and measures the space that this frees.
async fn delete_records(
    client: &Client,
    new_starts: &BTreeMap<TopicPartition, i64>,
    undo: &Undo,
    purges: bool,
) -> Result<Outcome, Failure> {
    let watch = SpaceWatch::begin(client, &topics_of(new_starts.keys())).await;

    let mut responses = client.delete_records(new_starts, purges).await?;
    for response in responses.values_mut() {
        if let Err(failure) = response
            && undo.has_bucket()
            && failure.error_code() == Some(ErrorCode::KafkaStorageError)
        {
            *failure = failure.clone().hint("the bucket may lack them: try again, or add --purge");
        }
    }

    let freed_bytes = watch.finish(&|partition| responses.get(partition).is_some_and(Result::is_ok)).await;
    Ok(Outcome { responses, freed_bytes })
}

fn report_cuts(cuts: Vec<Cut>, mut outcome: Outcome, is_dry_run: bool, report: &mut Report) {
    for mut cut in cuts {
        match outcome.responses.remove(&cut.partition) {
            None => {}
            Some(Ok(new_start)) => cut.new_start = new_start,
            // The response has no message, and `trimmable_partitions` has ruled out the other causes of this error.
            Some(Err(failure)) if failure.error_code() == Some(ErrorCode::PolicyViolation) => {
                report.fail(
                    failure.hint("if the topic is mirrored, trim it at the source: alluvium mirror status"),
                );
                continue;
            }
            Some(Err(failure)) => {
                report.fail(failure);
                continue;
            }
        }

        let result = if cut.records() == 0 {
            "nothing to delete"
        } else if is_dry_run {
            "would be deleted"
        } else {
            "deleted"
        };
        let mut row = json!({
            "topic": &*cut.partition.topic,
            "partition": cut.partition.partition,
            "log_start": cut.log_start,
            "then": cut.new_start,
            "records": cut.records(),
            "result": result,
        });
        if let Some(bytes) = outcome.freed_bytes.get(&cut.partition) {
            row[freed::FIELD] = json!(bytes);
        }
        report.row(row);
    }
}
