//! `alluvium cluster health`: shows the health checks that a broker reports, and can wait until they pass. For Apache
//! Kafka, it derives the checks from a Metadata response.

use std::{collections::BTreeSet, time::Duration};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_config::reports::{CONTROLLER_CHECK, MAX_LISTED};
use alluvium_protocol::{
    Str,
    messages::{
        describe_cluster::{DescribeClusterRequest, DescribeClusterResponse, HealthCheck, SurvivalCheck},
        metadata::MetadataResponse,
    },
};
use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, parse_max_wait, partitions};

/// How often `--wait` says what it waits for.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct HealthArgs {
    /// Refresh every two seconds until interrupted
    #[arg(short, long)]
    watch: bool,
    /// Wait until all checks pass; with --timeout, give up after that long without a controller
    #[arg(long, conflicts_with = "watch")]
    wait: bool,
    /// Give up waiting after this time, such as 90s or 10m
    #[arg(long, requires = "wait", value_name = "DURATION", value_parser = parse_max_wait)]
    max_wait: Option<Duration>,
}

pub(super) async fn run(context: &Context, arguments: &HealthArgs) -> Result<Exit, CommandError> {
    loop {
        let cluster = if arguments.wait {
            wait_until_healthy(context, arguments.max_wait).await?
        } else {
            check_cluster(context).await?
        };

        let mut report = health_report(&cluster.health);
        report.section(survival_report(&cluster.survival));
        let exit = report.print(&context.terminal)?;
        for warning in cluster.health.iter().flat_map(|check| &check.warnings) {
            warn(warning);
        }

        if !arguments.watch {
            return Ok(if is_healthy(&cluster) { exit } else { Exit::Unhealthy });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Repeats the checks until they pass or a time limit is reached, and returns the last outcome.
async fn wait_until_healthy(
    context: &Context,
    max_wait: Option<Duration>,
) -> Result<DescribeClusterResponse, Failure> {
    let settings = &context.settings;
    let controller_timeout = settings.has_timeout_flag.then(|| Duration::from_millis(settings.timeout_ms));
    let started_at = Instant::now();
    let mut last_notice_at = started_at;
    let mut controller_seen_at = started_at;

    loop {
        let outcome = check_cluster(context).await;
        match &outcome {
            Ok(cluster) if is_healthy(cluster) => return outcome,
            Ok(cluster) if has_controller(cluster) => controller_seen_at = Instant::now(),
            // Waiting cannot correct a password or a setting.
            Err(failure) if matches!(failure.exit(), Exit::Denied | Exit::Usage) => return outcome,
            Ok(_) | Err(_) => {}
        }

        let has_timed_out = controller_timeout.is_some_and(|limit| controller_seen_at.elapsed() >= limit)
            || max_wait.is_some_and(|limit| started_at.elapsed() >= limit);
        if has_timed_out {
            return outcome;
        }

        if last_notice_at.elapsed() >= NOTICE_INTERVAL {
            last_notice_at = Instant::now();
            let obstacle = match outcome {
                Ok(cluster) => describe_failed_checks(&cluster.health),
                Err(failure) => failure.message,
            };
            note(format!("still waiting: {obstacle}"));
        }
        sleep(POLL_INTERVAL / 4).await;
    }
}

fn is_healthy(cluster: &DescribeClusterResponse) -> bool {
    cluster.health.iter().all(|check| check.failures == 0)
}

fn has_controller(cluster: &DescribeClusterResponse) -> bool {
    cluster.health.iter().all(|check| &*check.name != CONTROLLER_CHECK || check.failures == 0)
}

fn describe_failed_checks(checks: &[HealthCheck]) -> String {
    let failed: Vec<&HealthCheck> = checks.iter().filter(|check| check.failures > 0).collect();
    let names: Vec<&str> = failed.iter().map(|check| check.name.as_str()).collect();

    let mut text = format!("these checks fail: {}", names.join(", "));
    for warning in failed.iter().flat_map(|check| &check.warnings) {
        text.push_str(&format!("; {warning}"));
    }
    text
}

async fn check_cluster(context: &Context) -> Result<DescribeClusterResponse, Failure> {
    let client = Client::connect(&context.settings).await?;
    let request = DescribeClusterRequest { include_warnings: true, ..Default::default() };
    if let Some(cluster) = client.cluster_health_with(request).await? {
        return Ok(cluster);
    }

    let metadata = client.metadata(None).await?;
    Ok(DescribeClusterResponse { health: checks_of_metadata(&metadata), ..Default::default() })
}

/// The checks that a Metadata response allows, for a broker that reports none of its own.
fn checks_of_metadata(metadata: &MetadataResponse) -> Vec<HealthCheck> {
    let online: BTreeSet<i32> = metadata.brokers.iter().map(|broker| broker.node_id).collect();

    let mut offline: BTreeSet<i32> = BTreeSet::new();
    let mut leaderless = Vec::new();
    let mut under_replicated = Vec::new();
    for (name, partition) in partitions(metadata) {
        offline.extend(partition.replica_nodes.iter().filter(|node| !online.contains(node)));
        if partition.leader_id < 0 {
            leaderless.push(name.clone());
        }
        if partition.isr_nodes.len() < partition.replica_nodes.len() {
            under_replicated.push(name);
        }
    }

    vec![
        health_check("brokers that answer", offline.iter().map(i32::to_string).collect()),
        health_check("partitions with a leader", leaderless),
        health_check("partitions with all replicas in sync", under_replicated),
    ]
}

fn health_check(name: &'static str, failing: Vec<String>) -> HealthCheck {
    HealthCheck {
        name: Str::from_static(name),
        failures: i32::try_from(failing.len()).unwrap_or(i32::MAX),
        first: failing.into_iter().take(MAX_LISTED).map(Str::from).collect(),
        warnings: Vec::new(),
    }
}

fn health_report(checks: &[HealthCheck]) -> Report {
    let columns = [
        Column::left("CHECK", "check").labels(&[("brokers that answer", "brokers up")]),
        Column::left("OK", "well").in_csv("well"),
        Column::right("COUNT", "wrong").in_csv("wrong"),
        Column::left("FAILING", "which").in_csv("which"),
    ];
    let mut report = Report::new("cluster health", &columns);

    for HealthCheck { name, failures, first, warnings } in checks {
        let mut failing = first.iter().map(Str::as_str).collect::<Vec<_>>().join(", ");
        let unlisted = usize::try_from(*failures).unwrap_or(0).saturating_sub(first.len());
        if unlisted > 0 && !first.is_empty() {
            failing.push_str(&format!(" and {unlisted} more"));
        }

        let warnings: Vec<&str> = warnings.iter().map(Str::as_str).collect();
        report.row(json!({
            "check": &**name,
            "well": *failures == 0,
            "wrong": failures,
            "which": failing,
            "warnings": warnings,
        }));
    }
    report
}

/// Says for each broker and rack whether the cluster survives its loss. A check without a name is a rolling restart.
fn survival_report(checks: &[SurvivalCheck]) -> Report {
    let columns =
        [Column::left("IF", "case"), Column::left("SURVIVES", "survives"), Column::left("WHY-NOT", "why")];
    let mut report = Report::new("survival", &columns);

    for SurvivalCheck { kind, name, risks } in checks {
        let case = if name.is_empty() {
            "all brokers restart in turn".to_owned()
        } else {
            format!("{kind} {name} is lost")
        };
        let why = risks.iter().map(Str::as_str).collect::<Vec<_>>().join("; ");
        report.row(
            json!({"case": case, "kind": &**kind, "name": &**name, "survives": risks.is_empty(), "why": why}),
        );
    }
    report
}
