//! `alluvium cluster health` and `info`. Both show the status that a broker reports. For Apache Kafka, they
//! derive it from a Metadata response.

use std::{collections::BTreeSet, time::Duration};

use alluvium_client::{
    Client, bracketed,
    failure::{Exit, Failure},
};
use alluvium_formats::time::parse_duration;
use alluvium_protocol::{
    Str,
    messages::{
        describe_cluster::{
            DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse, HealthCheck,
            SurvivalCheck,
        },
        metadata::{MetadataPartition, MetadataResponse},
    },
};
use alluvium_service::operations::monitoring::operator::{CONTROLLER_CHECK, MAX_LISTED};
use clap::Args;
use serde_json::json;

use super::{POLL_INTERVAL, partitions};
use crate::{
    Context,
    terminal::{
        error::CommandError,
        output::{Column, Report},
    },
};

#[derive(Args)]
pub(crate) struct HealthArgs {
    /// Refresh every two seconds until interrupted
    #[arg(short, long)]
    watch: bool,
    /// Wait until all checks pass; with --timeout, give up after that long without a controller
    #[arg(long, conflicts_with = "watch")]
    wait: bool,
    /// Give up waiting after this time, such as 90s or 10m
    #[arg(long, requires = "wait", value_name = "DURATION", value_parser = duration)]
    max_wait: Option<Duration>,
}

pub(super) fn duration(text: &str) -> Result<Duration, &'static str> {
    parse_duration(text)
        .map(|ms| Duration::from_millis(ms.unsigned_abs()))
        .ok_or("expected a number with a unit: 90s, 10m")
}

