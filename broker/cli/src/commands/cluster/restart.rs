//! `alluvium cluster restart`: restarts the brokers one at a time. The brokers decide when each may stop, and when it
//! is back.

use std::time::Duration;

use alluvium_api::operations::{RestartProgress, RestartRequest, RestartState};
use alluvium_cli_connection::{
    context::Context,
    http::{Api, Request, UrlArgs},
};
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::note,
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::ErrorCode;
use clap::Args;
use hyper::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::commands::preview::{self, Change};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often the command says what it waits for.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Args)]
pub(crate) struct RestartArgs {
    /// Node IDs of the brokers, in the order of their restart [default: all, the controller last]
    #[arg(value_name = "BROKER")]
    nodes: Vec<i32>,
    /// Restart a broker even if that interrupts writes
    #[arg(long)]
    force: bool,
    /// Give up if one broker takes longer than this
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = super::parse_max_wait)]
    max_wait: Duration,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    urls: UrlArgs,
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

    // All brokers are checked first, so that a problem of the last one does not leave the cluster half upgraded.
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

    let changes = [Change::Restart { nodes: nodes.clone() }];
    if !preview::accept(context, &arguments.consent, &changes, Vec::new(), "Restart the brokers?").await? {
        for (node, before) in checked {
            let result =
                before.reason.map_or("would restart".to_owned(), |reason| format!("would wait: {reason}"));
            report.row(json!({
                "broker": node,
                "before": before.version,
                "after": before.installed,
                "result": result,
            }));
        }
        return report.print(&context.terminal);
    }

    restarter.restart_each(checked, "restarted", &mut report).await;
    if !report.has_failures() {
        // A cluster-wide value can change with the last broker's restart. If it is read only at startup, the brokers that
        // restarted earlier still have the old one.
        let mut outdated = Vec::new();
        for &node in &nodes {
            let progress = restarter.step(node, None).await?;
            if !progress.outdated.is_empty() {
                note(format!("broker {node} needs a second restart for {}", progress.outdated.join(", ")));
                outdated.push((node, progress));
            }
        }
        restarter.restart_each(outdated, "restarted again", &mut report).await;
    }
    report.print(&context.terminal)
}

/// All brokers, in the order of their restart. The controller comes last, so that its role moves only once.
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
    /// Sends one restart request. Without `run`, the broker is only checked, and responds with its `run`: an ID that
    /// differs after each start. With that ID, it restarts once, however often the request is repeated.
    async fn step(&self, node: i32, run: Option<&str>) -> Result<RestartProgress, Failure> {
        let body = json!(RestartRequest { run: run.map(str::to_owned), force: self.arguments.force });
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

    /// Restarts the brokers in order, and stops at the first failure.
    async fn restart_each(&self, brokers: Vec<(i32, RestartProgress)>, result: &str, report: &mut Report) {
        for (position, (node, before)) in brokers.iter().enumerate() {
            match self.restart(*node, before.run.as_deref()).await {
                Ok(after) => {
                    report.row(
                        json!({"broker": node, "before": before.version, "after": after, "result": result}),
                    );
                }
                Err(failure) => {
                    let rest: Vec<String> =
                        brokers[position..].iter().map(|(node, _)| node.to_string()).collect();
                    report.fail(
                        failure.hint(format!("to continue: alluvium cluster restart {}", rest.join(" "))),
                    );
                    return;
                }
            }
        }
    }

    /// Restarts one broker, waits until it is back, and returns its new version.
    async fn restart(&self, node: i32, run: Option<&str>) -> Result<Option<String>, Failure> {
        note(format!("restarting broker {node}"));
        let started_at = Instant::now();
        let mut last_notice_at = started_at;
        loop {
            let obstacle = match self.step(node, run).await {
                Ok(progress) if progress.state == RestartState::Restarted => return Ok(progress.version),
                Ok(progress) => progress.reason.unwrap_or_else(|| progress.state.as_str().to_owned()),
                // The restarting broker may be the only one that the command can reach.
                Err(failure) if failure.exit() == Exit::Unreachable => failure.message,
                Err(failure) => return Err(failure),
            };

            if started_at.elapsed() >= self.arguments.max_wait {
                let message = format!("gave up waiting for broker {node}: {obstacle}");
                return Err(Failure::local(
                    Exit::Unhealthy,
                    "RESTART_TIMED_OUT",
                    format!("broker {node}"),
                    message,
                ));
            }
            if last_notice_at.elapsed() >= NOTICE_INTERVAL {
                last_notice_at = Instant::now();
                note(format!("still waiting for broker {node}: {obstacle}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
