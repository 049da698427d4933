//! `alluvium topic trim`: deletes the oldest records of partitions after confirmation.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_formats::offset_spec::Bound;
use alluvium_protocol::ErrorCode;
use clap::Args;
use serde_json::json;

use super::{
    check_reached,
    delete::{protection, records_of},
    freed::{self, SpaceWatch},
    log_position,
    named::resolve_topics,
    purge,
    undo::Undo,
};
use crate::{
    Context,
    commands::preview::{self, Change},
    terminal::{
        confirmation::confirm,
        error::CommandError,
        output::{Column, Report, count_of},
    },
};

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
        log_position("--before", &self.before, now_ms)
            .map_err(|failure| failure.hint("1000, @2026-02-14, @-7d, -1000 or end"))
    }
}

pub(super) async fn run(context: &Context, arguments: &TrimArgs) -> Result<Exit, CommandError> {
    let bound = arguments.bound(context.clock.now_ms())?;
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(
        "topic trim",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("PARTITION", "partition"),
            Column::right("LOG-START", "log_start"),
            Column::right("NEW-LOG-START", "then").in_csv("then"),
            Column::right("RECORDS", "records"),
            Column::left("RESULT", "result"),
            freed::COLUMN,
        ],
    );
    let starts = partitions(&client, arguments, &mut report).await?;
    check_reached("--before", bound, &starts)?;
    let mut then = client.resolve(bound, &starts).await?;
    for (partition, offset) in &mut then {
        let (start, end) = starts.get(partition).copied().unwrap_or_default();
        *offset = (*offset).clamp(start, end);
    }
    // how many records each partition loses
    let lost = |partition: &TopicPartition, then: i64| {
        then - starts.get(partition).map_or(then, |(start, _)| *start)
    };
    let to_delete: BTreeMap<TopicPartition, i64> = then
        .iter()
        .filter(|(partition, then)| lost(partition, **then) > 0)
        .map(|(partition, then)| (partition.clone(), *then))
        .collect();
    preview::show(context, &Change::trims(&to_delete)).await;
    let undo = Undo::before_deletion(context, arguments.purge).await?;
    let mut selected: Vec<_> = starts.keys().map(|partition| partition.topic.clone()).collect();
    selected.dedup();

    let erases = arguments.purge && undo.has_bucket() && !selected.is_empty();
    if (erases || !to_delete.is_empty()) && !arguments.yes && !arguments.dry_run {
        let names: Vec<_> = selected.iter().map(ToString::to_string).collect();
        let list = to_delete
            .iter()
            .map(|(partition, then)| format!("{partition}: {}", records_of(Some(lost(partition, *then)))));
        let question = format!(
            "Delete {} from the start of {}{}? {}",
            records_of(Some(to_delete.iter().map(|(partition, then)| lost(partition, *then)).sum())),
            count_of(to_delete.len(), "partition"),
            if erases { ", and erase those of earlier deletions" } else { "" },
            undo.prospect("They", &names, arguments.purge),
        );
        confirm(list.collect(), question, "records").await?;
    }
    let mut responses = BTreeMap::new();
    let mut freed = BTreeMap::new();
    if !to_delete.is_empty() && !arguments.dry_run {
        let topics: BTreeSet<_> = to_delete.keys().map(|partition| partition.topic.clone()).collect();
        let topics: Vec<_> = topics.into_iter().collect();
        let watch = SpaceWatch::begin(&client, &topics).await;
        responses = client.delete_records(&to_delete, arguments.purge).await?;
        for failure in responses.values_mut().filter_map(|response| response.as_mut().err()) {
            if undo.has_bucket() && failure.error_code() == Some(ErrorCode::KafkaStorageError) {
                *failure = failure.clone().hint("the bucket may lack them: try again, or add --purge");
            }
        }
        freed = watch.finish(&|it| responses.get(it).is_some_and(Result::is_ok)).await;
    }

    if !arguments.purge {
        let mut trimmed = to_delete.clone();
        trimmed.retain(|partition, _| responses.get(partition).is_some_and(Result::is_ok));
        undo.report_removal(&trimmed).await;
    } else if !arguments.dry_run
        && let Err(failure) = purge::erase_removed(&client, &undo, &selected).await
    {
        report.fail(failure);
    }

    for (partition, then) in then {
        let then = match responses.remove(&partition) {
            // The response has no message, and the other causes of this error were checked above.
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
            Some(Ok(start)) => start,
            None => then,
        };
        let records = lost(&partition, then);
        let mut row = json!({
            "topic": &*partition.topic,
            "partition": partition.partition,
            "log_start": starts.get(&partition).map(|(start, _)| start),
            "then": then,
            "records": records,
            "result": match (records, arguments.dry_run) {
                (0, _) => "nothing to delete",
                (_, true) => "would be deleted",
                (_, false) => "deleted",
            },
        });
        if let Some(bytes) = freed.get(&partition) {
            row[freed::FIELD] = json!(bytes);
        }
        report.row(row);
    }
    report.print(&context.terminal)
}

