//! `alluvium mirror recopy`: a mirror stops copying the offsets of a group that has committed in this cluster. After a
//! preview, this command replaces such offsets with the source's, and has the mirror copy them again.

use alluvium_api::mirrors::cutover::{MirrorOffsetChange, MirrorOffsetChanges, MirrorRecopy};
use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    notice::note,
    output::{Column, Report},
};
use alluvium_client::failure::Failure;
use alluvium_formats::printable;
use clap::Args;
use hyper::Method;
use serde::Serialize;
use serde_json::json;

use super::{Mirror, Target};

const COLUMNS: [Column; 6] = [
    Column::left("GROUP", "group"),
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::right("HERE", "here"),
    Column::right("SOURCE", "source"),
    Column::left("RESULT", "result"),
];

#[derive(Args)]
pub(crate) struct RecopyArgs {
    #[command(flatten)]
    target: Target,
    /// Consumer or share groups without consumers in this cluster
    #[arg(value_name = "GROUP", required = true)]
    groups: Vec<String>,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Serialize)]
struct Row<'a> {
    #[serde(flatten)]
    change: MirrorOffsetChange,
    group: &'a str,
    result: &'static str,
}

pub(super) async fn run(context: &Context, arguments: RecopyArgs) -> Result<Report, Failure> {
    let mirror = Mirror::connect(context, arguments.target).await?;

    let mut plans = Vec::new();
    let mut preview = Vec::new();
    for group in &arguments.groups {
        let is_dry_run = true;
        let changes = recopy(&mirror, group, is_dry_run).await?;
        if changes.is_empty() {
            note(format!("group '{group}' has no offsets of its own here"));
        } else {
            preview.extend(changes.iter().map(|change| describe(group, change)));
            plans.push((group, changes));
        }
    }
    let should_apply = arguments.consent.allows("Replace", preview, "offset").await?;

    let mut report = Report::new("mirror recopy", &COLUMNS);
    let result = if should_apply { "replaced" } else { "would be replaced" };
    for (group, planned) in plans {
        let is_dry_run = false;
        let changes = if should_apply { recopy(&mirror, group, is_dry_run).await } else { Ok(planned) };
        match changes {
            Ok(changes) => {
                for change in changes {
                    report.row(json!(Row { change, group, result }));
                }
            }
            Err(failure) => report.fail(failure),
        }
    }
    Ok(report)
}

async fn recopy(mirror: &Mirror, group: &str, is_dry_run: bool) -> Result<Vec<MirrorOffsetChange>, Failure> {
    let body = MirrorRecopy { group: group.to_owned(), dry_run: is_dry_run };
    let response: MirrorOffsetChanges =
        mirror.ask_source(mirror.request_with(Method::POST, "/recopy", &body)).await?;
    Ok(response.changes)
}

fn describe(group: &str, change: &MirrorOffsetChange) -> String {
    let MirrorOffsetChange { topic, partition, source, .. } = change;
    let here = change.here.map_or("no offset".to_owned(), |offset| offset.to_string());
    format!("{}: {topic}-{partition} moves from {here} to {source}", printable::line(group))
}
