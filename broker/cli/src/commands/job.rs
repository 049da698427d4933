//! `alluvium job`: submits, shows, lists and cancels jobs.

mod list;
mod schedule;
mod submit;
mod wait;

use std::{
    io::{self, Write},
    time::Duration,
};

use alluvium_api::jobs::{Job, JobState};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{
    error::CommandError,
    output::{Column, Report},
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::time::Rfc3339;
use clap::{Args, Subcommand};
use hyper::Method;
use serde_json::json;

use crate::commands::produce::positive_duration;

const COLUMNS: [Column; 6] = [
    Column::left("ID", "id"),
    Column::left("STATE", "state"),
    Column::right("ATTEMPTS", "attempts"),
    Column::left("UPDATED", "updated"),
    Column::left("PROGRESS", "progress"),
    Column::left("ERROR", "error"),
];
const HISTORY_COLUMNS: [Column; 4] = [
    Column::left("TIME", "time"),
    Column::left("STATE", "state"),
    Column::right("ATTEMPT", "attempt"),
    Column::left("DETAIL", "detail"),
];

/// Submit background jobs, follow them, and schedule them
#[derive(Subcommand)]
#[command(
    after_help = "`alluvium work` runs the jobs; `alluvium queue create --jobs` sets attempts and backoff."
)]
pub(crate) enum JobCommand {
    /// Submit a job; creates the queue if needed
    Submit(submit::SubmitArgs),
    /// Show a job's state, result and attempts
    Get(JobArgs),
    /// Wait for a job to end and print its result; exits with 1 unless it completed
    Wait {
        #[command(flatten)]
        job: JobArgs,
        /// Give up after this long, with exit code 4
        #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
        max_wait: Option<Duration>,
    },
    /// Cancel a pending or running job
    Cancel(JobArgs),
    /// Submit a job that has ended again
    Retry(JobArgs),
    /// List the jobs of a queue, most recently changed first, or the job queues with their counts
    List(list::ListArgs),
    /// Submit jobs on a cron schedule
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
}

#[derive(Args)]
pub(crate) struct JobArgs {
    /// The job queue
    queue: String,
    /// The job's ID
    #[arg(value_name = "ID")]
    job: String,
    #[command(flatten)]
    urls: UrlArgs,
}

impl JobCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Submit(_) => "job submit",
            Self::Get(_) => "job get",
            Self::Wait { .. } => "job wait",
            Self::Cancel(_) => "job cancel",
            Self::Retry(_) => "job retry",
            Self::List(_) => "job list",
            Self::Schedule(command) => command.name(),
        }
    }
}

pub(crate) async fn run(context: &Context, command: JobCommand) -> Result<Exit, CommandError> {
    let title = command.name();
    match command {
        JobCommand::Submit(arguments) => submit::run(context, arguments).await,
        JobCommand::List(arguments) => list::run(context, arguments).await,
        JobCommand::Schedule(command) => schedule::run(context, command).await,
        JobCommand::Wait { job: JobArgs { queue, job, urls }, max_wait } => {
            let api = Api::connect(context, &urls).await?;
            wait::run(context, title, &api, &queue, &job, max_wait).await
        }
        JobCommand::Get(arguments) => {
            let job = arguments.call(context, Method::GET, "").await?;
            let exit = report(title, [&job]).print(&context.terminal)?;
            if context.terminal.is_table() { print_history(context, title, &job) } else { Ok(exit) }
        }
        JobCommand::Cancel(arguments) => {
            let job = arguments.call(context, Method::DELETE, "").await?;
            report(title, [&job]).print(&context.terminal)
        }
        JobCommand::Retry(arguments) => {
            let job = arguments.call(context, Method::POST, "/retry").await?;
            report(title, [&job]).print(&context.terminal)
        }
    }
}

impl JobArgs {
    /// Sends a request to the job's path, with `suffix` appended.
    async fn call(&self, context: &Context, method: Method, suffix: &str) -> Result<Job, Failure> {
        check_id(&self.job)?;

        let request = Request::new(method, job_path(&self.queue, &self.job) + suffix);
        Api::connect(context, &self.urls).await?.call_for(&self.job, request).await
    }
}

fn job_path(queue: &str, id: &str) -> String {
    format!("jobs/{}/{}", encoded(queue), encoded(id))
}

/// Rejects the IDs with which `job_path` would name the queue itself, or its schedules.
fn check_id(id: &str) -> Result<(), Failure> {
    match id {
        "" | "schedules" => Err(Failure::usage(id, format!("a job's ID cannot be '{id}'"))),
        _ => Ok(()),
    }
}

fn report<'a>(title: &'static str, jobs: impl IntoIterator<Item = &'a Job>) -> Report {
    let mut report = Report::new(title, &COLUMNS);
    for job in jobs {
        let mut row = json!(job);
        row["updated"] = job.updated_at.map(format_time).into();

        // The API leaves out fields without a value, but a row has all of its columns.
        row["state"] = json!(job.state);
        row["attempts"] = json!(job.attempts);
        row["progress"] = json!(job.progress);
        row["error"] = json!(job.error);
        report.row(row);
    }
    report
}

/// Prints the submission and each change of state, with the payload, the errors and the result.
fn print_history(context: &Context, title: &'static str, job: &Job) -> Result<Exit, CommandError> {
    let mut history = Report::new(title, &HISTORY_COLUMNS);
    history.row(json!({
        "time": job.submitted_at.map(format_time),
        "state": "submitted",
        "attempt": null,
        "detail": job.payload,
    }));

    for change in job.history.iter().flatten() {
        let detail =
            if change.state == JobState::Completed { json!(job.result) } else { json!(change.error) };
        history.row(json!({
            "time": format_time(change.time),
            "state": change.state,
            "attempt": change.attempt,
            "detail": detail,
        }));
    }

    writeln!(io::stdout())?;
    history.print(&context.terminal)
}

fn format_time(time_ms: i64) -> String {
    Rfc3339(time_ms).to_string()
}
