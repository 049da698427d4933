//! `alluvium group delete`: deletes groups after confirmation.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::confirm,
    error::CommandError,
    output::{Column, Report, count_of},
};
use alluvium_client::{
    Client,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{ErrorCode, Str, messages::delete_groups::DeleteGroupsRequest};
use clap::Args;
use serde_json::json;

use super::known;
use crate::commands::preview::{self, Change};

#[derive(Args)]
pub(crate) struct DeleteArgs {
    /// Groups
    #[arg(required = true, value_name = "GROUP")]
    groups: Vec<String>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Show what would be deleted and delete nothing
    #[arg(long)]
    dry_run: bool,
}

/// A group that can be deleted.
struct Deletion<'a> {
    group: &'a str,
    /// The number of partitions in which it has an offset.
    partitions: usize,
}

pub(super) async fn run(context: &Context, arguments: &DeleteArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(
        "group delete",
        &[
            Column::left("GROUP", "group"),
            Column::right("PARTITIONS", "partitions"),
            Column::left("RESULT", "result"),
        ],
    );

    let deletions = plan(&client, &arguments.groups, &mut report).await?;
    let changes: Vec<Change> = deletions
        .iter()
        .map(|deletion| Change::DeleteOffsets { group: deletion.group.to_owned(), topics: None })
        .collect();
    // Warns of what the broker says that the deletion would lose.
    preview::show(context, &changes).await;
    if !deletions.is_empty() && !arguments.yes && !arguments.dry_run {
        confirm_deletions(&deletions).await?;
    }

    let result = if arguments.dry_run { "would be deleted" } else { "deleted" };
    for Deletion { group, partitions } in deletions {
        if !arguments.dry_run
            && let Err(failure) = delete(&client, group).await
        {
            report.fail(failure);
            continue;
        }
        report.row(json!({"group": group, "partitions": partitions, "result": result}));
    }
    report.print(&context.terminal)
}

/// Finds the consumer groups and share groups that can be deleted, and adds a failure to `report` for each other name.
async fn plan<'a>(
    client: &Client,
    groups: &'a [String],
    report: &mut Report,
) -> Result<Vec<Deletion<'a>>, Failure> {
    let mut deletions = Vec::new();
    for group in groups {
        match known(client, group).await {
            // Fail early with NON_EMPTY_GROUP, as the coordinator would.
            Ok(details) if !details.described.members.is_empty() => {
                let what = format!("group '{group}' was not deleted");
                report.fail(kafka_failure(ErrorCode::NonEmptyGroup.number(), group, &what, None));
            }
            Ok(details) => deletions.push(Deletion { group, partitions: details.committed.len() }),
            Err(failure) => {
                let is_missing = failure.error_code() == Some(ErrorCode::GroupIdNotFound);
                if is_missing && client.share_group(group).await?.is_some() {
                    let partitions = client.share_group_offsets(group, false).await?.len();
                    deletions.push(Deletion { group, partitions });
                } else if failure.code.is_some() {
                    // A Kafka error code concerns only this group. Any other failure ends the command.
                    report.fail(failure);
                } else {
                    return Err(failure);
                }
            }
        }
    }
    Ok(deletions)
}

async fn confirm_deletions(deletions: &[Deletion<'_>]) -> Result<(), Failure> {
    let mut lines = Vec::new();
    let mut all_partitions = 0;
    for Deletion { group, partitions } in deletions {
        lines.push(format!("{group}: committed offsets of {}", count_of(*partitions, "partition")));
        all_partitions += partitions;
    }

    let groups = count_of(deletions.len(), "group");
    let partitions = count_of(all_partitions, "partition");
    confirm(lines, format!("Delete {groups} with the committed offsets of {partitions}?"), "groups").await
}

async fn delete(client: &Client, group: &str) -> Result<(), Failure> {
    let request = DeleteGroupsRequest { groups_names: vec![Str::from(group)] };
    client
        .request_coordinator(group, &request, |response| {
            response.results.first().map_or(0, |result| result.error_code)
        })
        .await?;
    Ok(())
}
