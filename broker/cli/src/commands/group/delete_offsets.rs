//! `alluvium group delete-offsets`: deletes a group's committed offsets for the given topics.

use std::collections::BTreeMap;

use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
    group_member::decode_subscription,
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
};
use clap::Args;
use serde_json::json;

use super::known;
use crate::{
    Context,
    commands::{
        preview::{self, Change},
        topic::matches_pattern,
    },
    terminal::{
        confirmation::confirm,
        error::CommandError,
        output::{Column, Report, count_of},
    },
};

#[derive(Args)]
pub(crate) struct DeleteOffsetsArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    group: String,
    /// Topics that the group does not read any more, or patterns such as 'orders.*'
    #[arg(long, required = true, value_name = "TOPIC", value_delimiter = ',')]
    topics: Vec<String>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Show what would be deleted and delete nothing
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(context: &Context, arguments: &DeleteOffsetsArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let group = &arguments.group;
    let known = known(&client, group).await?;
    let mut report = Report::new(
        "group delete-offsets",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("PARTITION", "partition"),
            Column::right("COMMITTED", "committed"),
            Column::left("RESULT", "result"),
        ],
    );
    for text in &arguments.topics {
        if !known.committed.keys().any(|partition| matches_pattern(text, &partition.topic)) {
            let message = format!("group '{group}' has committed nothing for '{text}'");
            report.fail(
                Failure::local(Exit::NotFound, "NOTHING_COMMITTED", text, message)
                    .hint(format!("alluvium group lag {group}")),
            );
        }
    }
    let mut to_delete = known.committed;
    to_delete
        .retain(|partition, _| arguments.topics.iter().any(|text| matches_pattern(text, &partition.topic)));
    // Fail early with GROUP_SUBSCRIBED_TO_TOPIC for topics that a member subscribes to, as the coordinator would.
    let members = known.described.members.iter();
    let read: Vec<_> = members.flat_map(|member| decode_subscription(&member.member_metadata)).collect();
    to_delete.retain(|partition, _| {
        let is_read = read.contains(&partition.topic);
        if is_read {
            report.fail(rejected(ErrorCode::GroupSubscribedToTopic.number(), group, partition));
        }
        !is_read
    });

    if !to_delete.is_empty() {
        let mut topics: Vec<String> = to_delete.keys().map(|partition| partition.topic.to_string()).collect();
        topics.dedup();
        preview::show(context, &[Change::DeleteOffsets { group: group.clone(), topics: Some(topics) }]).await;
    }
    if !to_delete.is_empty() && !arguments.yes && !arguments.dry_run {
        let list = to_delete.iter().map(|(partition, offset)| format!("{partition}: {offset}"));
        let offsets = count_of(to_delete.len(), "committed offset");
        let question = format!("Delete {offsets} of group '{group}'?");
        confirm(list.collect(), question, "offsets").await?;
    }
    let codes = if to_delete.is_empty() || arguments.dry_run {
        BTreeMap::new()
    } else {
        delete(&client, group, &to_delete).await?
    };
    for (partition, offset) in to_delete {
        if let Some(code) = codes.get(&partition).copied().filter(|code| *code != 0) {
            report.fail(rejected(code, group, &partition));
            continue;
        }
        report.row(json!({
            "topic": &*partition.topic,
            "partition": partition.partition,
            "committed": offset,
            "result": if arguments.dry_run { "would be deleted" } else { "deleted" },
        }));
    }
    report.print(&context.terminal)
}

fn rejected(code: i16, group: &str, partition: &TopicPartition) -> Failure {
    let reason = (code == ErrorCode::GroupSubscribedToTopic.number())
        .then_some("a member of the group reads this topic");
    let what = format!("the offset of {partition} was not deleted");
    let failure = kafka_failure(code, &partition.to_string(), &what, reason);
    match ErrorCode::from_number(code) {
        Some(ErrorCode::GroupSubscribedToTopic) => {
            failure.hint(format!("stop its members: alluvium group describe {group}"))
        }
        _ => failure,
    }
}

/// Sends OffsetDelete and returns each partition's error code.
async fn delete(
    client: &Client,
    group: &str,
    offsets: &BTreeMap<TopicPartition, i64>,
) -> Result<BTreeMap<TopicPartition, i16>, Failure> {
    let mut topics: BTreeMap<&str, Vec<OffsetDeleteRequestPartition>> = BTreeMap::new();
    for partition in offsets.keys() {
        let index = OffsetDeleteRequestPartition { partition_index: partition.partition };
        topics.entry(&partition.topic).or_default().push(index);
    }
    let topics = topics
        .into_iter()
        .map(|(name, partitions)| OffsetDeleteRequestTopic { name: Str::from(name), partitions });
    let request = OffsetDeleteRequest { group_id: Str::from(group), topics: topics.collect() };
    let response = client.request_coordinator(group, &request, |response| response.error_code).await?;
    let mut codes = BTreeMap::new();
    for topic in response.topics {
        for partition in topic.partitions {
            let key = TopicPartition { topic: (&*topic.name).into(), partition: partition.partition_index };
            codes.insert(key, partition.error_code);
        }
    }
    Ok(codes)
}
