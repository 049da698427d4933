//! `alluvium cluster balance`: enables, disables or pauses the automatic moves of replicas.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{Client, failure::Exit};
use clap::{Args, ValueEnum};
use serde_json::json;

const MOVES_ENABLED: &str = "replica.moves.enable";
pub(super) const MOVES_PAUSED: &str = "replica.moves.paused";

#[derive(Args)]
pub(crate) struct BalanceArgs {
    /// Off: start no automatic moves, but continue decommissions. Pause: suspend all moves
    #[arg(value_name = "on|off|pause")]
    switch: Balance,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Balance {
    On,
    Off,
    Pause,
}

pub(super) async fn run(context: &Context, arguments: &BalanceArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;

    let is_enabled = arguments.switch == Balance::On;
    if arguments.switch == Balance::Pause {
        client.set_on_broker(None, MOVES_PAUSED, Some("true")).await?;
    } else {
        // `None` removes a setting. By default, moves are enabled and not paused.
        let enabled = if is_enabled { None } else { Some("false") };
        client.set_on_broker(None, MOVES_PAUSED, None).await?;
        client.set_on_broker(None, MOVES_ENABLED, enabled).await?;
    }

    let reassignments = client.reassignments().await?;
    let in_progress: usize = reassignments.iter().map(|topic| topic.partitions.len()).sum();

    let columns = [
        Column::left("ENABLED", "moves").in_csv("moves"),
        Column::right("IN-PROGRESS", "under_way").in_csv("under-way"),
    ];
    let mut report = Report::new("cluster balance", &columns);
    report.row(json!({ "moves": is_enabled, "under_way": in_progress }));
    report.print(&context.terminal)
}
