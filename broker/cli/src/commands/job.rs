//! `alluvium job`: submits, shows, lists and cancels jobs.

mod schedule;

use std::{
    ffi::OsString,
    io::{self, IsTerminal, Read, Write},
    os::unix::ffi::OsStringExt,
    time::Duration,
};

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::{printable, records::json::json_to_bytes, time::Rfc3339};
use clap::{Args, Subcommand};
use hyper::Method;
use log_store::config::closest;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{
    Context,
    commands::produce::positive_duration,
    connection::http::{Api, Request, UrlArgs, encoded},
    terminal::{
        error::CommandError,
        notice::note,
        output::{Column, OutputMode, Report},
    },
};

/// The HTTP API's limit for a body.
const MAX_PAYLOAD_BYTES: u64 = 16 << 20;
/// The length of one long poll.
const POLL: Duration = Duration::from_secs(20);
/// How long the check for a new queue may delay a request.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);
const STATES: [&str; 5] = ["pending", "running", "completed", "failed", "cancelled"];
const COLUMNS: [Column; 6] = [
    Column::left("ID", "id"),
    Column::left("STATE", "state"),
    Column::right("ATTEMPTS", "attempts"),
    Column::left("UPDATED", "updated"),
    Column::left("PROGRESS", "progress"),
    Column::left("ERROR", "error"),
];

