//! `alluvium cluster maintenance`: moves all leadership off a broker before it is stopped, or returns it to service.
//!
//! Without `--force`, exit status 0 of `on` means that the broker can be stopped.

use std::{collections::BTreeSet, time::Duration};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::{
    Client,
    failure::{Exit, Failure},
};
use alluvium_protocol::{ErrorCode, messages::describe_cluster::DescribeClusterRequest};
use clap::{Args, ValueEnum};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    count_leaders,
    node_state::{NODE_STATE, NodeState, is_in_state},
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often `--wait` says what it waits for.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Switch {
    On,
    Off,
}

#[derive(Args)]
pub(crate) struct MaintenanceArgs {
    /// On: move leadership off the broker, so that stopping it does not affect clients. Off: return it to normal
    /// service
    #[arg(value_name = "on|off")]
    switch: Switch,
    /// Node ID of the broker
    #[arg(value_name = "BROKER")]
    broker: i32,
    /// Wait until the other brokers are in sync, and then until this one leads no partition that has another replica
    #[arg(short, long)]
    wait: bool,
    /// Move leadership off the broker even if stopping it would interrupt writes
    #[arg(long)]
    force: bool,
    /// Only check whether the broker could be stopped now
    #[arg(long, conflicts_with_all = ["wait", "force"])]
    dry_run: bool,
}

/// Whether the cluster can do without the broker.
struct Readiness {
    /// What would fail if the broker stopped now.
    risks: Vec<String>,
    /// Whether waiting cannot end the risks.
    is_permanent: bool,
    /// How many partitions the broker leads that have another replica.
    leaders: usize,
    others_in_maintenance: BTreeSet<i32>,
}

pub(super) async fn run(context: &Context, arguments: &MaintenanceArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let broker = arguments.broker;

    // To the controller, ending maintenance and cancelling a decommission are the same request.
    if is_in_state(&client, broker, NodeState::Decommissioning).await? {
        let item = format!("broker {broker}");
        let message = format!("{item} is being decommissioned");
        let failure = Failure::kafka(ErrorCode::InvalidRequest.number(), &item, message);
        return Err(failure
            .hint(format!("to keep it: alluvium cluster decommission {broker} --cancel"))
            .into());
    }

    let state = match arguments.switch {
        Switch::Off if arguments.dry_run => "would serve",
        Switch::On if arguments.dry_run => {
            enter(&client, arguments).await?;
            "would be in maintenance"
        }
        Switch::On => {
            enter(&client, arguments).await?;
            "maintenance"
        }
        Switch::Off => {
            client.set_on_broker(Some(broker), NODE_STATE, None).await?;
            "serves"
        }
    };

    let metadata = client.metadata(None).await?;
    let columns = [
        Column::right("BROKER", "broker"),
        Column::left("STATE", "state").labels(&[("serves", "active")]),
        Column::right("LEADERS", "leads").in_csv("leads"),
    ];
    let mut report = Report::new("cluster maintenance", &columns);
    report.row(json!({ "broker": broker, "state": state, "leads": count_leaders(&metadata, broker) }));
    report.print(&context.terminal)
}

