//! `alluvium tier status`: shows what is local and what is uploaded. It is also the health check of tiered storage.

use alluvium_api::tier::{TierPartition, TierProblem, TierStatus};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request},
};
use alluvium_cli_terminal::{
    notice::{note, warn},
    output::{Column, Report},
};
use alluvium_client::failure::{Exit, Failure};
use hyper::Method;
use serde_json::{Value, json};

use super::{OBJECTS, PARTITION, Selection, TOPIC, UPLOADED_END, unhealthy};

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

pub(super) async fn run(context: &Context, Selection { topics, urls }: Selection) -> Result<Report, Failure> {
    let names = (!topics.is_empty()).then(|| topics.join(","));
    let request = Request::new(Method::GET, "tier".to_owned()).with("topics", names);
    let status: TierStatus = Api::connect(context, &urls).await?.call_for("the bucket", request).await?;

    let Some(url) = &status.url else {
        let failure =
            Failure::local(Exit::Usage, "INVALID_CONFIG", "the bucket", "this cluster has no bucket");
        return Err(failure.hint("set remote.log.storage.url on every node"));
    };
    describe_archive(&status, url, context.clock.now_ms());
    for name in &topics {
        if status.partitions.iter().all(|partition| partition.topic != *name) {
            note(format!("topic '{name}' is not uploaded"));
        }
    }

    let mut report = Report::new("tier status", &COLUMNS);
    for TierProblem { node, problem } in status.problems.iter().chain(&status.silent_nodes) {
        report.fail(unhealthy("NODE_FAILED", &format!("node {node}"), problem));
    }
    for of_topic in status.partitions.chunk_by(|left, right| left.topic == right.topic) {
        if let Some(failure) = first_failure(of_topic) {
            report.fail(failure);
        }
    }

    for partition in &status.partitions {
        report.row(json!(partition));
    }
    report.total(totals(&status.partitions));
    Ok(report)
}

/// Prints how current the metadata and the offsets in the bucket are.
fn describe_archive(status: &TierStatus, url: &str, now_ms: i64) {
    let Some(archive) = &status.archive else { return };
    let seconds_since = |time_ms: i64| (now_ms - time_ms).max(0) / 1000;

    let state = if status.read_only {
        "this cluster is a clone, and uploads nothing".to_owned()
    } else if let Some(uploaded_ms) = status.metadata_uploaded_ms {
        format!("the metadata was uploaded {} s ago", seconds_since(uploaded_ms))
    } else {
        "the controller has not reported an upload of the metadata".to_owned()
    };
    note(format!("archive {archive} in {url}: {state}"));

    if let Some(checkpoint_ms) = status.checkpoint_ms {
        let age = seconds_since(checkpoint_ms);
        note(format!("a restore would get the offsets of groups and queues as of {age} s ago"));
    }
    if let Some(problem) = &status.checkpoint_problem {
        warn(format!("the checkpoint of the offsets is not renewed: {problem}"));
    }
    if !status.unknown_directories.is_empty() {
        let directories = status.unknown_directories.join(", ");
        warn(format!("these directories belong to no known topic, and are never deleted: {directories}"));
    }
}

/// The failure of the first of a topic's partitions that has a problem. Its hint counts the others.
fn first_failure(of_topic: &[TierPartition]) -> Option<Failure> {
    let mut failed = of_topic.iter().filter_map(|partition| Some((partition, partition.problem.as_ref()?)));
    let (first, problem) = failed.next()?;

    let failure = unhealthy("PARTITION_FAILED", &format!("{}-{}", first.topic, first.partition), problem);
    Some(match failed.count() {
        0 => failure,
        more => failure.hint(format!("-O wide shows {more} more of this topic")),
    })
}

/// A total is unknown if a part is.
fn totals(partitions: &[TierPartition]) -> Value {
    let sum = |field: fn(&TierPartition) -> Option<u64>| partitions.iter().map(field).sum::<Option<u64>>();
    json!({
        "local_bytes": sum(|partition| partition.local_bytes),
        "remote_bytes": sum(|partition| partition.remote_bytes),
        "objects": sum(|partition| partition.objects),
        "pending_bytes": sum(|partition| partition.pending_bytes),
    })
}
