//! `alluvium tier status`.

use alluvium_client::failure::{Exit, Failure};
use hyper::Method;
use serde_json::Value;

use super::{OBJECTS, PARTITION, Selection, TOPIC, UPLOADED_END, subject, unhealthy};
use crate::{
    Context,
    connection::http::{Api, Request, items, number, text},
    terminal::{
        notice::{note, warn},
        output::{Column, Report},
    },
};

const COLUMNS: [Column; 14] = [
    TOPIC,
    PARTITION,
    Column::right("LEADER", "leader").wide(),
    Column::left("STATE", "state"),
    Column::right("START", "log_start").in_csv("log_start"),
    Column::right("LOCAL-START", "local_start").in_csv("local_start"),
    UPLOADED_END,
    Column::right("END", "high_watermark").in_csv("high_watermark"),
    Column::right("LOCAL-BYTES", "local_bytes").in_csv("local_bytes"),
    Column::right("REMOTE-BYTES", "remote_bytes").in_csv("remote_bytes"),
    OBJECTS.wide(),
    Column::right("PENDING-BYTES", "pending_bytes").in_csv("pending_bytes").wide(),
    Column::right("PENDING-MS", "pending_ms").in_csv("pending_ms").wide(),
    Column::left("PROBLEM", "problem").wide(),
];
const TOTALS: [&str; 4] = ["local_bytes", "remote_bytes", "objects", "pending_bytes"];

pub(super) async fn run(context: &Context, Selection { topics, urls }: Selection) -> Result<Report, Failure> {
    let names = (!topics.is_empty()).then(|| topics.join(","));
    let request = Request::new(Method::GET, "tier".to_owned()).with("topics", names);
    let status = Api::connect(context, &urls).await?.call("the bucket", request).await?;
    if status["url"].is_null() {
        let failure =
            Failure::local(Exit::Usage, "INVALID_CONFIG", "the bucket", "this cluster has no bucket");
        return Err(failure.hint("set remote.log.storage.url on every node"));
    }
    describe_archive(&status, context.clock.now_ms());
    let mut report = Report::new("tier status", &COLUMNS);
    for it in items(&status["problems"]).iter().chain(items(&status["silent_nodes"])) {
        report.fail(unhealthy("NODE_FAILED", &format!("node {}", it["node"]), text(&it["problem"])));
    }
    let partitions = items(&status["partitions"]);
    for of_topic in partitions.chunk_by(|one, next| one["topic"] == next["topic"]) {
        let mut failed = of_topic.iter().filter(|it| it["problem"].is_string());
        let Some(first) = failed.next() else { continue };
        let failure = unhealthy("PARTITION_FAILED", &subject(first), text(&first["problem"]));
        report.fail(match failed.count() {
            0 => failure,
            more => failure.hint(format!("-O wide shows {more} more of this topic")),
        });
    }
    for name in topics.iter().filter(|name| partitions.iter().all(|it| it["topic"] != **name)) {
        note(format!("topic '{name}' is not uploaded"));
    }
    for partition in partitions {
        report.row(partition.clone());
    }
    let sum = |field: &str| partitions.iter().map(|it| number(&it[field])).sum::<i64>();
    report.total(TOTALS.into_iter().map(|field| (field, sum(field))).collect());
    Ok(report)
}

fn describe_archive(status: &Value, now_ms: i64) {
    let Some(archive) = status["archive"].as_str() else { return };
    let state = match status["metadata_uploaded_ms"].as_i64() {
        _ if status["read_only"] == true => "this cluster is a clone, and uploads nothing".to_owned(),
        Some(ms) => format!("the metadata was uploaded {} s ago", (now_ms - ms).max(0) / 1000),
        None => "the controller has not reported an upload of the metadata".to_owned(),
    };
    note(format!("archive {archive} in {}: {state}", text(&status["url"])));
    if let Some(ms) = status["checkpoint_ms"].as_i64() {
        note(format!(
            "a restore would get the offsets of groups and queues as of {} s ago",
            (now_ms - ms).max(0) / 1000
        ));
    }
    if let Some(problem) = status["checkpoint_problem"].as_str() {
        warn(format!("the checkpoint of the offsets is not renewed: {problem}"));
    }
    let unknown: Vec<_> = items(&status["unknown_directories"]).iter().map(text).collect();
    if !unknown.is_empty() {
        warn(format!(
            "these directories belong to no known topic, and are never deleted: {}",
            unknown.join(", ")
        ));
    }
}
