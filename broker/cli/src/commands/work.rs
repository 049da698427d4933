//! `alluvium work`: runs a command for each job of a queue.
//!
//! This process holds the locks and renews them, so a command that is busy cannot lose its job. If this process dies, the
//! locks expire and the jobs are retried.

mod process;

use std::{cell::Cell, convert::Infallible, ffi::OsString, pin::pin, time::Duration};

use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::records::json::{bytes_to_json, json_to_bytes};
use clap::Args;
use futures_util::{
    FutureExt, StreamExt,
    future::{Fuse, FusedFuture},
    stream::FuturesUnordered,
};
use hyper::Method;
use serde_json::{Value, json};
use tokio::{
    sync::watch,
    task::{JoinHandle, spawn_blocking},
    time::{Instant, sleep},
};

use self::process::{Ending, Process};
use crate::{
    Context,
    commands::produce::positive_duration,
    connection::http::{Api, Request, UrlArgs, encoded, failure},
    interrupted,
    terminal::{error::CommandError, notice},
};

/// The variables that a job's command gets: its queue, its ID, the number of the attempt, and the record's key.
pub(crate) const VARIABLES: [&str; 4] =
    ["ALLUVIUM_JOB_QUEUE", "ALLUVIUM_JOB_ID", "ALLUVIUM_JOB_ATTEMPT", "ALLUVIUM_JOB_KEY"];
/// The record's trace context, in the variables from which OpenTelemetry's tools take it.
const TRACE_VARIABLES: [&str; 3] = ["TRACEPARENT", "TRACESTATE", "BAGGAGE"];
/// The length of one long poll. A worker that stops must wait for its end: the broker may already have started attempts.
const POLL: Duration = Duration::from_secs(2);
/// Locks are renewed at least this often, which also reports progress and finds cancellations.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// A longer key or header does not go into the environment.
const MAX_KEY_BYTES: usize = 32 << 10;
/// How long the outcome of a job is offered to a cluster that is unavailable.
const REPORT_TIMEOUT: Duration = Duration::from_secs(600);

/// Run a command for each job of a queue, with retries
#[derive(Args)]
#[command(
    after_help = "The command gets the payload on standard input, and ALLUVIUM_JOB_QUEUE, ALLUVIUM_JOB_ID and \
ALLUVIUM_JOB_ATTEMPT. Its standard output is the result, the end of its standard error the error, and each line on \
descriptor 3 the progress. Exit code 0 completes the job, 65 fails it for good, and any other retries it.\n\
At SIGTERM or Ctrl-C, the worker stops asking for jobs, and finishes those that it has or is about to get."
)]
pub(crate) struct WorkArgs {
    /// A job queue or a named queue
    queue: String,
    /// The number of commands that run at once
    #[arg(short = 'j', long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    concurrency: u16,
    /// Stop a command after this long, and retry its job
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    time_limit: Option<Duration>,
    /// How long after this worker's death its jobs are retried [default: the queue's lock duration]
    #[arg(long, value_name = "DURATION")]
    lock: Option<String>,
    /// Exit when no job is ready or running here
    #[arg(short, long)]
    exit: bool,
    #[command(flatten)]
    urls: UrlArgs,
    /// The program and its arguments; no shell is involved
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

struct Worker<'a> {
    api: Api,
    arguments: &'a WorkArgs,
    /// Makes `alluvium` in the command use the worker's profile, even if another is selected later.
    source_variables: &'a [(&'static str, String)],
    is_stopping: Cell<bool>,
}

/// Prints on another thread, because a full pipe must not stop the renewal of locks.
fn note(line: String) -> JoinHandle<()> {
    spawn_blocking(move || notice::note(line.replace(char::is_control, " ")))
}

pub(crate) async fn run(context: &Context, arguments: WorkArgs) -> Result<Exit, CommandError> {
    process::check_program(&arguments.command[0])?;
    let mut stop = pin!(interrupted().fuse());
    let api = tokio::select! {
        api = Api::connect(context, &arguments.urls) => api?,
        () = &mut stop => return Ok(Exit::Interrupted),
    };
    let (worker, mut running) = (
        Worker {
            api,
            arguments: &arguments,
            source_variables: &context.settings.source_variables,
            is_stopping: Cell::new(false),
        },
        FuturesUnordered::new(),
    );
    let mut receiving = pin!(Fuse::terminated());
    let (mut ending, mut is_drained) = (None, false);
    loop {
        let free = usize::from(arguments.concurrency).saturating_sub(running.len());
        if ending.is_none() && !is_drained && free > 0 && receiving.is_terminated() {
            receiving.set(worker.receive(free).fuse());
        }
        if running.is_empty() && receiving.is_terminated() {
            return Ok(ending.unwrap_or(Ok(Exit::Success))?);
        }
        tokio::select! {
            () = &mut stop => {
                if !running.is_empty() {
                    drop(note(format!("finishing {} running jobs; a second signal stops at once", running.len())));
                }
                worker.is_stopping.set(true);
                ending.get_or_insert(Ok(Exit::Success));
            }
            received = &mut receiving => match received {
                Ok(records) => {
                    is_drained = arguments.exit && records.is_empty();
                    running.extend(records.into_iter().map(|record| worker.work(record)));
                }
                Err(failure) => ending = Some(Err(failure)),
            },
            Some(()) = running.next() => is_drained = false,
        }
    }
}