/// Submit background jobs, follow them, and schedule them
#[derive(Subcommand)]
#[command(
    after_help = "`alluvium work` runs the jobs; `alluvium queue create --jobs` sets attempts and backoff."
)]
pub(crate) enum JobCommand {
    /// Submit a job; creates the queue if needed
    Submit(SubmitArgs),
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
    List(ListArgs),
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

#[derive(Args)]
pub(crate) struct SubmitArgs {
    /// The job queue
    queue: String,
    /// The job's input [default: standard input, unless it is a terminal]
    payload: Option<OsString>,
    /// A unique ID; if a job has it already, that job is shown instead [default: random]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Replace the job with this ID if it has ended
    #[arg(long, requires = "id")]
    reuse: bool,
    /// Run the job no earlier than after this long
    #[arg(long, value_name = "DURATION")]
    delay: Option<String>,
    /// From 0 to 255; higher priorities run first
    #[arg(long, value_name = "N")]
    priority: Option<u8>,
    /// Fail the job if it is still waiting after this long
    #[arg(long, value_name = "DURATION")]
    ttl: Option<String>,
    /// Wait for the job to end and print its result, as `job wait` does
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    urls: UrlArgs,
}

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

fn path(queue: &str, id: &str) -> String {
    format!("jobs/{}/{}", encoded(queue), encoded(id))
}

pub(crate) async fn run(context: &Context, command: JobCommand) -> Result<Exit, CommandError> {
    let name = command.name();
    let (JobArgs { queue, job, urls }, method, suffix) = match command {
        JobCommand::Submit(arguments) => return submit(context, arguments).await,
        JobCommand::List(arguments) => return list(context, arguments).await,
        JobCommand::Schedule(command) => return schedule::run(context, command).await,
        JobCommand::Wait { job: JobArgs { queue, job, urls }, max_wait } => {
            return wait(context, name, &Api::connect(context, &urls).await?, (&queue, &job), max_wait).await;
        }
        JobCommand::Get(job) => (job, Method::GET, ""),
        JobCommand::Cancel(job) => (job, Method::DELETE, ""),
        JobCommand::Retry(job) => (job, Method::POST, "/retry"),
    };
    check_id(&job)?;
    let shows_all = method == Method::GET && is_for_people(context);
    let job = Api::connect(context, &urls)
        .await?
        .call(&job, Request::new(method, path(&queue, &job) + suffix))
        .await?;
    let exit = report(name, [job.clone()]).print(&context.terminal)?;
    if shows_all { print_details(context, name, &job) } else { Ok(exit) }
}

/// These IDs would lead to other paths of the API.
fn check_id(id: &str) -> Result<(), Failure> {
    match id {
        "" | "schedules" => Err(Failure::usage(id, format!("a job's ID cannot be '{id}'"))),
        _ => Ok(()),
    }
}

fn is_for_people(context: &Context) -> bool {
    matches!(context.terminal.mode, OutputMode::Table | OutputMode::Wide)
}

fn time(ms: &Value) -> Value {
    ms.as_i64().map(|ms| Rfc3339(ms).to_string()).into()
}

fn report(name: &'static str, jobs: impl IntoIterator<Item = Value>) -> Report {
    let mut report = Report::new(name, &COLUMNS);
    for mut job in jobs {
        job["updated"] = time(&job["updated_at"]);
        // Indexing adds the fields that the API leaves out, as null.
        for field in ["state", "attempts", "progress", "error"] {
            job[field] = job[field].take();
        }
        report.row(job);
    }
    report
}

fn print_details(context: &Context, name: &'static str, job: &Value) -> Result<Exit, CommandError> {
    let columns = [
        Column::left("TIME", "time"),
        Column::left("STATE", "state"),
        Column::right("ATTEMPT", "attempt"),
        Column::left("DETAIL", "detail"),
    ];
    let mut history = Report::new(name, &columns);
    history.row(json!({"time": time(&job["submitted_at"]), "state": "submitted", "attempt": null, "detail": job["payload"]}));
    for change in job["history"].as_array().into_iter().flatten() {
        let detail = if change["state"] == "completed" { &job["result"] } else { &change["error"] };
        history.row(json!({"time": time(&change["time"]), "state": change["state"], "attempt": change["attempt"], "detail": detail}));
    }
    writeln!(io::stdout())?;
    history.print(&context.terminal)
}

async fn read_payload() -> Result<Vec<u8>, Failure> {
    let read = || {
        let mut payload = Vec::new();
        if !io::stdin().is_terminal() {
            io::stdin().take(MAX_PAYLOAD_BYTES + 1).read_to_end(&mut payload)?;
        }
        Ok(payload)
    };
    match tokio::task::spawn_blocking(read).await.map_err(io::Error::other).flatten() {
        Ok(payload) if payload.len() as u64 <= MAX_PAYLOAD_BYTES => Ok(payload),
        Ok(_) => Err(Failure::usage(
            "stdin",
            format!("the payload is larger than {} MiB", MAX_PAYLOAD_BYTES >> 20),
        )),
        Err(error) => Err(Failure::usage("stdin", format!("cannot read the payload: {error}"))),
    }
}

async fn submit(context: &Context, arguments: SubmitArgs) -> Result<Exit, CommandError> {
    let SubmitArgs { queue, payload, id, reuse, delay, priority, ttl, wait: waits, urls } = arguments;
    let payload = match payload {
        Some(payload) => payload.into_vec(),
        None => read_payload().await?,
    };
    let request =
        Request::new(Method::POST, format!("jobs/{}", encoded(&queue))).body(payload).with("id", id);
    let request = request
        .with("reuse", reuse.then_some(true))
        .with("delay", delay)
        .with("priority", priority)
        .with("ttl", ttl);
    let api = Api::connect(context, &urls).await?;
    let job = call_creating(&api, &queue, &queue, request).await?;
    if waits {
        wait(context, "job submit", &api, (&queue, job["id"].as_str().unwrap_or_default()), None).await
    } else {
        report("job submit", [job]).print(&context.terminal)
    }
}

/// Sends a request that creates a missing queue, and says so if it did, because the name may be misspelled.
async fn call_creating(api: &Api, queue: &str, item: &str, request: Request) -> Result<Value, Failure> {
    // Unlike the description of one topic, the list waits for no partition leader.
    let listing = api.call(queue, Request::new(Method::GET, "topics".to_owned()));
    let listed =
        tokio::time::timeout(LISTING_TIMEOUT, listing).await.ok().and_then(Result::ok).unwrap_or_default();
    let response = api.call(item, request).await?;
    let names: Vec<_> = listed["topics"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|topic| topic["name"].as_str())
        .collect();
    if listed["topics"].is_array() && !names.contains(&queue) {
        let similar = closest(queue, names).map(|it| format!("; did you mean '{it}'?"));
        note(format!("created the job queue '{queue}'{}", similar.unwrap_or_default()));
    }
    Ok(response)
}

async fn wait(
    context: &Context,
    name: &'static str,
    api: &Api,
    (queue, id): (&str, &str),
    max_wait: Option<Duration>,
) -> Result<Exit, CommandError> {
    check_id(id)?;
    let begun = Instant::now();
    let left = || max_wait.map_or(POLL, |it| it.saturating_sub(begun.elapsed()).min(POLL));
    let (job, failure) = loop {
        let job = api.call(id, Request::new(Method::GET, path(queue, id)).waiting(left())).await?;
        let (exit, error, message) = match (job["state"].as_str().unwrap_or_default(), job["error"].as_str())
        {
            ("completed", _) => break (job, None),
            ("failed", error) => {
                (Exit::Failed, "JOB_FAILED", format!("failed: {}", error.unwrap_or_default()))
            }
            ("cancelled", _) => (Exit::Failed, "JOB_CANCELLED", "was cancelled".to_owned()),
            (state, _) if left().is_zero() => (Exit::Unreachable, "TIMED_OUT", format!("is still {state}")),
            _ => continue,
        };
        break (job, Some(Failure::local(exit, error, id, format!("job '{id}' {message}"))));
    };
    if is_for_people(context) {
        let result = json_to_bytes(&job["result"]).flatten().unwrap_or_default();
        if context.terminal.stdout_is_terminal {
            write!(io::stdout(), "{}", printable::lines(&String::from_utf8_lossy(&result)))?;
        } else {
            io::stdout().write_all(&result)?;
        }
        io::stdout().flush()?;
        return failure.map_or(Ok(Exit::Success), |it| Err(it.into()));
    }
    let mut report = report(name, [job]);
    if let Some(failure) = failure {
        report.fail(failure);
    }
    report.print(&context.terminal)
}

async fn list(context: &Context, arguments: ListArgs) -> Result<Exit, CommandError> {
    let api = Api::connect(context, &arguments.urls).await?;
    let Some(queue) = &arguments.queue else { return list_queues(context, &api).await };
    let (mut jobs, mut cursor) = (Vec::new(), None);
    while jobs.len() < arguments.num {
        let request = Request::new(Method::GET, format!("jobs/{}", encoded(queue))).with("cursor", cursor);
        let request = request
            .with("state", arguments.state.as_ref())
            .with("limit", Some((arguments.num - jobs.len()).min(1000)));
        let mut page = api.call(queue, request).await?;
        jobs.extend(page["jobs"].as_array_mut().map(std::mem::take).unwrap_or_default());
        let Value::String(next) = page["next"].take() else { break };
        cursor = Some(next);
    }
    report("job list", jobs).print(&context.terminal)
}

async fn list_queues(context: &Context, api: &Api) -> Result<Exit, CommandError> {
    let counts = ["PENDING", "RUNNING", "COMPLETED", "FAILED", "CANCELLED"].into_iter().zip(STATES);
    let columns = [Column::left("QUEUE", "queue")]
        .into_iter()
        .chain(counts.map(|(header, field)| Column::right(header, field)));
    let columns: Vec<_> = columns.collect();
    let mut report = Report::new("job list", &columns);
    for queue in api.call("jobs", Request::new(Method::GET, "jobs".to_owned())).await?["queues"]
        .as_array()
        .into_iter()
        .flatten()
    {
        let mut row = json!({"queue": queue["name"]});
        for state in STATES {
            row[state] = queue["counts"][state].clone();
        }
        report.row(row);
    }
    report.print(&context.terminal)
}
