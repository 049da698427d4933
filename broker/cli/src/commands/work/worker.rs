//! Receives jobs, keeps them locked while their commands run, and reports their outcomes to the broker.
//!
//! A delivery may also be a plain record of a queue. That is handled like a job, but has no ID, result or progress.

use std::{cell::Cell, convert::Infallible, time::Duration};

use alluvium_api::{
    queues::{Delivery, Receipts, Received},
    raw_json::raw_json,
};
use alluvium_cli_connection::http::{Api, Request, encoded, failure};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::records::json::{bytes_to_json, json_to_bytes};
use hyper::Method;
use serde_json::json;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::{
    VARIABLES, WorkArgs, note,
    process::{Ending, Process},
};

/// The record's trace context, in the variables from which OpenTelemetry's tools take it.
const TRACE_VARIABLES: [&str; 3] = ["TRACEPARENT", "TRACESTATE", "BAGGAGE"];
/// The length of one long poll. It is short because a stopping worker waits for the response, which may hold jobs that
/// the broker has already locked for it.
const POLL: Duration = Duration::from_secs(2);
/// Locks are renewed at least this often, which also reports progress and finds cancellations.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// A longer key or header does not go into the environment.
const MAX_VARIABLE_BYTES: usize = 32 << 10;
/// How long to keep trying to report a job's outcome while the cluster is unavailable.
const REPORT_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct Worker<'a> {
    api: Api,
    arguments: &'a WorkArgs,
    /// Environment variables that make `alluvium`, if the command runs it, use the worker's profile even if another is
    /// selected later.
    source_variables: &'a [(&'static str, String)],
    is_stopping: Cell<bool>,
}