/// Fetches the start and end offsets of the selected partitions. The broker would refuse to trim protected,
/// compact-only and internal topics. This function already reports those topics as failures, so that `--dry-run` shows them too.
async fn partitions(
    client: &Client,
    arguments: &TrimArgs,
    report: &mut Report,
) -> Result<BTreeMap<TopicPartition, (i64, i64)>, Failure> {
    let (mut topics, missing) = resolve_topics(client, &arguments.topics).await?;
    for failure in missing {
        report.fail(failure);
    }
    let mut partitions = Vec::new();
    let mut rejected = BTreeSet::new();
    for settings in client.settings_of(&topics).await? {
        let policy = settings.configs.iter().find(|setting| &*setting.name == "cleanup.policy");
        let policy = policy.and_then(|policy| policy.value.as_deref());
        if let Some(failure) = protection(&settings, "trimmed") {
            report.fail(failure);
            rejected.insert(settings.resource_name.to_string());
        } else if policy.is_some_and(|policy| !policy.split(',').any(|one| one.trim() == "delete")) {
            let topic = &*settings.resource_name;
            let reason = "its cleanup.policy is 'compact', which keeps the last record of each key";
            let what = format!("records of topic '{topic}' cannot be deleted");
            report.fail(kafka_failure(ErrorCode::PolicyViolation.number(), topic, &what, Some(reason)));
            rejected.insert(topic.to_owned());
        }
    }
    topics.retain(|topic| !rejected.contains(&**topic));
    for topic in client.metadata(Some(&topics)).await?.topics {
        let name = topic.name.as_deref().unwrap_or_default();
        let what = format!("records of topic '{name}' cannot be deleted");
        if topic.error_code != 0 {
            report.fail(kafka_failure(topic.error_code, name, &what, None));
        } else if topic.is_internal {
            report.fail(kafka_failure(
                ErrorCode::InvalidTopicException.number(),
                name,
                &what,
                Some("it is an internal topic"),
            ));
        } else {
            let has = |partition: i32| topic.partitions.iter().any(|has| has.partition_index == partition);
            for partition in arguments.partitions.iter().filter(|partition| !has(**partition)) {
                let item = format!("{name}-{partition}");
                report.fail(kafka_failure(
                    ErrorCode::UnknownTopicOrPartition.number(),
                    &item,
                    &format!("partition {item}"),
                    None,
                ));
            }
            let chosen =
                |partition: &i32| arguments.partitions.is_empty() || arguments.partitions.contains(partition);
            let indexes = topic.partitions.iter().map(|partition| partition.partition_index);
            partitions.extend(
                indexes.filter(chosen).map(|partition| TopicPartition { topic: name.into(), partition }),
            );
        }
    }
    let mut found = BTreeMap::new();
    for (partition, watermarks) in client.each_watermarks(&partitions).await? {
        match watermarks {
            Ok(watermarks) => drop(found.insert(partition, watermarks)),
            Err(failure) => report.fail(failure),
        }
    }
    Ok(found)
}
