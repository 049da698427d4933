//! `alluvium cluster export` and `cluster apply`: write a cluster's *definitions* to a TOML file, and change a cluster to
//! match such a file. Definitions are its topics, settings, queues, exchanges, bindings, users, quotas and ACLs, without
//! any records. `deploy/manual/operate/definitions.md` is the manual.
//!
//! The file has a *section* for each kind of definition, with an *entry* for each topic, queue and so on. A section is
//! *complete* if it lists all that should exist, and `--delete` removes the others only in such sections.
//!
//! 1. `file` reads a file, and `live`, `live_queues` and `live_access` read the cluster. Both yield the types of `model`,
//!    whose fields are listed in `sections` and whose settings are checked by `settings`.
//! 2. `plan` turns the differences into `change`s, helped by `configure`, `queues`, `access` and `removals`.
//! 3. `execute` sends the changes, and `http_step` has the requests of those that need the HTTP API.
//!
//! What could not be read never counts as absent, and omitting a setting never shortens the life of a record.

mod access;
mod change;
mod configure;
mod execute;
mod file;
mod http_step;
mod live;
mod live_access;
mod live_queues;
mod model;
mod plan;
mod queues;
mod removals;
mod sections;
pub(super) mod settings;

use std::{
    io::{self, Write},
    path::PathBuf,
};

use alluvium_cli_connection::{context::Context, http::UrlArgs};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::{note, warn},
    output::{Column, OutputMode, Report},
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
use self::{
    change::{Change, Status},
    execute::Target,
    live::Live,
    model::Definitions,
    plan::Plan,
    sections::Kind,
};
use crate::commands::preview;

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
    // Gaps are what could not be read, and fail the command. Omissions are what a file cannot hold, and only warn.
    let Live { mut definitions, mut gaps, mut omissions, .. } =
        Live::read(context, &client, &scope.urls).await?;
    definitions.skip(&scope.skip);
    gaps.retain(|gap| gap.kinds.iter().any(|kind| !scope.skip.contains(kind)));
    omissions.retain(|omission| !scope.skip.contains(&omission.kind));

    let mut remarks: Vec<_> =
        omissions.iter().map(|omission| format!("left out: {}", omission.description)).collect();
    remarks.sort();
    for remark in &remarks {
        warn(remark);
    }

    let failures: Vec<_> = gaps.into_iter().map(|gap| gap.failure).collect();
    // The modes for people print the TOML file, and the others a row for each entry.
    if matches!(context.terminal.mode, OutputMode::Table | OutputMode::Wide) {
        remarks.extend(failures.iter().map(|failure| format!("INCOMPLETE: {}", failure.message)));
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
    let ApplyArgs { consent, scope, .. } = arguments;
    let wanted = read_wanted(arguments)?;
    let client = Client::connect(&context.settings).await?;
    let live = Live::read(context, &client, &scope.urls).await?;

    let Plan { mut changes, warnings, mut failures, .. } = Plan::new(&wanted, &live, &context.settings);
    for warning in &warnings {
        warn(printable::line(warning));
    }

    let mut target = Target { client: &client, api: None };
    if changes.iter().any(Change::needs_http) {
        target.api = Some(live_queues::connect(context, &client, &scope.urls).await?);
    }
    failures.extend(target.validate(&mut changes).await);

    if !failures.is_empty() {
        note("nothing was changed");
    } else if changes.is_empty() {
        note("no difference");
    } else {
        preview::show(context, &change::risky_steps(&changes)).await;
        if consent.allows("Apply", changes.iter().map(Change::preview).collect(), "change").await? {
            failures = target.run(&mut changes).await;
        }
    }

    let mut report = apply_report(&changes, consent);
    for failure in failures {
        report.fail(failure);
    }
    report.print(&context.terminal)
}

/// Reads the file without the skipped sections. Without `--delete`, none of its sections counts as complete.
fn read_wanted(ApplyArgs { file, delete, scope, .. }: &ApplyArgs) -> Result<Definitions, Failure> {
    let path = file.display().to_string();
    let invalid = |reason: &str| Failure::usage(&path, format!("{path}: {reason}"));
    let mut wanted = file::read(file).map_err(|reason| invalid(&reason))?;

    if !delete {
        wanted.complete.clear();
    } else if wanted.complete.is_empty() {
        let hint =
            "unless the file was cut short, end it with [file] and, for example, complete = [\"topic\"]";
        return Err(invalid("--delete needs a file that lists its complete sections").hint(hint));
    }

    wanted.skip(&scope.skip);
    Ok(wanted)
}

fn apply_report(changes: &[Change], consent: &Consent) -> Report {
    let columns = [
        Column::left("NAME", "name"),
        Column::left("KIND", "kind"),
        Column::left("ACTION", "action"),
        Column::left("RESULT", "result"),
        Column::left("DELETES-RECORDS", "deletes_records").labels(&[("true", "POSSIBLY"), ("false", "no")]),
        Column::left("DETAILS", "details"),
    ];
    let not_run = if consent.is_dry_run() { "would be applied" } else { "skipped" };

    let mut report = Report::new("cluster apply", &columns);
    for change in changes {
        report.row(json!({
            "name": change.name,
            "kind": change.kind.name(),
            "action": change.action.name(),
            "result": change.status.map_or(not_run, Status::name),
            "deletes_records": change.deletes_records,
            "details": change.details.join(", "),
        }));
    }
    report
}
