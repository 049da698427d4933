//! `alluvium cluster capacity`.

use alluvium_client::failure::Exit;
use hyper::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs},
    terminal::{
        error::CommandError,
        notice::warn,
        output::{Column, Report},
    },
};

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

#[derive(Deserialize)]
struct Capacity {
    resources: Vec<Value>,
    outlook: Vec<String>,
    silent_nodes: Vec<i32>,
}

pub(super) async fn run(context: &Context, urls: &UrlArgs) -> Result<Exit, CommandError> {
    let api = Api::connect(context, urls).await?;
    let capacity: Capacity =
        api.call_for("capacity", Request::new(Method::GET, "cluster/capacity".to_owned())).await?;

    let mut report = Report::new("cluster capacity", &COLUMNS);
    for row in capacity.resources {
        report.row(row);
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
