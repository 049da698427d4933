//! `alluvium cluster top`: shows the busiest users, clients, topics and partitions, and the traffic between racks.

use std::time::Duration;

use alluvium_api::operations::{ClusterTop, FrequentKey, TopEntry};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_cli_terminal::{
    error::CommandError,
    notice::warn,
    output::{Column, Report},
};
use alluvium_client::failure::Exit;
use alluvium_config::reports::KINDS;
use clap::Args;
use hyper::Method;
use serde::Serialize;
use serde_json::json;

/// Enough for the longest measurement, and a broker that is slow to report it.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Args)]
pub(crate) struct TopArgs {
    /// Show only this kind of rows
    #[arg(long, value_parser = KINDS)]
    by: Option<String>,
    /// The number of rows of each kind [default: 5]
    #[arg(short = 'n', long, value_name = "ROWS")]
    limit: Option<usize>,
    /// How long to measure, from 1 to 5 [default: 3]
    #[arg(long)]
    seconds: Option<u64>,
    /// Measure again and again until interrupted
    #[arg(short, long)]
    watch: bool,
    #[command(flatten)]
    urls: UrlArgs,
}

const COLUMNS: [Column; 9] = [
    Column::left("KIND", "kind"),
    Column::left("NAME", "name"),
    Column::left("USER", "user").wide(),
    Column::right("WRITE-B/S", "write_bytes").in_csv("write_bytes"),
    Column::right("READ-B/S", "read_bytes").in_csv("read_bytes"),
    Column::right("WRITE-REC/S", "write_records").in_csv("write_records"),
    Column::right("READ-REC/S", "read_records").in_csv("read_records"),
    Column::right("THROTTLED-%", "throttled_percent").in_csv("throttled_percent"),
    Column::left("TOPICS-OR-KEYS", "detail").in_csv("detail"),
];

const RACK_COLUMNS: [Column; 4] = [
    Column::left("TRAFFIC", "traffic"),
    Column::right("WITHIN-RACKS-B/S", "within"),
    Column::right("BETWEEN-RACKS-B/S", "between"),
    Column::right("UNKNOWN-B/S", "unknown"),
];

#[derive(Serialize)]
struct Row {
    #[serde(flatten)]
    entry: TopEntry,
    /// The entry's topics and keys, for one cell of the table.
    detail: String,
}

pub(super) async fn run(context: &Context, arguments: &TopArgs) -> Result<Exit, CommandError> {
    let api = Api::connect(context, &arguments.urls).await?;
    loop {
        let mut request = Request::new(Method::GET, "cluster/top".to_owned())
            .with("by", arguments.by.as_ref())
            .with("limit", arguments.limit)
            .with("seconds", arguments.seconds);
        request.timeout = TIMEOUT;

        let exit = print(context, api.call_for("top", request).await?)?;
        if !arguments.watch {
            return Ok(exit);
        }
    }
}

fn print(context: &Context, top: ClusterTop) -> Result<Exit, CommandError> {
    let mut report = Report::new("cluster top", &COLUMNS);
    for entry in top.rows {
        let mut details = entry.topics.clone();
        for FrequentKey { key, percent } in &entry.keys {
            details.push(format!("{key} ({percent} %)"));
        }
        report.row(json!(Row { entry, detail: details.join(", ") }));
    }

    let mut racks = Report::new("racks", &RACK_COLUMNS);
    for traffic in top.racks {
        racks.row(json!(traffic));
    }
    report.section(racks);

    for node in top.silent_nodes {
        warn(format!(
            "the traffic of broker {node} is missing: it did not respond, or runs an older version"
        ));
    }
    if top.truncated {
        warn(
            "a broker has more than 1,000 active users, clients, topics or partitions, and reports only the busiest",
        );
    }
    report.print(&context.terminal)
}
