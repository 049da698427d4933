//! `alluvium job list`: lists the jobs of a queue, or the job queues.

use alluvium_api::jobs::{JobQueue, JobQueues, Jobs};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::failure::Exit;
use clap::Args;
use hyper::Method;
use serde_json::json;

use super::report;

/// The HTTP API's limit for one page.
const MAX_PAGE_JOBS: usize = 1000;
const STATES: [&str; 5] = ["pending", "running", "completed", "failed", "cancelled"];
const QUEUE_COLUMNS: [Column; 6] = [
    Column::left("QUEUE", "queue"),
    Column::right("PENDING", "pending"),
    Column::right("RUNNING", "running"),
    Column::right("COMPLETED", "completed"),
    Column::right("FAILED", "failed"),
    Column::right("CANCELLED", "cancelled"),
];

#[derive(Args)]
pub(crate) struct ListArgs {
    /// The job queue
    queue: Option<String>,
    /// Only jobs in this state
    #[arg(long, value_name = "STATE", value_parser = STATES, requires = "queue")]
    state: Option<String>,
    /// The maximum number of jobs
    #[arg(short, long, value_name = "N", default_value_t = 100)]
    num: usize,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(super) async fn run(context: &Context, arguments: ListArgs) -> Result<Exit, CommandError> {
    let api = Api::connect(context, &arguments.urls).await?;
    let Some(queue) = &arguments.queue else { return list_queues(context, &api).await };

    let mut jobs = Vec::new();
    let mut cursor = None;
    while jobs.len() < arguments.num {
        let request = Request::new(Method::GET, format!("jobs/{}", encoded(queue)))
            .with("cursor", cursor)
            .with("state", arguments.state.as_ref())
            .with("limit", Some((arguments.num - jobs.len()).min(MAX_PAGE_JOBS)));
        let page: Jobs = api.call_for(queue, request).await?;

        jobs.extend(page.jobs);
        let Some(next) = page.next else { break };
        cursor = Some(next);
    }

    report("job list", &jobs).print(&context.terminal)
}

async fn list_queues(context: &Context, api: &Api) -> Result<Exit, CommandError> {
    let listed: JobQueues = api.call_for("jobs", Request::new(Method::GET, "jobs".to_owned())).await?;

    let mut report = Report::new("job list", &QUEUE_COLUMNS);
    for JobQueue { name, counts } in &listed.queues {
        let counts = counts.as_ref();
        report.row(json!({
            "queue": name,
            "pending": counts.map(|counts| counts.pending),
            "running": counts.map(|counts| counts.running),
            "completed": counts.map(|counts| counts.completed),
            "failed": counts.map(|counts| counts.failed),
            "cancelled": counts.map(|counts| counts.cancelled),
        }));
    }
    report.print(&context.terminal)
}
