//! `alluvium tier`: administers tiered storage, in which a cluster uploads its records and metadata to a bucket.
//!
//! This file has `flush` and `verify`, and what the other subcommands share. `Tasks::run` has the brokers do the work, and
//! returns a row for each partition.

mod detach;
mod location;
mod reset;
mod status;
mod task;

use std::time::Duration;

use alluvium_api::tier::TierOutcome;
use alluvium_cli_connection::{
    context::Context,
    http::{Request, UrlArgs},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::failure::{Exit, Failure};
use clap::{Args, Subcommand};
use hyper::Method;
use serde::Serialize;
use serde_json::json;

use self::task::{Results, Task, Tasks};

/// Show, flush and verify what the cluster keeps in its bucket
#[derive(Subcommand)]
pub(crate) enum TierCommand {
    /// Show what is local and what is uploaded; exits with 6 if a node or a partition has a problem
    Status(Selection),
    /// Upload the committed records, the group offsets and the metadata now; exits with 6 if an open transaction holds
    /// records back
    #[command(
        after_help = "With topics, a restore still gets the group offsets of the last checkpoint: newer ones need all topics."
    )]
    Flush(Selection),
    /// Check that each object exists and has an intact index; exits with 6 if not, and replaces it if its records are local
    Verify {
        #[command(flatten)]
        selection: Selection,
        /// Also download all records, and check their CRCs
        #[arg(long)]
        records: bool,
    },
    /// Discard the objects that conflict with this cluster, so that uploads continue, and turn lost objects into gaps
    #[command(
        after_help = "A conflict can mean that the bucket has newer records than the cluster. To keep those, use \
         'alluvium recover' or 'alluvium restore' instead."
    )]
    Reset {
        #[command(flatten)]
        selection: Selection,
        #[command(flatten)]
        consent: Consent,
    },
    /// Let a cluster that a restored one has superseded accept writes again, under a new ID and without uploads
    #[command(
        after_help = "After 'alluvium restore --take-over', the former cluster rejects writes, because two clusters have its \
         ID. This command makes it a clone, and cannot be undone. If the restored cluster is the one to keep, stop this one instead."
    )]
    Detach {
        #[command(flatten)]
        urls: UrlArgs,
        #[command(flatten)]
        consent: Consent,
    },
    /// Stop all uploads, deletions and releases, so that the bucket can be copied or removed
    Pause {
        #[command(flatten)]
        urls: UrlArgs,
    },
    /// Verify the bucket that the nodes have now, and continue in it; exits with 6 and stays paused if it lacks something
    #[command(
        after_help = "To move the bucket: run 'alluvium tier pause', copy the bucket, restart the nodes with the new \
         remote.log.storage.url, and run this command."
    )]
    Resume {
        #[command(flatten)]
        urls: UrlArgs,
        /// Continue even if objects are missing or corrupt. Their released records are lost with the former bucket
        #[arg(long)]
        force: bool,
    },
    /// Stop using the bucket, if no records are only there
    #[command(
        after_help = "First run 'alluvium tier pause', and restart the nodes without remote.log.storage.url. The objects stay \
         in the bucket."
    )]
    Remove {
        #[command(flatten)]
        urls: UrlArgs,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Args)]
pub(crate) struct Selection {
    /// Topics [default: all]
    #[arg(value_name = "TOPIC")]
    topics: Vec<String>,
    #[command(flatten)]
    urls: UrlArgs,
}

impl TierCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Status(_) => "tier status",
            Self::Flush(_) => "tier flush",
            Self::Verify { .. } => "tier verify",
            Self::Reset { .. } => "tier reset",
            Self::Detach { .. } => "tier detach",
            Self::Pause { .. } => "tier pause",
            Self::Resume { .. } => "tier resume",
            Self::Remove { .. } => "tier remove",
        }
    }
}

/// A broker waits for the controller, and then for the leaders or the other nodes, each of which may be unreachable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

