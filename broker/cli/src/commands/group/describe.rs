//! `alluvium group describe`: shows the partitions, members and lag of groups.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_api::lag::GroupLag;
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
    measure::{Subject, lags, partition_of},
    pause_status::PAUSED,
    progress::{self, LOST, add_lag},
};

const COLUMNS: [Column; 13] = [
    Column::left("GROUP", "group"),
    Column::left("STATE", "state"),
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::right("COMMITTED", "committed"),
    Column::right("LOG-END", "log_end"),
    Column::right("LAG", "lag"),
    LOST,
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
    let insight = Insight::connect(context).await;
    let paused = insight.pauses(&arguments.groups).await;

    let mut groups = Vec::new();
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
        groups.push(Subject { name: group, details, pause: paused.get(group) });
    }

    let lags = lags(&client, &insight, &groups, false, &mut report).await?;
    let mut notes = Vec::new();
    for (group, lag) in groups.iter().zip(&lags) {
        for mut row in describe_rows(group, lag, &context.terminal) {
            row["progress"] = progress::to_json(lag);
            report.row(row);
        }

        notes.extend(group.pause.map(|pause| pause.explain(group.name)));
        notes.extend(progress::explain(group.name, lag, context.clock.now_ms()));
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
fn describe_rows(group: &Subject<'_>, lag: &GroupLag, terminal: &Terminal) -> Vec<Value> {
    let described = &group.details.described;
    let owners = owners(described);

    let mut rows = Vec::new();
    for lag in &lag.partitions {
        let partition = partition_of(lag);
        let mut row = describe_row(described, owners.get(&partition).copied());
        add_lag(&mut row, lag, terminal);
        if let Some(pause) = group.pause {
            row["pause"] = pause.of_partition(&partition, terminal);
        }
        rows.push(row);
    }

    let busy: BTreeSet<&str> = owners.values().map(|owner| &*owner.member_id).collect();
    for member in &described.members {
        if !busy.contains(&*member.member_id) {
            rows.push(describe_row(described, Some(member)));
        }
    }

    if rows.is_empty() {
        let mut row = describe_row(described, None);
        if let Some(pause) = group.pause {
            row["pause"] = pause.of_group(terminal);
        }
        rows.push(row);
    }
    rows
}

/// A row without a partition.
fn describe_row(group: &DescribedGroup, owner: Option<&DescribedGroupMember>) -> Value {
    json!({
        "group": &*group.group_id,
        "state": &*group.group_state,
        "topic": null,
        "partition": null,
        "committed": null,
        "log_end": null,
        "lag": null,
        "lost": null,
        "client_id": owner.map(|member| &*member.client_id),
        "host": owner.map(|member| member.client_host.trim_start_matches('/')),
        "member": owner.map(|member| &*member.member_id),
        "assignor": &*group.protocol_data,
    })
}
