//! `alluvium topic delete`: deletes topics after confirmation.
//!
//! If the cluster has a bucket, a deleted topic can be undeleted from it for a while, and `Undo` tells the user for how
//! long. `--purge` erases the topics from the bucket at once, and also accepts topics that were deleted earlier.

use std::{collections::BTreeMap, sync::Arc};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::confirm,
    error::CommandError,
    output::{Column, Report, count_of},
};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode,
    messages::{describe_configs::DescribeConfigsResult, metadata::MetadataTopic},
};
use clap::Args;
use log_store::config::DELETION_PROTECTION;
use serde_json::json;
use uuid::Uuid;

use super::{
    named::resolve_or_report,
    purge,
    undo::{Undo, warn_of_refusal},
};
use crate::commands::preview::{self, Change};

const COLUMNS: [Column; 4] = [
    Column::left("NAME", "name"),
    Column::right("PARTITIONS", "partitions"),
    Column::right("RECORDS", "records"),
    Column::left("RESULT", "result"),
];

#[derive(Args)]
pub(crate) struct DeleteArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Show what would be deleted and delete nothing
    #[arg(long)]
    dry_run: bool,
    /// Also erase the topics from the bucket now, so that they cannot be undeleted; works on deleted topics too
    #[arg(long)]
    purge: bool,
    /// Purge only this deletion from 'topic list --deleted', and delete no topic
    #[arg(long, value_name = "ID", requires = "purge")]
    id: Option<Uuid>,
}

struct TopicToDelete {
    name: Arc<str>,
    id: String,
    partitions: usize,
    /// The number of records in the topic. `None` if a partition is unavailable, which does not prevent deleting the
    /// topic.
    records: Option<i64>,
}

impl TopicToDelete {
    async fn new(client: &Client, topic: &MetadataTopic) -> Result<Self, Failure> {
        let name: Arc<str> = topic.name.as_deref().unwrap_or_default().into();
        let partitions: Vec<TopicPartition> = topic
            .partitions
            .iter()
            .map(|partition| TopicPartition {
                topic: Arc::clone(&name),
                partition: partition.partition_index,
            })
            .collect();

        let watermarks = client.each_watermarks(&partitions).await?.into_values();
        let records = watermarks.map(|watermarks| watermarks.ok().map(|(start, end)| end - start)).sum();
        Ok(Self { name, id: uuid_of(topic), partitions: partitions.len(), records })
    }
}

pub(super) async fn run(context: &Context, arguments: &DeleteArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new("topic delete", &COLUMNS);

    let undo = Undo::before_deletion(context, arguments.purge).await?;
    let selection = if arguments.purge {
        purge::select(&client, &undo, &arguments.topics, arguments.id).await?
    } else {
        purge::Selection { deleted: Vec::new(), live: arguments.topics.clone() }
    };
    let to_delete = find_deletable(&client, &selection.live, &mut report).await?;

    let planned: Vec<Change> =
        to_delete.iter().map(|topic| Change::DeleteTopic { topic: topic.name.to_string() }).collect();
    let stated = preview::show(context, &planned).await;
    if arguments.dry_run && !arguments.purge {
        warn_of_refusal(&stated);
    }
    if !arguments.yes && !arguments.dry_run {
        ask(&to_delete, &selection, &undo.prospect(&stated, arguments.purge)).await?;
    }

    let deleted = delete(&client, to_delete, arguments, &mut report).await?;
    if !arguments.purge {
        undo.report_deletion(&deleted).await;
    } else if let Err(failure) = undo.purge_all(&deleted).await {
        report.fail(failure.hint("the bucket may still have the records: repeat the command"));
    }

    // The topics that were deleted earlier.
    purge::erase(&undo, &selection, arguments.dry_run, &mut report).await;
    report.print(&context.terminal)
}

/// The topic's ID as the HTTP API writes it.
pub(super) fn uuid_of(topic: &MetadataTopic) -> String {
    topic.topic_id.hyphenated().to_string()
}

/// Formats a record count for a confirmation prompt.
pub(super) fn records_of(records: Option<i64>) -> String {
    match records {
        None => "an unknown number of records".to_owned(),
        Some(1) => "1 record".to_owned(),
        Some(records) => format!("{records} records"),
    }
}

