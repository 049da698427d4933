//! `alluvium group delete-offsets`: deletes a group's committed offsets for the given topics.

use std::collections::BTreeMap;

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
    group_member::decode_subscription,
};
use alluvium_protocol::{
    ErrorCode, Str,
    messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
};
use clap::Args;
use serde_json::json;

use super::{details::GroupDetails, known};
use crate::commands::{
    preview::{self, Change},
    topic::matches_pattern,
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
    let details = known(&client, group).await?;
    let mut report = Report::new(
        "group delete-offsets",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("PARTITION", "partition"),
            Column::right("COMMITTED", "committed"),
            Column::left("RESULT", "result"),
        ],
    );

    let to_delete = select(group, details, &arguments.topics, &mut report);
    if to_delete.is_empty() {
        return report.print(&context.terminal);
    }

    let mut topics: Vec<String> = to_delete.keys().map(|partition| partition.topic.to_string()).collect();
    topics.dedup();
    // Warns of what the broker says that the deletion would lose.
    preview::show(context, &[Change::DeleteOffsets { group: group.clone(), topics: Some(topics) }]).await;
    if !arguments.yes && !arguments.dry_run {
        let lines = to_delete.iter().map(|(partition, offset)| format!("{partition}: {offset}"));
        let offsets = count_of(to_delete.len(), "committed offset");
        confirm(lines.collect(), format!("Delete {offsets} of group '{group}'?"), "offsets").await?;
    }

    let codes = if arguments.dry_run { BTreeMap::new() } else { delete(&client, group, &to_delete).await? };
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

/// Returns the committed offsets that match `patterns` and can be deleted. Adds a failure to `report` for each pattern
/// without a match, and for each partition that a member reads.
fn select(
    group: &str,
    details: GroupDetails,
    patterns: &[String],
    report: &mut Report,
) -> BTreeMap<TopicPartition, i64> {
    for pattern in patterns {
        if !details.committed.keys().any(|partition| matches_pattern(pattern, &partition.topic)) {
            let message = format!("group '{group}' has committed nothing for '{pattern}'");
            let failure = Failure::local(Exit::NotFound, "NOTHING_COMMITTED", pattern, message);
            report.fail(failure.hint(format!("alluvium group lag {group}")));
        }
    }

    let members = details.described.members.iter();
    let subscribed: Vec<_> =
        members.flat_map(|member| decode_subscription(&member.member_metadata)).collect();

    let mut selected = BTreeMap::new();
    for (partition, offset) in details.committed {
        if !patterns.iter().any(|pattern| matches_pattern(pattern, &partition.topic)) {
            continue;
        }
        if subscribed.contains(&partition.topic) {
            // Fail early with GROUP_SUBSCRIBED_TO_TOPIC, as the coordinator would.
            report.fail(rejected(ErrorCode::GroupSubscribedToTopic.number(), group, &partition));
        } else {
            selected.insert(partition, offset);
        }
    }
    selected
}

fn rejected(code: i16, group: &str, partition: &TopicPartition) -> Failure {
    let item = partition.to_string();
    let what = format!("the offset of {partition} was not deleted");
    if code != ErrorCode::GroupSubscribedToTopic.number() {
        return kafka_failure(code, &item, &what, None);
    }

    kafka_failure(code, &item, &what, Some("a member of the group reads this topic"))
        .hint(format!("stop its members: alluvium group describe {group}"))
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
