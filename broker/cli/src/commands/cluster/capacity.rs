//! `alluvium cluster capacity`: shows how close each broker is to its limits.

use alluvium_api::operations::ClusterCapacity;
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
use hyper::Method;
use serde_json::json;

const COLUMNS: [Column; 10] = [
    Column::right("BROKER", "broker"),
    Column::left("RESOURCE", "resource"),
    Column::right("USED", "used").wide(),
    Column::right("LIMIT", "limit").wide(),
    Column::right("NOW-%", "percent").in_csv("percent"),
    Column::right("BROKER-LOST-%", "percent_broker_lost").in_csv("percent_broker_lost"),
    Column::right("RACK-LOST-%", "percent_rack_lost").in_csv("percent_rack_lost"),
    Column::right("BYTES/DAY", "growth_bytes_per_day").in_csv("growth_bytes_per_day").wide(),
    Column::right("DAYS-LEFT", "days_left").in_csv("days_left"),
    Column::left("PART", "part"),
];

pub(super) async fn run(context: &Context, urls: &UrlArgs) -> Result<Exit, CommandError> {
    let api = Api::connect(context, urls).await?;
    let request = Request::new(Method::GET, "cluster/capacity".to_owned());
    let capacity: ClusterCapacity = api.call_for("capacity", request).await?;

    let mut report = Report::new("cluster capacity", &COLUMNS);
    for resource in capacity.resources {
        report.row(json!(resource));
    }

    let mut outlook = Report::new("outlook", &[Column::left("OUTLOOK", "text")]);
    for text in capacity.outlook {
        outlook.row(json!({"text": text}));
    }
    report.section(outlook);

    for node in capacity.silent_nodes {
        warn(format!("the load of broker {node} is unknown: it did not respond, or runs an older version"));
    }
    report.print(&context.terminal)
}
