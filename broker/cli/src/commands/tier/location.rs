//! `alluvium tier pause`, `resume` and `remove`: the steps that move a cluster to another bucket, or away from its bucket.

use alluvium_api::tier::{TierPause, TierRemoval, TierRemove};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, UrlArgs},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::{note, warn},
    output::{Column, Report},
};
use alluvium_client::failure::Failure;
use serde_json::json;

use super::{
    RESULT, Selection, WithResult, post,
    task::{Task, Tasks},
    verification_report,
};

const URL: Column = Column::left("URL", "url");

pub(super) async fn pause(context: &Context, urls: &UrlArgs) -> Result<Report, Failure> {
    let api = Api::connect(context, urls).await?;
    let row: TierPause = api.call_for("the bucket", post("pause", &json!({}))).await?;
    note("nothing is uploaded or released, so the disks fill until you run 'alluvium tier resume'");

    let mut report = Report::new("tier pause", &[URL, RESULT]);
    report.row(json!(WithResult { row, result: "paused" }));
    Ok(report)
}

/// Verifies the bucket that the nodes have now, and continues the uploads if it is complete or `is_forced`.
pub(super) async fn resume(context: &Context, urls: UrlArgs, is_forced: bool) -> Result<Report, Failure> {
    let tasks = Tasks::connect(context, Selection { topics: Vec::new(), urls }).await?;
    let results = tasks.run(Task::Resume { is_forced }).await?;

    let is_complete = results.failures.is_empty() && results.rows.iter().all(|row| row.problems().is_empty());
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
    let mut row = send_removal(&api, TierRemove { dry_run: true }).await?;
    let directory = format!("{}/{}", row.url, row.archive);

    warn(
        "all records are local, but the cluster will have no backup, and deleted topics can no longer be brought back",
    );
    for node in &row.nodes_with_url {
        warn(format!("node {node} must first be restarted without remote.log.storage.url"));
    }

    let result = if consent.allows("Stop using", vec![directory.clone()], "archive").await? {
        row = send_removal(&api, TierRemove { dry_run: false }).await?;
        note(format!("you can now delete {directory}"));
        "removed"
    } else {
        "would be removed"
    };

    let mut report = Report::new("tier remove", &[URL, Column::left("ARCHIVE", "archive"), RESULT]);
    report.row(json!(WithResult { row, result }));
    Ok(report)
}

async fn send_removal(api: &Api, body: TierRemove) -> Result<TierRemoval, Failure> {
    api.call_for("the bucket", post("remove", &body)).await
}
