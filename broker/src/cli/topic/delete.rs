//! `alluvium topic delete`: shows what goes, asks, deletes.

use std::sync::Arc;

use alluvium_client::{
    Client, TopicPartition,
    connection::answered,
    failure::{Exit, Failure},
};
use alluvium_protocol::messages::metadata::MetadataTopic;
use clap::Args;
use serde_json::json;

use super::{
    super::{
        Context,
        ask::ask,
        output::{Column, Report, count_of},
    },
    named::topics_named,
};
use crate::cli::error::CommandError;

#[derive(Args)]
pub(in crate::cli) struct DeleteArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Do not ask
    #[arg(short, long)]
    yes: bool,
    /// Show what would be deleted and delete nothing
    #[arg(long)]
    dry_run: bool,
}

/// A topic that is to be deleted.
struct Doomed {
    name: Arc<str>,
    partitions: usize,
    /// `None` if a partition does not answer, which is no reason to keep the topic.
    records: Option<i64>,
}

impl Doomed {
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
        Ok(Self { name, partitions: partitions.len(), records })
    }
}

/// A number of records in words.
pub(super) fn records_of(records: Option<i64>) -> String {
    records.map_or("an unknown number of records".to_owned(), |records| match records {
        1 => "1 record".to_owned(),
        _ => format!("{records} records"),
    })
}

pub(super) async fn run(context: &Context, arguments: &DeleteArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(
        "topic delete",
        &[
            Column::left("NAME", "name"),
            Column::right("PARTITIONS", "partitions"),
            Column::right("RECORDS", "records"),
            Column::left("RESULT", "result"),
        ],
    );
    let (topics, missing) = topics_named(&client, &arguments.topics).await?;
    missing.into_iter().for_each(|failure| report.fail(failure));
    let mut doomed = Vec::new();
    for topic in client.metadata(Some(&topics)).await?.topics {
        if topic.error_code == 0 {
            doomed.push(Doomed::new(&client, &topic).await?);
            continue;
        }
        let name = topic.name.as_deref().unwrap_or_default();
        report.fail(answered(topic.error_code, name, &format!("topic '{name}' was not deleted"), None));
    }
    if !doomed.is_empty() && !client.may_delete_topics().await? {
        let message = "no topic was deleted: delete.topic.enable is false";
        return Err(Failure::kafka(73, "TOPIC_DELETION_DISABLED", "delete.topic.enable", message).into());
    }
    if !doomed.is_empty() && !arguments.yes && !arguments.dry_run {
        let list = doomed.iter().map(|topic| format!("{}: {}", topic.name, records_of(topic.records)));
        let question = format!(
            "Delete {} with {}? They cannot be restored.",
            count_of(doomed.len(), "topic"),
            records_of(doomed.iter().map(|topic| topic.records).sum()),
        );
        ask(list.collect(), question, "topics").await?;
    }
    let mut answers = Vec::new();
    if !arguments.dry_run && !doomed.is_empty() {
        answers = client.delete_topics(doomed.iter().map(|topic| &*topic.name)).await?;
    }
    for Doomed { name, partitions, records } in doomed {
        let answer = answers.iter().find(|answer| answer.name.as_deref() == Some(&name));
        if let Some(answer) = answer.filter(|answer| answer.error_code != 0) {
            let what = format!("topic '{name}' was not deleted");
            report.fail(answered(answer.error_code, &name, &what, answer.error_message.as_deref()));
            continue;
        }
        report.row(json!({
            "name": &*name,
            "partitions": partitions,
            "records": records,
            "result": if arguments.dry_run { "would be deleted" } else { "deleted" },
        }));
    }
    report.print(&context.terminal)
}
