//! `alluvium group describe`: shows the partitions, members and lag of groups.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    notice::note,
    output::{Column, Report, Terminal},
};
use alluvium_client::{Client, TopicPartition, failure::Exit, group_member::decode_assignment};
use alluvium_protocol::messages::describe_groups::{DescribedGroup, DescribedGroupMember};
use clap::Args;
use serde_json::{Value, json};

use super::{
    insight::Insight,
    known,
    lag::{Lag, lags},
    pause_status::PAUSED,
    progress::{Facts, Progress},
};

const COLUMNS: [Column; 12] = [
    Column::left("GROUP", "group"),
    Column::left("STATE", "state"),
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::right("COMMITTED", "committed"),
    Column::right("LOG-END", "log_end"),
    Column::right("LAG", "lag"),
    Column::left("CLIENT-ID", "client_id"),
    Column::left("HOST", "host"),
    Column::left("MEMBER", "member").wide(),
    Column::left("ASSIGNOR", "assignor").wide(),
    PAUSED,
];

#[derive(Args)]
pub(crate) struct DescribeArgs {
    /// Groups
    #[arg(required = true, value_name = "GROUP")]
    groups: Vec<String>,
}

pub(super) async fn run(context: &Context, arguments: &DescribeArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new("group describe", &COLUMNS);
    // `Insight` reads pauses and history from the HTTP API. From those, `Progress` tells whether a group catches up.
    let insight = Insight::connect(context).await;
    let paused = insight.pauses(&arguments.groups).await;

    let mut notes = Vec::new();
    for group in &arguments.groups {
        let details = match known(&client, group).await {
            Ok(details) => details,
            // A Kafka error code concerns only this group. Any other failure ends the command.
            Err(failure) if failure.code.is_some() => {
                report.fail(failure);
                continue;
            }
            Err(failure) => return Err(failure.into()),
        };

        let owners = owners(&details.described);
        let lags = lags(&client, &details, &mut report).await?;
        let facts =
            Facts { group: &details.described, lags: &lags, owners: &owners, pause: paused.get(group) };
        let progress = Progress::of(&facts, &insight, context.clock.now_ms()).await;

        for mut row in describe_rows(&facts, &context.terminal) {
            if let Some(progress) = &progress {
                row["progress"] = progress.to_json();
            }
            report.row(row);
        }

        if let Some(pause) = facts.pause {
            notes.push(pause.explain(group));
        }
        if let Some(progress) = &progress {
            notes.extend(progress.explain(group));
        }
    }

    let exit = report.print(&context.terminal)?;
    if context.terminal.is_table() {
        for line in notes {
            note(line);
        }
    }
    Ok(exit)
}

/// The member that each assigned partition belongs to.
fn owners(group: &DescribedGroup) -> BTreeMap<TopicPartition, &DescribedGroupMember> {
    let mut owners = BTreeMap::new();
    for member in &group.members {
        for partition in decode_assignment(&member.member_assignment) {
            owners.insert(partition, member);
        }
    }
    owners
}

/// A row for each partition, and for each member without one. A group always has at least one row.
fn describe_rows(facts: &Facts<'_>, terminal: &Terminal) -> Vec<Value> {
    let mut rows = Vec::new();
    for (partition, lag) in facts.lags {
        let mut row = describe_row(facts.group, Some((partition, lag)), facts.owners.get(partition).copied());
        if let Some(pause) = facts.pause {
            row["pause"] = pause.of_partition(partition, terminal);
        }
        rows.push(row);
    }

    let busy: BTreeSet<&str> = facts.owners.values().map(|owner| &*owner.member_id).collect();
    for member in &facts.group.members {
        if !busy.contains(&*member.member_id) {
            rows.push(describe_row(facts.group, None, Some(member)));
        }
    }

    if rows.is_empty() {
        let mut row = describe_row(facts.group, None, None);
        if let Some(pause) = facts.pause {
            row["pause"] = pause.of_group(terminal);
        }
        rows.push(row);
    }
    rows
}

/// Builds one row of `group describe`. A row shows a partition and the member that owns it, a member without
/// partitions, or a group with no partitions or members.
fn describe_row(
    group: &DescribedGroup,
    partition: Option<(&TopicPartition, &Lag)>,
    owner: Option<&DescribedGroupMember>,
) -> Value {
    let (partition, lag) = partition.unzip();
    json!({
        "group": &*group.group_id,
        "state": &*group.group_state,
        "topic": partition.map(|partition| &*partition.topic),
        "partition": partition.map(|partition| partition.partition),
        "committed": lag.map(|lag| lag.committed),
        "log_end": lag.and_then(|lag| lag.log_end),
        "lag": lag.and_then(|lag| lag.lag),
        "client_id": owner.map(|member| &*member.client_id),
        "host": owner.map(|member| member.client_host.trim_start_matches('/')),
        "member": owner.map(|member| &*member.member_id),
        "assignor": &*group.protocol_data,
    })
}
