//! `alluvium cluster export` and `cluster apply`. `deploy/manual/operate/definitions.md` is the manual.
//!
//! ```text
//! cluster -> `live`, `live_queues` -> `model` <-> `file`
//! both models -> `plan`, `access`, `removals` -> changes -> `execute`
//! ```
//! What could not be read never counts as absent, and omitting a setting never shortens the life of a record.

mod access;
mod execute;
mod file;
mod live;
mod live_queues;
mod model;
mod plan;
mod removals;
pub(super) mod settings;

use std::{
    io::{self, Write},
    path::PathBuf,
};

use alluvium_client::{
    Client,
    failure::{Exit, Failure, exit_of},
};
use alluvium_formats::printable;
use clap::Args;
use serde_json::json;

pub use self::file::fuzz;
pub(super) use self::live::{all_topics, check_all_visible};
use self::{execute::Target, live::Live, model::Kind, plan::Plan};
use crate::{
    Context,
    commands::preview,
    connection::http::UrlArgs,
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::{note, warn},
        output::{Column, OutputMode, Report},
    },
};

#[derive(Args)]
pub(crate) struct Scope {
    /// Leave out these sections: cluster, topic, group, queue, amqp_queue, sqs_queue, exchange, binding, user, quota, acl
    #[arg(long, value_name = "SECTION,..", value_delimiter = ',', value_parser = Kind::parse)]
    skip: Vec<Kind>,
    #[command(flatten)]
    urls: UrlArgs,
}

#[derive(Args)]
pub(crate) struct ApplyArgs {
    /// The TOML from `cluster export`, or - for standard input
    file: PathBuf,
    /// Also delete what the file does not have, in the sections that it lists as complete
    #[arg(long)]
    delete: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    scope: Scope,
}

pub(super) async fn export(context: &Context, scope: &Scope) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let Live { mut definitions, mut gaps, mut omissions, .. } =
        Live::read(context, &client, &scope.urls).await?;
    definitions.skip(&scope.skip);
    gaps.retain(|gap| gap.kinds.iter().any(|it| !scope.skip.contains(it)));
    omissions.retain(|(kind, _)| !scope.skip.contains(kind));
    let failures: Vec<_> = gaps.into_iter().map(|gap| gap.failure).collect();
    let mut remarks: Vec<_> =
        omissions.into_iter().map(|(_, omission)| format!("left out: {omission}")).collect();
    remarks.sort();
    for remark in &remarks {
        warn(remark);
    }
    if matches!(context.terminal.mode, OutputMode::Table | OutputMode::Wide) {
        remarks.extend(failures.iter().map(|it| format!("INCOMPLETE: {}", it.message)));
        io::stdout().write_all(file::write(&definitions, &remarks).as_bytes())?;
        for failure in &failures {
            context.terminal.print_failure(failure);
        }
        return Ok(exit_of(&failures));
    }
    let columns = [
        Column::left("NAME", "name"),
        Column::left("KIND", "kind"),
        Column::left("DEFINITION", "definition"),
    ];
    let mut report = Report::new("cluster export", &columns);
    for entry in definitions.entries.values() {
        report.row(json!({"name": entry.label(), "kind": entry.kind.name(), "definition": entry.fields}));
    }
    for failure in failures {
        report.fail(failure);
    }
    report.print(&context.terminal)
}

pub(super) async fn apply(context: &Context, arguments: &ApplyArgs) -> Result<Exit, CommandError> {
    let ApplyArgs { file, delete, consent, scope } = arguments;
    let path = file.display().to_string();
    let invalid = |reason: &str| Failure::usage(&path, format!("{path}: {reason}"));
    let mut wanted = file::read(file).map_err(|it| invalid(&it))?;
    if !delete {
        wanted.complete.clear();
    } else if wanted.complete.is_empty() {
        let hint =
            "unless the file was cut short, end it with [file] and, for example, complete = [\"topic\"]";
        return Err(invalid("--delete needs a file that lists its complete sections").hint(hint).into());
    }
    wanted.skip(&scope.skip);
    let client = Client::connect(&context.settings).await?;
    let live = Live::read(context, &client, &scope.urls).await?;
    let Plan { mut changes, warnings, mut failures, .. } = Plan::new(&wanted, &live, &context.settings);
    for warning in &warnings {
        warn(printable::line(warning));
    }
    let needs_http = changes.iter().flat_map(|it| &it.steps).any(|(_, step)| step.needs_http());
    let api =
        if needs_http { Some(live_queues::connect(context, &client, &scope.urls).await?) } else { None };
    let target = Target { client: &client, api };
    failures.extend(target.validate(&mut changes).await);
    if !failures.is_empty() {
        note("nothing was changed");
    } else if changes.is_empty() {
        note("no difference");
    } else {
        preview::show(context, &execute::risky_steps(&changes)).await;
        if consent.allows("Apply", changes.iter().map(|change| change.preview()).collect(), "change").await? {
            failures = target.run(&mut changes).await;
        }
    }
    let columns = [
        Column::left("NAME", "name"),
        Column::left("KIND", "kind"),
        Column::left("ACTION", "action"),
        Column::left("RESULT", "result"),
        Column::left("DELETES-RECORDS", "deletes_records").labels(&[("true", "POSSIBLY"), ("false", "no")]),
        Column::left("DETAILS", "details"),
    ];
    let mut report = Report::new("cluster apply", &columns);
    for it in changes {
        let pending = if consent.is_dry_run() { "would be applied" } else { "skipped" };
        report.row(json!({
            "name": it.name, "kind": it.kind.name(), "action": it.action, "result": it.result.unwrap_or(pending),
            "deletes_records": it.deletes_records, "details": it.details.join(", "),
        }));
    }
    for failure in failures {
        report.fail(failure);
    }
    report.print(&context.terminal)
}
