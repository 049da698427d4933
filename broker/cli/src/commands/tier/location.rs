//! `alluvium tier pause`, `resume` and `remove`.

use std::time::Duration;

use alluvium_client::failure::Failure;
use hyper::Method;
use serde_json::{Value, json};

use super::{RESULT, Selection, task::Tasks, verification_report};
use crate::{
    Context,
    connection::http::{Api, Request, UrlArgs, items, text},
    terminal::{
        confirmation::Consent,
        notice::{note, warn},
        output::{Column, Report},
    },
};

/// A broker waits for the controller, and that for the other nodes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const URL: Column = Column::left("URL", "url");

pub(super) async fn pause(context: &Context, urls: &UrlArgs) -> Result<Report, Failure> {
    let api = Api::connect(context, urls).await?;
    let mut row = post(&api, "pause", &json!({})).await?;
    note("nothing is uploaded or released, so the disks fill until you run 'alluvium tier resume'");

    row["result"] = "paused".into();
    let mut report = Report::new("tier pause", &[URL, RESULT]);
    report.row(row);
    Ok(report)
}

pub(super) async fn resume(context: &Context, urls: UrlArgs, is_forced: bool) -> Result<Report, Failure> {
    let tasks = Tasks::connect(context, Selection { topics: Vec::new(), urls }).await?;
    let results = tasks.run("resume", json!({"force": is_forced})).await?;

    let is_complete =
        results.failures.is_empty() && results.rows.iter().all(|row| items(&row["problems"]).is_empty());
    if is_complete && results.rows.is_empty() {
        note("uploads are not paused");
    } else if is_complete {
        note("the bucket has all released records, and uploads continue in it");
    } else if is_forced {
        warn("uploads continue in spite of these problems: keep the former bucket");
    } else {
        warn("uploads stay paused: copy the bucket again, and repeat this command");
    }
    Ok(verification_report("tier resume", results))
}

pub(super) async fn remove(context: &Context, urls: &UrlArgs, consent: &Consent) -> Result<Report, Failure> {
    let api = Api::connect(context, urls).await?;
    let mut row = post(&api, "remove", &json!({"dry_run": true})).await?;
    let directory = format!("{}/{}", text(&row["url"]), text(&row["archive"]));

    warn(
        "all records are local, but the cluster will have no backup, and deleted topics can no longer be brought back",
    );
    for node in items(&row["nodes_with_url"]) {
        warn(format!("node {node} must first be restarted without remote.log.storage.url"));
    }

    if consent.allows("Stop using", vec![directory.clone()], "archive").await? {
        row = post(&api, "remove", &json!({})).await?;
        row["result"] = "removed".into();
        note(format!("you can now delete {directory}"));
    } else {
        row["result"] = "would be removed".into();
    }

    let mut report = Report::new("tier remove", &[URL, Column::left("ARCHIVE", "archive"), RESULT]);
    report.row(row);
    Ok(report)
}

async fn post(api: &Api, action: &str, body: &Value) -> Result<Value, Failure> {
    let mut request = Request::new(Method::POST, format!("tier/{action}")).body(body.to_string());
    request.timeout = REQUEST_TIMEOUT;
    api.call("the bucket", request).await
}
