//! `alluvium group delete`: deletes groups after confirmation.

use alluvium_client::{Client, connection::kafka_failure, failure::Exit};
use alluvium_protocol::{ErrorCode, Str, messages::delete_groups::DeleteGroupsRequest};
use clap::Args;
use serde_json::json;

use super::known;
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
    let mut to_delete = Vec::new();
    for group in &arguments.groups {
        match known(&client, group).await {
            // Fail early with NON_EMPTY_GROUP, as the coordinator would.
            Ok(known) if !known.described.members.is_empty() => {
                report.fail(kafka_failure(
                    ErrorCode::NonEmptyGroup.number(),
                    group,
                    &format!("group '{group}' was not deleted"),
                    None,
                ));
            }
            Ok(known) => to_delete.push((group, known.committed.len())),
            Err(failure)
                if failure.error_code() == Some(ErrorCode::GroupIdNotFound)
                    && client.share_group(group).await?.is_some() =>
            {
                to_delete.push((group, client.share_group_offsets(group, false).await?.len()));
            }
            Err(failure) if failure.code.is_some() => report.fail(failure),
            Err(failure) => return Err(failure.into()),
        }
    }

    let planned: Vec<Change> = to_delete
        .iter()
        .map(|(group, _)| Change::DeleteOffsets { group: (*group).clone(), topics: None })
        .collect();
    preview::show(context, &planned).await;
    if !to_delete.is_empty() && !arguments.yes && !arguments.dry_run {
        let list = to_delete.iter().map(|(group, partitions)| {
            format!("{group}: committed offsets of {}", count_of(*partitions, "partition"))
        });
        let question = format!(
            "Delete {} with the committed offsets of {}?",
            count_of(to_delete.len(), "group"),
            count_of(to_delete.iter().map(|(_, partitions)| partitions).sum(), "partition")
        );
        confirm(list.collect(), question, "groups").await?;
    }
    for (group, partitions) in to_delete {
        if !arguments.dry_run {
            let request = DeleteGroupsRequest { groups_names: vec![Str::from(group.as_str())] };
            let deleted = client
                .request_coordinator(group, &request, |response| {
                    response.results.first().map_or(0, |result| result.error_code)
                })
                .await;
            if let Err(failure) = deleted {
                report.fail(failure);
                continue;
            }
        }
        report.row(json!({
            "group": group,
            "partitions": partitions,
            "result": if arguments.dry_run { "would be deleted" } else { "deleted" },
        }));
    }
    report.print(&context.terminal)
}
