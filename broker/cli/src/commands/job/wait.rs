//! `alluvium job wait`: waits for a job to end, and prints its result.

use std::{
    io::{self, Write},
    time::Duration,
};

use alluvium_api::jobs::{Job, JobState};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request},
};
use alluvium_cli_terminal::error::CommandError;
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::{printable, records::json::json_to_bytes};
use hyper::Method;
use tokio::time::Instant;

use super::{check_id, job_path, report};

/// The length of one long poll.
const POLL: Duration = Duration::from_secs(20);

pub(super) async fn run(
    context: &Context,
    title: &'static str,
    api: &Api,
    queue: &str,
    id: &str,
    max_wait: Option<Duration>,
) -> Result<Exit, CommandError> {
    check_id(id)?;
    let job = poll(api, queue, id, max_wait).await?;
    let failure = failure_of(id, &job);

    if context.terminal.is_table() {
        print_result(context, &job)?;
        return match failure {
            Some(failure) => Err(failure.into()),
            None => Ok(Exit::Success),
        };
    }

    let mut report = report(title, [&job]);
    if let Some(failure) = failure {
        report.fail(failure);
    }
    report.print(&context.terminal)
}

/// Returns the job once it has ended, or as it is after `max_wait`.
async fn poll(api: &Api, queue: &str, id: &str, max_wait: Option<Duration>) -> Result<Job, Failure> {
    let begun = Instant::now();
    let next_wait = || max_wait.map_or(POLL, |limit| limit.saturating_sub(begun.elapsed()).min(POLL));

    loop {
        let request = Request::new(Method::GET, job_path(queue, id)).waiting(next_wait());
        let job: Job = api.call_for(id, request).await?;

        let has_ended =
            matches!(job.state, Some(JobState::Completed | JobState::Failed | JobState::Cancelled));
        if has_ended || next_wait().is_zero() {
            return Ok(job);
        }
    }
}

/// Why the command fails. `None` if the job has completed.
fn failure_of(id: &str, job: &Job) -> Option<Failure> {
    let (exit, error, message) = match &job.state {
        Some(JobState::Completed) => return None,
        Some(JobState::Failed) => {
            (Exit::Failed, "JOB_FAILED", format!("failed: {}", job.error.as_deref().unwrap_or_default()))
        }
        Some(JobState::Cancelled) => (Exit::Failed, "JOB_CANCELLED", "was cancelled".to_owned()),
        state => (
            Exit::Unreachable,
            "TIMED_OUT",
            format!("is still {}", state.as_ref().map_or("", JobState::name)),
        ),
    };
    Some(Failure::local(exit, error, id, format!("job '{id}' {message}")))
}

/// Writes the result's bytes as they are, but escapes control characters for a terminal.
fn print_result(context: &Context, job: &Job) -> io::Result<()> {
    let result = job.result.as_ref().and_then(json_to_bytes).flatten().unwrap_or_default();

    if context.terminal.stdout_is_terminal {
        write!(io::stdout(), "{}", printable::lines(&String::from_utf8_lossy(&result)))?;
    } else {
        io::stdout().write_all(&result)?;
    }
    io::stdout().flush()
}
