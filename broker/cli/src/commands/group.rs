//! `alluvium group`: implements `list`, and dispatches the other subcommands.

pub(crate) mod config;
mod delete;
mod delete_offsets;
mod describe;
mod details;
mod export;
mod insight;
mod lag;
mod measure;
pub(crate) mod pause;
mod pause_status;
mod progress;
pub(crate) mod uncommitted;

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
    signals::interruptible,
};
use alluvium_client::{Client, failure::Exit};
use clap::Subcommand;
use serde_json::json;

pub(crate) use self::{
    config::settings_of,
    details::{described, known},
};
use self::{insight::Insight, pause_status::PAUSED};
use crate::commands::seek;

#[derive(Subcommand)]
pub(crate) enum GroupCommand {
    /// List groups
    #[command(visible_alias = "ls")]
    List,
    /// Show members, assignments and lag of groups, and whether they are catching up
    Describe(describe::DescribeArgs),
    /// Show the lag of all groups, or the per-partition lag of the given groups
    Lag(lag::LagArgs),
    /// Take partitions away from a group's consumers, without stopping them
    Pause(pause::PauseArgs),
    /// Give paused partitions back to a group's consumers
    Resume(pause::ResumeArgs),
    /// Move the committed offsets of a group, to replay or skip records
    #[command(visible_aliases = ["reset", "reset-offsets"])]
    Seek(seek::SeekArgs),
    /// Show or change the settings of a group or a queue
    Config(config::ConfigArgs),
    /// Print a group's committed offsets in the format that `group seek --to-file` reads
    Export(export::ExportArgs),
    /// Delete groups and their committed offsets
    #[command(visible_alias = "rm")]
    Delete(delete::DeleteArgs),
    /// Delete a group's committed offsets for topics that it no longer consumes
    DeleteOffsets(delete_offsets::DeleteOffsetsArgs),
}

impl GroupCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::List => "group list",
            Self::Describe(_) => "group describe",
            Self::Lag(_) => "group lag",
            Self::Pause(_) => "group pause",
            Self::Resume(_) => "group resume",
            Self::Seek(_) => "group seek",
            Self::Config(_) => "group config",
            Self::Export(_) => "group export",
            Self::Delete(_) => "group delete",
            Self::DeleteOffsets(_) => "group delete-offsets",
        }
    }
}

pub(crate) async fn run(context: &Context, command: GroupCommand) -> Result<Exit, CommandError> {
    match command {
        GroupCommand::List => interruptible(list(context)).await,
        GroupCommand::Describe(arguments) => interruptible(describe::run(context, &arguments)).await,
        GroupCommand::Lag(arguments) => lag::run(context, &arguments).await,
        GroupCommand::Pause(arguments) => interruptible(pause::pause(context, &arguments)).await,
        GroupCommand::Resume(arguments) => interruptible(pause::resume(context, &arguments)).await,
        GroupCommand::Seek(arguments) => seek::run(context, &arguments).await,
        GroupCommand::Config(arguments) => {
            interruptible(config::run(context, "group config", arguments)).await
        }
        GroupCommand::Export(arguments) => interruptible(export::run(context, &arguments)).await,
        GroupCommand::Delete(arguments) => interruptible(delete::run(context, &arguments)).await,
        GroupCommand::DeleteOffsets(arguments) => {
            interruptible(delete_offsets::run(context, &arguments)).await
        }
    }
}

async fn list(context: &Context) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new(
        "group list",
        &[
            Column::left("GROUP", "group"),
            Column::left("STATE", "state"),
            Column::left("PROTOCOL-TYPE", "protocol_type").wide(),
            Column::right("COORDINATOR", "coordinator").wide(),
            PAUSED,
        ],
    );

    let (groups, failures) = client.groups().await?;
    for failure in failures {
        report.fail(failure);
    }

    let names: Vec<String> = groups.keys().cloned().collect();
    // Kafka's APIs do not tell whether a group is paused, so this asks the HTTP API.
    let paused = Insight::connect(context).await.pauses(&names).await;
    for (id, (coordinator, group)) in groups {
        report.row(json!({
            "group": id,
            "state": &*group.group_state,
            "protocol_type": &*group.protocol_type,
            "coordinator": coordinator,
            "pause": paused.get(&id).map(|status| status.of_group(&context.terminal)),
        }));
    }
    report.print(&context.terminal)
}