impl<'a> Worker<'a> {
    pub(super) fn new(
        api: Api,
        arguments: &'a WorkArgs,
        source_variables: &'a [(&'static str, String)],
    ) -> Self {
        Self { api, arguments, source_variables, is_stopping: Cell::new(false) }
    }

    /// Makes `receive` return no jobs if its request fails.
    pub(super) fn stop_retrying(&self) {
        self.is_stopping.set(true);
    }

    /// Waits for jobs. Keeps trying while the cluster is unavailable or the queue does not exist yet.
    pub(super) async fn receive(&self, limit: usize) -> Result<Vec<Delivery>, Failure> {
        let WorkArgs { queue, lock, exit, .. } = self.arguments;
        let wait = if *exit { Duration::ZERO } else { POLL };
        let mut has_warned = false;

        loop {
            let request =
                self.request("receive").with("limit", Some(limit)).with("lock", lock.as_ref()).waiting(wait);
            let failure = match self.api.call_for::<Received>(queue, request).await {
                Ok(received) => return Ok(received.records),
                Err(_) if self.is_stopping.get() => return Ok(Vec::new()),
                Err(failure) => failure,
            };

            let may_be_temporary =
                matches!(failure.exit(), Exit::NotFound | Exit::Unreachable | Exit::Failed);
            if *exit || !may_be_temporary {
                return Err(failure);
            }
            if !has_warned {
                has_warned = true;
                drop(note(format!("waiting for queue '{queue}': {}", failure.message)));
            }
            sleep(RENEW_INTERVAL / 2).await;
        }
    }

    /// Runs the command for one attempt, and reports its outcome unless the lock was lost.
    pub(super) async fn work(&self, delivery: Delivery) {
        let begun = Instant::now();
        let is_job = delivery.job.is_some();
        let id =
            delivery.job.clone().unwrap_or_else(|| format!("{}:{}", delivery.partition, delivery.offset));
        let attempt = delivery.delivery_count.to_string();
        let variables = self.variables(&delivery, &id, &attempt);
        let payload = json_to_bytes(&delivery.value).flatten().unwrap_or_default();

        let (progress_sender, progress) = watch::channel(None);
        let (lost_sender, lost) = watch::channel(None);
        let stop = reason_to_stop(lost, self.arguments.time_limit);
        let running =
            Process::run(&self.arguments.command, variables, is_job, payload, progress_sender, stop);
        let ending = tokio::select! {
            ending = running => ending,
            never = self.renew(&delivery, is_job.then_some(&progress), &lost_sender) => match never {},
        };

        let last_progress = if is_job { progress.borrow().clone() } else { None };
        let why_lost = lost_sender.borrow().clone();
        let outcome = match why_lost {
            Some(reason) => format!("stopped: {reason}"),
            None => tokio::select! {
                outcome = self.report(&delivery, ending, last_progress) => outcome,
                never = self.renew(&delivery, None, &lost_sender) => match never {},
            },
        };

        let _ = note(format!("job {id}, attempt {attempt}, {:.1?}: {outcome}", begun.elapsed())).await;
    }

    /// The names and values that the command gets in its environment.
    fn variables<'v>(
        &'v self,
        delivery: &'v Delivery,
        id: &'v str,
        attempt: &'v str,
    ) -> Vec<(&'v str, &'v str)> {
        let key = delivery.key.as_str().filter(|key| fits_environment(key)).unwrap_or_default();
        let values = [self.arguments.queue.as_str(), id, attempt, key];
        let mut variables: Vec<(&str, &str)> = VARIABLES.into_iter().zip(values).collect();

        for variable in TRACE_VARIABLES {
            let header_name = variable.to_ascii_lowercase();
            if let Some([_, value]) = delivery.headers.iter().rfind(|[name, _]| *name == header_name)
                && let Some(text) = value.as_str()
                && fits_environment(text)
            {
                variables.push((variable, text));
            }
        }

        for (name, value) in self.source_variables {
            variables.push((name, value));
        }
        variables
    }

    /// Renews a record's lock for ever. If the broker rejects a renewal, puts the reason into `lost`. While no broker
    /// responds, the command keeps running, because the next leader restores the lock.
    async fn renew(
        &self,
        delivery: &Delivery,
        progress: Option<&watch::Receiver<Option<String>>>,
        lost: &watch::Sender<Option<String>>,
    ) -> Infallible {
        let quarter_of_lock = Duration::from_millis(delivery.lock_ms) / 4;
        let mut stored_progress = None;

        loop {
            sleep(RENEW_INTERVAL.min(quarter_of_lock)).await;

            let latest_progress = progress.and_then(|progress| progress.borrow().clone());
            let mut body = Receipts { receipts: vec![delivery.receipt.clone()], ..Receipts::default() };
            if latest_progress != stored_progress {
                body.progress = latest_progress.as_deref().map(raw_json);
            }
            let mut request = self.request("renew").body(json!(body).to_string());
            request.timeout = request.timeout.min(quarter_of_lock).max(RENEW_INTERVAL);

            match self.api.send(&request).await {
                Ok((200, _)) => stored_progress = latest_progress,
                Ok((status @ (404 | 409), body)) => {
                    lost.send_replace(Some(failure("", status, &body).message));
                    std::future::pending::<()>().await;
                }
                _ => {}
            }
        }
    }

    /// Tells the broker how an attempt has ended. Returns the outcome in words.
    async fn report(&self, delivery: &Delivery, ending: Ending, progress: Option<String>) -> String {
        let mut body = Receipts {
            receipts: vec![delivery.receipt.clone()],
            progress: progress.map(raw_json),
            ..Receipts::default()
        };
        let (verb, outcome) = match ending {
            Ending::Completed(result) => {
                if delivery.job.is_some() {
                    body.result = Some(raw_json(bytes_to_json(Some(&result))));
                }
                ("ack", "completed".to_owned())
            }
            Ending::Failed(error) => {
                body.reason = Some(error.clone());
                ("reject", format!("failed for good: {error}"))
            }
            Ending::Retry(error) => {
                body.reason = Some(error.clone());
                ("release", format!("failed: {error}"))
            }
        };

        match self.settle(verb, &body).await {
            Ok(()) => outcome,
            Err(failure) => format!("{outcome}, but that was not stored: {}", failure.message),
        }
    }

    /// Acknowledges, rejects or releases a record. Retries while the cluster is unavailable.
    async fn settle(&self, verb: &str, body: &Receipts) -> Result<(), Failure> {
        let deadline = Instant::now() + REPORT_TIMEOUT;
        loop {
            let request = self.request(verb).body(json!(body).to_string());
            let Err(failure) = self.api.call(verb, request).await else { return Ok(()) };

            if Instant::now() >= deadline || !is_temporary(&failure) {
                return Err(failure);
            }
            sleep(RENEW_INTERVAL).await;
        }
    }

    fn request(&self, verb: &str) -> Request {
        Request::new(Method::POST, format!("queues/{}/{verb}", encoded(&self.arguments.queue)))
    }
}

/// Completes when the command has to stop. The reason for a lost lock is empty, because no outcome is reported then.
async fn reason_to_stop(mut lost: watch::Receiver<Option<String>>, time_limit: Option<Duration>) -> String {
    let time_limit = time_limit.unwrap_or(Duration::MAX);
    tokio::select! {
        _ = lost.wait_for(Option::is_some) => String::new(),
        () = sleep(time_limit) => format!("the time limit of {time_limit:?} has passed"),
    }
}

fn fits_environment(value: &str) -> bool {
    value.len() <= MAX_VARIABLE_BYTES && !value.contains('\0')
}

fn is_temporary(failure: &Failure) -> bool {
    match failure.exit() {
        Exit::Unreachable => true,
        Exit::NotFound => false,
        _ => failure.error_code().is_some_and(|code| code.is_retriable()),
    }
}