const TOPIC: Column = Column::left("TOPIC", "topic");
const PARTITION: Column = Column::right("PARTITION", "partition");
const OBJECTS: Column = Column::right("OBJECTS", "objects");
const BYTES: Column = Column::right("BYTES", "bytes");
const UPLOADED_END: Column = Column::right("UPLOADED-END", "uploaded_end").in_csv("uploaded_end");
const RESULT: Column = Column::left("RESULT", "result");

pub(crate) async fn run(context: &Context, command: TierCommand) -> Result<Exit, CommandError> {
    let report = match command {
        TierCommand::Status(selection) => status::run(context, selection).await?,
        TierCommand::Flush(selection) => flush(&Tasks::connect(context, selection).await?).await?,
        TierCommand::Verify { selection, records } => {
            verify(&Tasks::connect(context, selection).await?, records).await?
        }
        TierCommand::Reset { selection, consent } => {
            reset::run(&Tasks::connect(context, selection).await?, &consent).await?
        }
        TierCommand::Detach { urls, consent } => detach::run(context, &urls, &consent).await?,
        TierCommand::Pause { urls } => location::pause(context, &urls).await?,
        TierCommand::Resume { urls, force } => location::resume(context, urls, force).await?,
        TierCommand::Remove { urls, consent } => location::remove(context, &urls, &consent).await?,
    };
    report.print(&context.terminal)
}

async fn flush(tasks: &Tasks) -> Result<Report, Failure> {
    let Results { rows, mut failures, skipped } = tasks.run(Task::Flush).await?;

    let held_back = Column::right("HELD-BACK", "held_back").in_csv("held_back");
    let mut report = Report::new("tier flush", &[TOPIC, PARTITION, UPLOADED_END, held_back]);
    for row in rows {
        if let TierOutcome::Flushed { held_back: count @ 1.., .. } = row.outcome {
            let problem = format!("an open transaction holds back {}", count_of(count as usize, "offset"));
            let failure = unhealthy("OPEN_TRANSACTION", &row.subject(), &problem);
            failures.push(failure.hint("flush again when it has ended; see 'alluvium transaction list'"));
        }
        report.row(json!(row));
    }

    if !skipped.is_empty() {
        warn(format!("the settings of these topics disable uploads: {}", skipped.join(", ")));
    }
    if failures.is_empty() {
        note("the bucket has these partitions and the metadata");
    }
    for failure in failures {
        report.fail(failure);
    }
    Ok(report)
}

async fn verify(tasks: &Tasks, reads_records: bool) -> Result<Report, Failure> {
    let results = tasks.run(Task::Verify { reads_records }).await?;
    Ok(verification_report("tier verify", results))
}

fn verification_report(command: &'static str, results: Results) -> Report {
    let mut report = Report::new(command, &[TOPIC, PARTITION, OBJECTS, BYTES, RESULT]);
    for row in results.rows {
        for problem in row.problems() {
            report.fail(unhealthy("BAD_OBJECT", &row.subject(), problem));
        }

        let result = if row.problems().is_empty() { "ok" } else { "failed" };
        report.row(json!(WithResult { row, result }));
    }

    for failure in results.failures {
        report.fail(failure);
    }
    report
}

/// All fields of `row`, and the value of the RESULT column.
#[derive(Serialize)]
struct WithResult<T> {
    #[serde(flatten)]
    row: T,
    result: &'static str,
}

/// A request to `/v1/tier/ACTION`.
fn post(action: &str, body: &impl Serialize) -> Request {
    let mut request = Request::new(Method::POST, format!("tier/{action}")).body(json!(body).to_string());
    request.timeout = REQUEST_TIMEOUT;
    request
}

fn unhealthy(name: &str, subject: &str, problem: &str) -> Failure {
    Failure::local(Exit::Unhealthy, name, subject, format!("{subject}: {problem}"))
}
