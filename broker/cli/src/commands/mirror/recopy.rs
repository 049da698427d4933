//! `alluvium mirror recopy`: gives groups that have committed here back to the mirror.

use alluvium_client::failure::Failure;
use alluvium_formats::printable;
use clap::Args;
use hyper::Method;
use serde_json::{Value, json};

use super::{Mirror, Target, items, text};
use crate::{
    Context,
    terminal::{
        confirmation::Consent,
        notice::note,
        output::{Column, Report},
    },
};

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

pub(super) async fn run(context: &Context, arguments: RecopyArgs) -> Result<Report, Failure> {
    let mirror = Mirror::connect(context, arguments.target).await?;
    let mut plans = Vec::new();
    let mut preview = Vec::new();
    for group in &arguments.groups {
        let changes = recopy(&mirror, group, true).await?;
        if changes.is_empty() {
            note(format!("group '{group}' has no offsets of its own here"));
        } else {
            preview.extend(changes.iter().map(|change| describe(group, change)));
            plans.push((group, changes));
        }
    }
    let should_apply = arguments.consent.allows("Replace", preview, "offset").await?;

    let mut report = Report::new("mirror recopy", &COLUMNS);
    for (group, planned) in plans {
        let changes = if should_apply { recopy(&mirror, group, false).await } else { Ok(planned) };
        match changes {
            Ok(changes) => {
                for mut change in changes {
                    change["group"] = group.as_str().into();
                    change["result"] = if should_apply { "replaced" } else { "would be replaced" }.into();
                    report.row(change);
                }
            }
            Err(failure) => report.fail(failure),
        }
    }
    Ok(report)
}

async fn recopy(mirror: &Mirror, group: &str, is_dry_run: bool) -> Result<Vec<Value>, Failure> {
    let body = json!({"group": group, "dry_run": is_dry_run});
    let response = mirror.ask_source(Method::POST, "/recopy", body).await?;
    Ok(items(&response["changes"]).to_vec())
}

fn describe(group: &str, change: &Value) -> String {
    let here = change["here"].as_i64().map_or("no offset".to_owned(), |offset| offset.to_string());
    let partition = format!("{}-{}", text(&change["topic"]), change["partition"]);
    format!("{}: {partition} moves from {here} to {}", printable::line(group), change["source"])
}