/// The failure to report before a prompt or in a dry run, if a topic's settings show that it is protected.
pub(super) fn protection(settings: &DescribeConfigsResult, verb: &str) -> Option<Failure> {
    let is_protected = settings
        .configs
        .iter()
        .any(|setting| *setting.name == *DELETION_PROTECTION && setting.value.as_deref() == Some("true"));
    if !is_protected {
        return None;
    }

    let topic = &*settings.resource_name;
    let what = format!("topic '{topic}' cannot be {verb}");
    let failure = kafka_failure(ErrorCode::PolicyViolation.number(), topic, &what, Some("it is protected"));
    Some(failure.hint(format!("alluvium topic config set {topic} {DELETION_PROTECTION}=false")))
}

/// Looks up the topics that `patterns` name. Those that are missing or protected are added to `report`.
async fn find_deletable(
    client: &Client,
    patterns: &[String],
    report: &mut Report,
) -> Result<Vec<TopicToDelete>, Failure> {
    let mut topics = resolve_or_report(client, patterns, report).await?;

    // Deleting does not need the permission to read settings, and the broker checks again.
    for settings in client.settings_of(&topics).await.unwrap_or_default() {
        if let Some(failure) = protection(&settings, "deleted") {
            report.fail(failure);
            topics.retain(|topic| **topic != *settings.resource_name);
        }
    }

    let mut deletable = Vec::new();
    for topic in client.metadata(Some(&topics)).await?.topics {
        if topic.error_code == 0 {
            deletable.push(TopicToDelete::new(client, &topic).await?);
        } else {
            let name = topic.name.as_deref().unwrap_or_default();
            report.fail(kafka_failure(
                topic.error_code,
                name,
                &format!("topic '{name}' was not deleted"),
                None,
            ));
        }
    }

    if !deletable.is_empty() && !client.may_delete_topics().await? {
        let message = "no topic was deleted: delete.topic.enable is false";
        return Err(Failure::kafka(
            ErrorCode::TopicDeletionDisabled.number(),
            "delete.topic.enable",
            message,
        ));
    }
    Ok(deletable)
}

/// Asks for confirmation, unless there is nothing to delete or erase.
async fn ask(topics: &[TopicToDelete], selection: &purge::Selection, prospect: &str) -> Result<(), Failure> {
    let mut list: Vec<_> =
        topics.iter().map(|topic| format!("{}: {}", topic.name, records_of(topic.records))).collect();
    list.extend(selection.lines());
    if list.is_empty() {
        return Ok(());
    }

    let mut actions = Vec::new();
    if !topics.is_empty() {
        let records = records_of(topics.iter().map(|topic| topic.records).sum());
        actions.push(format!("Delete {} with {records}?", count_of(topics.len(), "topic")));
    }
    if !selection.deleted.is_empty() {
        actions
            .push(format!("Erase {} from the bucket?", count_of(selection.deleted.len(), "deleted topic")));
    }

    confirm(list, format!("{} {prospect}", actions.join(" ")), "topics").await
}

/// Deletes the topics unless this is a dry run, and reports each. Returns the names of the deleted ones by topic ID.
async fn delete(
    client: &Client,
    topics: Vec<TopicToDelete>,
    arguments: &DeleteArgs,
    report: &mut Report,
) -> Result<BTreeMap<String, String>, Failure> {
    let mut responses = Vec::new();
    if !arguments.dry_run && !topics.is_empty() {
        responses = client.delete_topics(topics.iter().map(|topic| &*topic.name), arguments.purge).await?;
    }

    let mut deleted = BTreeMap::new();
    for TopicToDelete { name, id, partitions, records } in topics {
        let response = responses.iter().find(|response| response.name.as_deref() == Some(&name));
        if let Some(response) = response
            && response.error_code != 0
        {
            let what = format!("topic '{name}' was not deleted");
            report.fail(kafka_failure(response.error_code, &name, &what, response.error_message.as_deref()));
            continue;
        }

        report.row(json!({
            "name": &*name,
            "partitions": partitions,
            "records": records,
            "result": if arguments.dry_run { "would be deleted" } else { "deleted" },
        }));
        if !arguments.dry_run {
            deleted.insert(id, name.to_string());
        }
    }
    Ok(deleted)
}
