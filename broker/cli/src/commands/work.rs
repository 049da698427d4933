//! `alluvium work`: runs a command for each job of a queue.
//!
//! The broker locks each job for the worker that has received it. This process renews the locks, so a command that is
//! busy cannot lose its job. If this process dies, the locks expire and the jobs are retried.

mod process;
mod worker;

use std::{ffi::OsString, pin::pin, time::Duration};

use alluvium_cli_connection::{
    context::Context,
    http::{Api, UrlArgs},
};
use alluvium_cli_terminal::{error::CommandError, notice, signals::interrupted};
use alluvium_client::failure::Exit;
use clap::Args;
use futures_util::{
    FutureExt, StreamExt,
    future::{Fuse, FusedFuture},
    stream::FuturesUnordered,
};
use tokio::task::{JoinHandle, spawn_blocking};

use self::worker::Worker;
use crate::commands::produce::positive_duration;

/// The variables that a job's command gets: its queue, its ID, the number of the attempt, and the record's key.
pub(crate) const VARIABLES: [&str; 4] =
    ["ALLUVIUM_JOB_QUEUE", "ALLUVIUM_JOB_ID", "ALLUVIUM_JOB_ATTEMPT", "ALLUVIUM_JOB_KEY"];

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

pub(crate) async fn run(context: &Context, arguments: WorkArgs) -> Result<Exit, CommandError> {
    process::check_program(&arguments.command[0])?;
    let mut stop = pin!(interrupted().fuse());
    let api = tokio::select! {
        api = Api::connect(context, &arguments.urls) => api?,
        () = &mut stop => return Ok(Exit::Interrupted),
    };

    let worker = Worker::new(api, &arguments, &context.settings.source_variables);
    let mut running = FuturesUnordered::new();
    // The request for more jobs. It is terminated while none is in flight.
    let mut receiving = pin!(Fuse::terminated());
    // Set once the worker takes no more jobs.
    let mut outcome = None;
    // With `--exit`: the last request found no job, and no job has ended since.
    let mut is_drained = false;

    loop {
        let free_slots = usize::from(arguments.concurrency).saturating_sub(running.len());
        if outcome.is_none() && !is_drained && free_slots > 0 && receiving.is_terminated() {
            receiving.set(worker.receive(free_slots).fuse());
        }
        if running.is_empty() && receiving.is_terminated() {
            return outcome.unwrap_or(Ok(Exit::Success));
        }

        tokio::select! {
            () = &mut stop => {
                if !running.is_empty() {
                    drop(note(format!("finishing {} running jobs; a second signal stops at once", running.len())));
                }
                worker.stop_retrying();
                outcome.get_or_insert(Ok(Exit::Success));
            }
            received = &mut receiving => match received {
                Ok(deliveries) => {
                    is_drained = arguments.exit && deliveries.is_empty();
                    running.extend(deliveries.into_iter().map(|delivery| worker.work(delivery)));
                }
                Err(failure) => outcome = Some(Err(CommandError::from(failure))),
            },
            Some(()) = running.next() => is_drained = false,
        }
    }
}

/// Prints on another thread, because a full pipe must not stop the renewal of locks.
fn note(line: String) -> JoinHandle<()> {
    spawn_blocking(move || notice::note(line.replace(char::is_control, " ")))
}