impl Worker<'_> {
    fn request(&self, verb: &str) -> Request {
        Request::new(Method::POST, format!("queues/{}/{verb}", encoded(&self.arguments.queue)))
    }

    /// Waits for jobs. Keeps trying while the cluster is unavailable or the queue does not exist yet.
    async fn receive(&self, limit: usize) -> Result<Vec<Value>, Failure> {
        let (WorkArgs { queue, lock, exit, .. }, mut has_warned) = (self.arguments, false);
        loop {
            let request = self.request("receive").with("limit", Some(limit)).with("lock", lock.as_ref());
            match self.api.call(queue, request.waiting(if *exit { Duration::ZERO } else { POLL })).await {
                Ok(mut body) => {
                    return Ok(body["records"].as_array_mut().map(std::mem::take).unwrap_or_default());
                }
                Err(_) if self.is_stopping.get() => return Ok(Vec::new()),
                Err(failure)
                    if !exit
                        && matches!(failure.exit(), Exit::NotFound | Exit::Unreachable | Exit::Failed) =>
                {
                    if !std::mem::replace(&mut has_warned, true) {
                        drop(note(format!("waiting for queue '{queue}': {}", failure.message)));
                    }
                    sleep(RENEW_INTERVAL / 2).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    async fn work(&self, record: Value) {
        let (is_job, attempt, begun) =
            (record["job"].is_string(), record["delivery_count"].to_string(), Instant::now());
        let position = || format!("{}:{}", record["partition"], record["offset"]);
        let id = record["job"].as_str().map_or_else(position, str::to_owned);
        let key = record["key"]
            .as_str()
            .filter(|it| it.len() <= MAX_KEY_BYTES && !it.contains('\0'))
            .unwrap_or_default();
        let headers = record["headers"].as_array().map_or(&[][..], Vec::as_slice);
        let context = TRACE_VARIABLES.into_iter().filter_map(|name| {
            let value = headers.iter().rfind(|it| it[0] == *name.to_ascii_lowercase())?[1].as_str()?;
            (value.len() <= MAX_KEY_BYTES && !value.contains('\0')).then_some((name, value))
        });
        let sources = self.source_variables.iter().map(|(name, value)| (*name, value.as_str()));
        let variables = VARIABLES
            .into_iter()
            .zip([&*self.arguments.queue, &id, &attempt, key])
            .chain(context)
            .chain(sources);
        let payload = json_to_bytes(&record["value"]).flatten().unwrap_or_default();
        let (progress, reported) = watch::channel(None);
        let (lost, mut is_lost) = watch::channel(None);
        let limit = self.arguments.time_limit;
        let stop = async {
            tokio::select! {
                _ = is_lost.wait_for(Option::is_some) => String::new(),
                () = sleep(limit.unwrap_or(Duration::MAX)) => format!("the time limit of {:?} has passed", limit.unwrap_or_default()),
            }
        };
        let ending = tokio::select! {
            ending = Process::run(&self.arguments.command, variables, is_job, payload, progress, stop) => ending,
            never = self.renew(&record, is_job.then_some(&reported), &lost) => match never {},
        };
        let (verb, mut body, outcome) = match ending {
            Ending::Completed(result) => (
                "ack",
                json!({"result": is_job.then(|| bytes_to_json(Some(&result)))}),
                "completed".to_owned(),
            ),
            Ending::Failed(error) => {
                ("reject", json!({"reason": error}), format!("failed for good: {error}"))
            }
            Ending::Retry(error) => ("release", json!({"reason": error}), format!("failed: {error}")),
        };
        body["receipts"] = json!([record["receipt"]]);
        body["progress"] = if is_job { json!(*reported.borrow()) } else { Value::Null };
        let reason = lost.borrow().clone();
        let outcome = match reason {
            Some(reason) => format!("stopped: {reason}"),
            None => tokio::select! {
                reported = self.report(verb, &body) => reported,
                never = self.renew(&record, None, &lost) => match never {},
            }
            .map_or_else(
                |it| format!("{outcome}, but that was not stored: {}", it.message),
                |()| outcome.clone(),
            ),
        };
        let line = format!("job {id}, attempt {attempt}, {:.1?}: {outcome}", begun.elapsed());
        let _ = note(line).await;
    }

    /// Renews a record's lock for ever. If the broker rejects a renewal, puts the reason into `lost`. While no broker
    /// responds, the command keeps running, because the next leader restores the lock.
    async fn renew(
        &self,
        record: &Value,
        progress: Option<&watch::Receiver<Option<String>>>,
        lost: &watch::Sender<Option<String>>,
    ) -> Infallible {
        let lock = Duration::from_millis(record["lock_ms"].as_u64().unwrap_or(1000));
        let mut stored = None;
        loop {
            sleep(RENEW_INTERVAL.min(lock / 4)).await;
            let latest = progress.and_then(|it| it.borrow().clone());
            let new_progress = if latest == stored { None } else { latest.as_ref() };
            let body = json!({"receipts": [record["receipt"]], "progress": new_progress});
            let mut request = self.request("renew").body(body.to_string());
            request.timeout = request.timeout.min(lock / 4).max(RENEW_INTERVAL);
            match self.api.send(&request).await {
                Ok((200, _)) => stored = latest,
                Ok((status @ (404 | 409), body)) => {
                    lost.send_replace(Some(failure("", status, &body).message));
                    std::future::pending::<()>().await;
                }
                _ => {}
            }
        }
    }

    async fn report(&self, verb: &str, body: &Value) -> Result<(), Failure> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            match self.api.call(verb, self.request(verb).body(body.to_string())).await {
                Err(it)
                    if Instant::now() < deadline
                        && (it.exit() == Exit::Unreachable
                            || it.error_code().is_some_and(|it| it.is_retriable()))
                        && it.exit() != Exit::NotFound =>
                {
                    sleep(RENEW_INTERVAL).await;
                }
                reported => return reported.map(drop),
            }
        }
    }
}