/// Puts the broker into maintenance once that is safe. With `--dry-run`, it only checks.
async fn enter(client: &Client, arguments: &MaintenanceArgs) -> Result<(), Failure> {
    let broker = arguments.broker;
    let maintenance = Some(NodeState::Maintenance.setting());
    let mut progress = Progress { last_notice_at: Instant::now() };

    // An unknown broker or a missing permission must not cause a wait.
    let validate_only = true;
    client.alter_brokers(Some(broker), &[(NODE_STATE, maintenance)], validate_only).await?;

    // The state changes only after this wait. Otherwise, the commands for two brokers would wait for each other.
    let mut before = steady_readiness(client, broker).await?;
    while !arguments.force && !before.risks.is_empty() {
        if !arguments.wait || before.is_permanent {
            return Err(unsafe_to_stop(broker, &before, "nothing was changed"));
        }
        progress.wait(&before.risks.join("; ")).await;
        before = steady_readiness(client, broker).await?;
    }
    for risk in &before.risks {
        warn(format!("do not stop broker {broker} now: {risk}"));
    }

    if arguments.dry_run {
        return Ok(());
    }

    let was_in_maintenance = is_in_state(client, broker, NodeState::Maintenance).await?;
    client.set_on_broker(Some(broker), NODE_STATE, maintenance).await?;

    loop {
        let now = readiness(client, broker).await?;
        let is_unsafe = !arguments.force && !now.risks.is_empty();

        // Of two commands that run at once, at least one sees the other's change here.
        let has_rival = !now.others_in_maintenance.is_subset(&before.others_in_maintenance);
        if is_unsafe && (has_rival || now.is_permanent) {
            if !was_in_maintenance {
                client.set_on_broker(Some(broker), NODE_STATE, None).await?;
            }
            return Err(unsafe_to_stop(broker, &now, "its state is as before"));
        }

        // A partition has no leader for a moment during its transfer, so only `--wait` judges other risks again.
        if !arguments.wait || (now.leaders == 0 && !is_unsafe) {
            return Ok(());
        }

        let mut obstacles = now.risks;
        if now.leaders > 0 {
            obstacles.insert(0, format!("broker {broker} leads {}", count_of(now.leaders, "partition")));
        }
        progress.wait(&obstacles.join("; ")).await;
    }
}

fn unsafe_to_stop(broker: i32, readiness: &Readiness, outcome: &str) -> Failure {
    let remedy = if readiness.is_permanent {
        "three replicas with min.insync.replicas=2 tolerate a stop"
    } else {
        "--wait waits until it is safe"
    };
    let message =
        format!("it is not safe to stop broker {broker}, so {outcome}: {}", readiness.risks.join("; "));

    Failure::local(Exit::Unhealthy, "UNSAFE_TO_STOP", format!("broker {broker}"), message)
        .hint(format!("{remedy}; --force moves leadership off the broker anyway"))
}

/// Asks until no further broker turns up in maintenance. The cluster lists the brokers after it has judged the risks, so
/// the risks may overlook one that has just entered maintenance.
async fn steady_readiness(client: &Client, broker: i32) -> Result<Readiness, Failure> {
    let mut known = BTreeSet::new();
    loop {
        let now = readiness(client, broker).await?;
        if now.others_in_maintenance.is_subset(&known) {
            return Ok(now);
        }
        known = now.others_in_maintenance;
    }
}

async fn readiness(client: &Client, broker: i32) -> Result<Readiness, Failure> {
    let request = DescribeClusterRequest { stopping_broker: broker, ..Default::default() };
    let cluster = client.cluster_health_with(request).await?.unwrap_or_default();

    let mut others_in_maintenance = BTreeSet::new();
    for other in &cluster.brokers {
        if other.broker_id != broker && NodeState::Maintenance.applies_to(other) {
            others_in_maintenance.insert(other.broker_id);
        }
    }

    let Some(check) = cluster.stop_checks.first() else {
        let message = format!("the cluster did not report whether broker {broker} can stop");
        return Err(Failure::local(Exit::Failed, "UNSUPPORTED_VERSION", format!("broker {broker}"), message)
            .hint("Kafka has no maintenance state"));
    };
    Ok(Readiness {
        risks: check.risks.iter().map(ToString::to_string).collect(),
        is_permanent: check.is_permanent,
        leaders: usize::try_from(check.leaders).unwrap_or(0),
        others_in_maintenance,
    })
}

/// Paces the polling, and says what it waits for every `NOTICE_INTERVAL`.
struct Progress {
    last_notice_at: Instant,
}

impl Progress {
    async fn wait(&mut self, obstacle: &str) {
        if self.last_notice_at.elapsed() >= NOTICE_INTERVAL {
            self.last_notice_at = Instant::now();
            note(format!("still waiting: {obstacle}"));
        }
        sleep(POLL_INTERVAL).await;
    }
}
