//! `alluvium cluster restart`. The brokers decide when each may stop, and when it is back.

use std::time::Duration;

use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::ErrorCode;
use clap::Args;
use hyper::Method;
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::{
    Context,
    error::CommandError,
    http::{Api, Request, UrlArgs},
    notice::note,
    output::{Column, Report},
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the command says what it waits for.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(crate) struct RestartArgs {
    /// Node IDs of the brokers, in the order of their restart [default: all, the controller last]
    #[arg(value_name = "BROKER")]
    nodes: Vec<i32>,
    /// Only check each broker's configuration, and whether it could stop
    #[arg(long)]
    dry_run: bool,
    /// Restart a broker even if that interrupts writes
    #[arg(long)]
    force: bool,
    /// Give up if one broker takes longer than this
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = super::status::duration)]
    max_wait: Duration,
    #[command(flatten)]
    urls: UrlArgs,
}

#[derive(Deserialize)]
struct Progress {
    state: String,
    reason: Option<String>,
    run: Option<String>,
    version: Option<String>,
    installed: Option<String>,
}

pub(super) async fn run(context: &Context, arguments: &RestartArgs) -> Result<Exit, CommandError> {
    let nodes = if arguments.nodes.is_empty() { all_nodes(context).await? } else { arguments.nodes.clone() };
    let restarter = Restarter { api: Api::connect(context, &arguments.urls).await?, arguments };
    let columns = [
        Column::right("BROKER", "broker"),
        Column::left("BEFORE", "before"),
        Column::left("AFTER", "after"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new("cluster restart", &columns);

    // A problem of the last broker must not leave the cluster half upgraded.
    let mut checked = Vec::new();
    for &node in &nodes {
        match restarter.step(node, None).await {
            Ok(progress) => checked.push((node, progress)),
            Err(failure) => report.fail(failure.hint("no broker was restarted")),
        }
    }
    if report.has_failures() {
        return report.print(&context.terminal);
    }

    for (position, (node, before)) in checked.into_iter().enumerate() {
        let (after, result) = if arguments.dry_run {
            (
                before.installed,
                before.reason.map_or("would restart".to_owned(), |reason| format!("would wait: {reason}")),
            )
        } else {
            match restarter.restart(node, before.run.as_deref()).await {
                Ok(version) => (version, "restarted".to_owned()),
                Err(failure) => {
                    let rest: Vec<String> = nodes[position..].iter().map(i32::to_string).collect();
                    report.fail(
                        failure.hint(format!("to continue: alluvium cluster restart {}", rest.join(" "))),
                    );
                    break;
                }
            }
        };
        report.row(json!({"broker": node, "before": before.version, "after": after, "result": result}));
    }
    report.print(&context.terminal)
}

/// The controller comes last, so that its role moves only once.
async fn all_nodes(context: &Context) -> Result<Vec<i32>, Failure> {
    let cluster = Client::connect(&context.settings).await?.cluster_health().await?.unwrap_or_default();
    let mut nodes: Vec<i32> = cluster.brokers.iter().map(|broker| broker.broker_id).collect();
    nodes.sort_by_key(|node| (*node == cluster.controller_id, *node));
    Ok(nodes)
}

struct Restarter<'a> {
    api: Api,
    arguments: &'a RestartArgs,
}

impl Restarter<'_> {
    async fn step(&self, node: i32, run: Option<&str>) -> Result<Progress, Failure> {
        let body = json!({"run": run, "force": self.arguments.force});
        let mut request =
            Request::new(Method::POST, format!("brokers/{node}/restart")).body(body.to_string());
        request.timeout = REQUEST_TIMEOUT;
        self.api.call_for(&format!("broker {node}"), request).await.map_err(|failure| {
            if failure.error_code() == Some(ErrorCode::PolicyViolation) {
                Failure::local(Exit::Unhealthy, "RESTART_STOPPED", failure.item, failure.message)
            } else {
                failure
            }
        })
    }

    /// Returns the broker's new version.
    async fn restart(&self, node: i32, run: Option<&str>) -> Result<Option<String>, Failure> {
        note(format!("restarting broker {node}"));
        let begun = Instant::now();
        let mut noticed = begun;
        loop {
            let obstacle = match self.step(node, run).await {
                Ok(progress) if progress.state == "restarted" => return Ok(progress.version),
                Ok(progress) => progress.reason.unwrap_or(progress.state),
                // This may be the only broker that the command can reach.
                Err(failure) if failure.exit() == Exit::Unreachable => failure.message,
                Err(failure) => return Err(failure),
            };

            if begun.elapsed() >= self.arguments.max_wait {
                let message = format!("gave up waiting for broker {node}: {obstacle}");
                return Err(Failure::local(
                    Exit::Unhealthy,
                    "RESTART_TIMED_OUT",
                    format!("broker {node}"),
                    message,
                ));
            }
            if noticed.elapsed() >= NOTICE_INTERVAL {
                noticed = Instant::now();
                note(format!("still waiting for broker {node}: {obstacle}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
