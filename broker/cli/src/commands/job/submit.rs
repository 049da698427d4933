//! `alluvium job submit`: submits a job, and creates its queue if needed.

use std::{
    ffi::OsString,
    io::{self, IsTerminal, Read},
    os::unix::ffi::OsStringExt,
    time::Duration,
};

use alluvium_api::{jobs::Job, topics::Topics};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs, encoded},
};
use alluvium_cli_terminal::{error::CommandError, notice::note};
use alluvium_client::failure::{Exit, Failure};
use alluvium_formats::quantity::time_to_live;
use clap::Args;
use hyper::Method;
use log_store::config::closest;
use serde::de::DeserializeOwned;

use super::{report, wait};

/// The HTTP API's limit for a body.
const MAX_PAYLOAD_BYTES: u64 = 16 << 20;
/// How long the check for a new queue may delay a request.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);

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
    #[arg(long, value_name = "DURATION", value_parser = time_to_live)]
    ttl: Option<i64>,
    /// Wait for the job to end and print its result, as `job wait` does
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    urls: UrlArgs,
}

pub(super) async fn run(context: &Context, arguments: SubmitArgs) -> Result<Exit, CommandError> {
    let queue = &arguments.queue;
    let payload = match arguments.payload {
        Some(payload) => payload.into_vec(),
        None => read_payload().await?,
    };
    let request = Request::new(Method::POST, format!("jobs/{}", encoded(queue)))
        .body(payload)
        .with("id", arguments.id)
        .with("reuse", arguments.reuse.then_some(true))
        .with("delay", arguments.delay)
        .with("priority", arguments.priority)
        .with("ttl", arguments.ttl.map(|ms| format!("{ms}ms")));

    let api = Api::connect(context, &arguments.urls).await?;
    let job: Job = call_creating(&api, queue, queue, request).await?;

    if arguments.wait {
        wait::run(context, "job submit", &api, queue, &job.id, None).await
    } else {
        report("job submit", [&job]).print(&context.terminal)
    }
}

/// Sends a request for which the broker creates `queue` if it is missing. Tells the user if that happened, because the
/// name may be misspelled. `item` is what a failure names.
pub(super) async fn call_creating<T: DeserializeOwned>(
    api: &Api,
    queue: &str,
    item: &str,
    request: Request,
) -> Result<T, Failure> {
    // List all topics to see whether the queue exists: describing its topic would wait for the partitions' leaders.
    let listing = api.call_for::<Topics>(queue, Request::new(Method::GET, "topics".to_owned()));
    let listed_before = tokio::time::timeout(LISTING_TIMEOUT, listing).await;

    let response = api.call_for(item, request).await?;

    if let Ok(Ok(listed)) = listed_before {
        let names: Vec<&str> = listed.topics.iter().map(|topic| topic.name.as_str()).collect();
        if !names.contains(&queue) {
            let suggestion = closest(queue, names).map(|similar| format!("; did you mean '{similar}'?"));
            note(format!("created the job queue '{queue}'{}", suggestion.unwrap_or_default()));
        }
    }
    Ok(response)
}

/// Reads standard input. The payload is empty if that is a terminal.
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
