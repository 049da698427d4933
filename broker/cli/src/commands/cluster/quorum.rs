//! `alluvium cluster quorum`: shows the voters and observers of the metadata quorum, and how far each lags.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{Client, failure::Exit};
use serde_json::json;

pub(super) async fn run(context: &Context) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let quorum = client.quorum().await?;

    let columns = [
        Column::right("BROKER", "broker"),
        Column::left("ROLE", "role"),
        Column::right("LOG-END", "log_end"),
        Column::right("LAG", "behind").in_csv("behind"),
        Column::right("EPOCH", "epoch").wide(),
    ];
    let mut report = Report::new("cluster quorum", &columns);

    let voters = quorum.current_voters.iter().map(|replica| (replica, "voter"));
    let observers = quorum.observers.iter().map(|replica| (replica, "observer"));
    for (replica, role) in voters.chain(observers) {
        let role = if replica.replica_id == quorum.leader_id { "leader" } else { role };
        let log_end = (replica.log_end_offset >= 0).then_some(replica.log_end_offset);
        report.row(json!({
            "broker": replica.replica_id,
            "role": role,
            "log_end": log_end,
            "behind": log_end.map(|log_end| (quorum.high_watermark - log_end).max(0)),
            "epoch": quorum.leader_epoch,
        }));
    }
    report.print(&context.terminal)
}
