//! `alluvium cluster release`: returns explicitly assigned partitions to the balancer's control.

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::{Client, connection::kafka_failure, failure::Exit};
use alluvium_protocol::messages::alter_partition_reassignments::RELEASE;
use clap::Args;
use serde_json::json;

use super::select_partitions;

#[derive(Args)]
pub(crate) struct ReleaseArgs {
    /// Topics, or single partitions such as orders:3
    #[arg(value_name = "TOPIC[:PARTITION]", required = true)]
    partitions: Vec<String>,
}

pub(super) async fn run(context: &Context, arguments: &ReleaseArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new("cluster release", &columns);

    let metadata = client.metadata(None).await?;
    for (topic, indexes) in select_partitions(&metadata, &arguments.partitions)? {
        // Send an empty replica list rather than null. A broker that does not support `RELEASE` rejects an empty list,
        // but would treat null as a request to cancel a reassignment.
        let moves: Vec<_> = indexes.into_iter().map(|index| (index, Some(Vec::new()))).collect();

        for (partition, code, message) in client.reassign(&topic, &moves, RELEASE).await? {
            if code == 0 {
                report.row(json!({ "topic": topic, "partition": partition, "result": "released" }));
            } else {
                let item = format!("{topic}-{partition}");
                let what = format!("{item} is not released");
                report.fail(kafka_failure(code, &item, &what, message.as_deref()));
            }
        }
    }
    report.print(&context.terminal)
}