pub(super) async fn health(context: &Context, arguments: &HealthArgs) -> Result<Exit, CommandError> {
    let [begun, mut noted, mut had_controller] = [tokio::time::Instant::now(); 3];
    let timeout =
        context.settings.has_timeout_flag.then(|| Duration::from_millis(context.settings.timeout_ms));
    loop {
        let mut survival = Vec::new();
        let checked = checks(context).await.map(|response| {
            survival = response.survival;
            response.health
        });
        let is_healthy = checked.as_ref().is_ok_and(|checks| checks.iter().all(|check| check.failures == 0));
        if checked
            .as_ref()
            .is_ok_and(|checks| checks.iter().all(|it| &*it.name != CONTROLLER_CHECK || it.failures == 0))
        {
            had_controller = tokio::time::Instant::now();
        }
        // Waiting cannot correct a password or a setting.
        let is_final = checked.as_ref().is_err_and(|it| matches!(it.exit(), Exit::Denied | Exit::Usage));
        let gives_up = is_final
            || timeout.is_some_and(|it| had_controller.elapsed() >= it)
            || arguments.max_wait.is_some_and(|it| begun.elapsed() >= it);
        if arguments.wait && !is_healthy && !gives_up {
            if noted.elapsed() >= 5 * POLL_INTERVAL {
                noted = tokio::time::Instant::now();
                crate::terminal::notice::note(format!("still waiting: {}", obstacle(&checked)));
            }
            tokio::time::sleep(POLL_INTERVAL / 4).await;
            continue;
        }
        let checks = checked?;
        let mut report = report(&checks);
        report.section(survival_report(&survival));
        let printed = report.print(&context.terminal)?;
        for warning in checks.iter().flat_map(|check| &check.warnings) {
            crate::terminal::notice::warn(warning);
        }
        if !arguments.watch {
            return Ok(if is_healthy { printed } else { Exit::Unhealthy });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn obstacle(checked: &Result<Vec<HealthCheck>, Failure>) -> String {
    match checked {
        Err(failure) => failure.message.clone(),
        Ok(checks) => {
            let failed = checks.iter().filter(|it| it.failures > 0).map(|it| &*it.name);
            let mut obstacle = format!("these checks fail: {}", failed.collect::<Vec<_>>().join(", "));
            for warning in checks.iter().filter(|check| check.failures > 0).flat_map(|check| &check.warnings)
            {
                obstacle.push_str(&format!("; {warning}"));
            }
            obstacle
        }
    }
}

async fn checks(context: &Context) -> Result<DescribeClusterResponse, Failure> {
    let client = Client::connect(&context.settings).await?;
    let details = DescribeClusterRequest { include_warnings: true, ..Default::default() };
    match client.cluster_health_with(details).await? {
        Some(response) => Ok(response),
        None => Ok(DescribeClusterResponse {
            health: checks_of_metadata(&client.metadata(None).await?),
            ..Default::default()
        }),
    }
}

fn checks_of_metadata(response: &MetadataResponse) -> Vec<HealthCheck> {
    let online: BTreeSet<i32> = response.brokers.iter().map(|broker| broker.node_id).collect();
    let missing: BTreeSet<i32> = partitions(response)
        .flat_map(|(_, partition)| partition.replica_nodes.iter().copied())
        .filter(|node| !online.contains(node))
        .collect();
    let named = |is_failing: &dyn Fn(&MetadataPartition) -> bool| -> Vec<String> {
        partitions(response).filter(|(_, partition)| is_failing(partition)).map(|(name, _)| name).collect()
    };
    let rows = [
        ("brokers that answer", missing.iter().map(i32::to_string).collect()),
        ("partitions with a leader", named(&|partition| partition.leader_id < 0)),
        (
            "partitions with all replicas in sync",
            named(&|partition| partition.isr_nodes.len() < partition.replica_nodes.len()),
        ),
    ];
    let check = |(name, failures): (&'static str, Vec<String>)| HealthCheck {
        name: Str::from_static(name),
        failures: i32::try_from(failures.len()).unwrap_or(i32::MAX),
        first: failures.into_iter().take(MAX_LISTED).map(Str::from).collect(),
        warnings: Vec::new(),
    };
    rows.map(check).into()
}

fn report(checks: &[HealthCheck]) -> Report {
    let columns = [
        Column::left("CHECK", "check").labels(&[("brokers that answer", "brokers up")]),
        Column::left("OK", "well").in_csv("well"),
        Column::right("COUNT", "wrong").in_csv("wrong"),
        Column::left("FAILING", "which").in_csv("which"),
    ];
    let mut report = Report::new("cluster health", &columns);
    for HealthCheck { name, failures, first, warnings } in checks {
        let mut failing = first.iter().map(|it| &**it).collect::<Vec<_>>().join(", ");
        let more = usize::try_from(*failures).unwrap_or(0).saturating_sub(first.len());
        if more > 0 && !first.is_empty() {
            failing.push_str(&format!(" and {more} more"));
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

pub(super) async fn info(context: &Context) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let response = client.metadata(None).await?;
    let mut report = Report::new(
        "cluster info",
        &[
            Column::right("BROKER", "broker"),
            Column::left("ADDRESS", "address"),
            Column::left("CONTROLLER", "controller"),
            Column::right("LEADERS", "leads").in_csv("leads"),
            Column::left("CLUSTER-ID", "cluster_id"),
            Column::left("RACK", "rack").wide(),
            Column::left("STATE", "state"),
            Column::left("VERSION", "version"),
            Column::right("FREE-BYTES", "free_bytes"),
        ],
    );
    let listed = response.brokers.into_iter().map(|it| DescribeClusterBroker {
        free_bytes: -1,
        broker_id: it.node_id,
        host: it.host,
        port: it.port,
        rack: it.rack,
        is_fenced: false,
        state: Str::from_static("up"),
        ..Default::default()
    });
    let details =
        DescribeClusterRequest { include_disks: true, include_versions: true, ..Default::default() };
    let described = client.cluster_health_with(details).await?;
    let mut brokers = described.map_or_else(|| listed.collect(), |it| it.brokers);
    brokers.sort_by_key(|broker| broker.broker_id);
    for broker in brokers {
        let leads = response
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .filter(|partition| partition.leader_id == broker.broker_id)
            .count();
        report.row(json!({
            "broker": broker.broker_id,
            "address": (broker.port >= 0).then(|| format!("{}:{}", bracketed(&broker.host), broker.port)),
            "controller": broker.broker_id == response.controller_id,
            "leads": leads,
            "cluster_id": response.cluster_id.as_deref(),
            "rack": broker.rack.as_deref(),
            "state": &*broker.state,
            "version": (!broker.software_version.is_empty()).then_some(&*broker.software_version),
            "free_bytes": (broker.free_bytes >= 0).then_some(broker.free_bytes),
        }));
    }
    report.print(&context.terminal)
}
