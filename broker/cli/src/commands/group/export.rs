//! `alluvium group export`: prints a group's committed offsets in the format that `group seek --to-file` reads.

use std::io::{self, Write};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, OutputMode, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use clap::Args;
use serde_json::json;

use super::known;

#[derive(Args)]
#[command(
    after_help = "alluvium group export billing > offsets.txt\nalluvium group seek billing --to-file offsets.txt"
)]
pub(crate) struct ExportArgs {
    /// The group
    #[arg(value_name = "GROUP")]
    group: String,
}

pub(super) async fn run(context: &Context, arguments: &ExportArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let group = &arguments.group;
    let committed = known(&client, group).await?.committed;
    if committed.is_empty() {
        let message = format!("group '{group}' has committed nothing yet");
        return Err(Failure::local(Exit::NotFound, "NOTHING_COMMITTED", group, message).into());
    }

    if matches!(context.terminal.mode, OutputMode::Table | OutputMode::Wide) {
        let mut lines = String::new();
        for (partition, offset) in &committed {
            lines += &format!("{} {} {offset}\n", partition.topic, partition.partition);
        }
        io::stdout().write_all(lines.as_bytes())?;
        return Ok(Exit::Success);
    }

    let mut report = Report::new(
        "group export",
        &[
            Column::left("TOPIC", "topic"),
            Column::right("PARTITION", "partition"),
            Column::right("OFFSET", "offset"),
        ],
    );
    for (partition, offset) in committed {
        report.row(json!({"topic": &*partition.topic, "partition": partition.partition, "offset": offset}));
    }
    report.print(&context.terminal)
}
