//! `alluvium cluster decommission`: removes a broker, reporting progress and the reason for any stall.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_cli_connection::context::Context;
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
use alluvium_protocol::messages::metadata::{MetadataPartition, MetadataResponse};
use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use super::{
    POLL_INTERVAL,
    balance::MOVES_PAUSED,
    moves::waiting_moves,
    node_state::{NODE_STATE, NodeState, is_in_state},
    partitions,
};
use crate::commands::preview::{self, Change};

/// How long `--wait` goes without progress before it prints the reason for the stall.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

const COLUMNS: [Column; 4] = [
    Column::right("BROKER", "broker"),
    Column::left("STATE", "state").labels(&[("serves", "active")]),
    Column::right("PARTITIONS", "partitions"),
    Column::right("BYTES", "bytes"),
];

#[derive(Args)]
pub(crate) struct DecommissionArgs {
    /// Node ID of the broker
    #[arg(value_name = "BROKER")]
    broker: i32,
    /// Cancel the decommission; replicas that have already moved return automatically
    #[arg(long)]
    cancel: bool,
    /// Wait until the decommission completes, showing progress
    #[arg(short, long, conflicts_with_all = ["cancel", "dry_run"])]
    wait: bool,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn run(context: &Context, arguments: &DecommissionArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let broker = arguments.broker;

    let state = if arguments.cancel {
        cancel(&client, arguments).await?
    } else {
        start(context, &client, arguments).await?
    };

    let remaining = if arguments.wait {
        wait_until_removed(&client, broker).await?
    } else {
        let metadata = client.metadata(None).await?;
        Remaining::on_broker(&client, &metadata, broker).await
    };

    let mut report = Report::new("cluster decommission", &COLUMNS);
    report.row(json!({
        "broker": broker,
        "state": state,
        "partitions": remaining.partitions,
        "bytes": remaining.bytes,
    }));
    report.print(&context.terminal)
}

/// Starts the decommission if the user agrees, and returns the state to report.
async fn start(
    context: &Context,
    client: &Client,
    arguments: &DecommissionArgs,
) -> Result<&'static str, CommandError> {
    let broker = arguments.broker;
    let state = Some(NodeState::Decommissioning.setting());

    // Validate first, so that the user is not asked about a change that the controller rejects.
    let validate_only = true;
    client.alter_brokers(Some(broker), &[(NODE_STATE, state)], validate_only).await?;

    let losses = preview::losses(context, &[Change::Decommission { node: broker }]).await.unwrap_or_default();
    if !arguments.consent.accepts_loss(&losses, &question(broker)).await? {
        return Ok("would leave");
    }

    client.set_on_broker(Some(broker), NODE_STATE, state).await?;
    Ok(if arguments.wait { "gone" } else { "leaves" })
}

/// Cancels the decommission, and returns the state to report.
async fn cancel(client: &Client, arguments: &DecommissionArgs) -> Result<&'static str, CommandError> {
    let broker = arguments.broker;
    let is_in_maintenance = is_in_state(client, broker, NodeState::Maintenance).await?;
    // Without a loss, this asks nothing, and is false only for `--dry-run`.
    let is_accepted = arguments.consent.accepts_loss(&[], &question(broker)).await?;

    // Removing the setting would end the maintenance too.
    if is_in_maintenance {
        return Ok("maintenance");
    }
    if !is_accepted {
        return Ok("would serve");
    }

    client.set_on_broker(Some(broker), NODE_STATE, None).await?;
    Ok("serves")
}

fn question(broker: i32) -> String {
    format!("Decommission broker {broker}?")
}

/// Prints the progress until the broker has no replica and has left the cluster.
async fn wait_until_removed(client: &Client, broker: i32) -> Result<Remaining, Failure> {
    let started_at = Instant::now();
    let mut initial = None;
    let mut stall = Stall { partitions_left: 0, since: started_at };

    loop {
        let metadata = client.metadata(None).await?;
        let remaining = Remaining::on_broker(client, &metadata, broker).await;
        let is_listed = metadata.brokers.iter().any(|listed| listed.node_id == broker);
        if remaining.partitions == 0 && !is_listed {
            return Ok(remaining);
        }

        let initial = *initial.get_or_insert(remaining);
        note(format!(
            "broker {broker} still has {} of {} partitions, {} MB{}",
            remaining.partitions,
            initial.partitions,
            remaining.bytes.unwrap_or(0) / 1_000_000,
            estimate(initial, remaining, started_at.elapsed())
        ));

        stall.observe(remaining.partitions);
        if stall.is_report_due() {
            stall.mark_reported();
            explain_stall(client, &metadata, broker).await;
        }
        tokio::time::sleep(POLL_INTERVAL / 2).await;
    }
}

/// What a broker still stores.
#[derive(Clone, Copy)]
struct Remaining {
    partitions: usize,
    /// `None` if the broker does not respond.
    bytes: Option<i64>,
}

impl Remaining {
    async fn on_broker(client: &Client, metadata: &MetadataResponse, broker: i32) -> Self {
        let bytes = client.disk_usage_of(broker).await;
        let hosted = partitions(metadata).filter(|(_, partition)| partition.replica_nodes.contains(&broker));
        Self { partitions: hosted.count(), bytes }
    }
}

/// The end of a progress line, with the time left and the rate. It is empty until a partition has moved.
fn estimate(initial: Remaining, remaining: Remaining, elapsed: Duration) -> String {
    let moved = initial.partitions.saturating_sub(remaining.partitions);
    if moved == 0 {
        return String::new();
    }

    let seconds_left = elapsed.as_secs_f64() * remaining.partitions as f64 / moved as f64;
    let mut text = format!(", about {seconds_left:.0} s left");
    if let Some((initial_bytes, bytes)) = initial.bytes.zip(remaining.bytes) {
        let moved_megabytes = (initial_bytes - bytes).max(0) as f64 / 1e6;
        text.push_str(&format!(", {:.1} MB/s", moved_megabytes / elapsed.as_secs_f64()));
    }
    text
}

/// Detects that the number of partitions on the broker has stopped changing.
struct Stall {
    partitions_left: usize,
    /// When the number last changed, or the stall was last reported.
    since: Instant,
}

impl Stall {
    fn observe(&mut self, partitions_left: usize) {
        if partitions_left != self.partitions_left {
            *self = Self { partitions_left, since: Instant::now() };
        }
    }

    fn is_report_due(&self) -> bool {
        self.since.elapsed() >= STALL_TIMEOUT
    }

    fn mark_reported(&mut self) {
        self.since = Instant::now();
    }
}

/// Prints why each replica that remains on `broker` has not moved yet.
async fn explain_stall(client: &Client, metadata: &MetadataResponse, broker: i32) {
    let live_brokers: BTreeSet<i32> = metadata.brokers.iter().map(|live| live.node_id).collect();

    // These lookups are best-effort: an error must not abort the wait.
    let settings = client.settings_of_broker(metadata.controller_id).await.unwrap_or_default();
    let mut adding_replicas = BTreeMap::new();
    for topic in client.reassignments().await.unwrap_or_default() {
        for partition in topic.partitions {
            let name = format!("{}-{}", topic.name, partition.partition_index);
            adding_replicas.insert(name, partition.adding_replicas);
        }
    }
    let mut reported_reasons = BTreeMap::new();
    for (partition, reason) in waiting_moves(client).await {
        reported_reasons.insert(partition.to_string(), reason);
    }

    for (name, partition) in partitions(metadata) {
        if !partition.replica_nodes.contains(&broker) {
            continue;
        }

        let adding = adding_replicas.get(&name).map(Vec::as_slice);
        let reason = reported_reasons
            .remove(&name)
            .unwrap_or_else(|| infer_reason(partition, adding, &live_brokers, &settings));
        note(format!("{name}: {reason}"));
    }
}

/// Explains why a partition's move is stalled. `adding` lists the replicas being added, if a reassignment is in
/// progress. `settings` holds broker configs as `NAME=VALUE` lines.
fn infer_reason(
    partition: &MetadataPartition,
    adding: Option<&[i32]>,
    live_brokers: &BTreeSet<i32>,
    settings: &str,
) -> String {
    let paused = format!("{MOVES_PAUSED}=true");
    if settings.lines().any(|line| line == paused) {
        return "moves are paused; 'alluvium cluster balance on' resumes them".to_owned();
    }
    if partition.leader_id < 0 {
        return "no leader: a majority of its replicas must be online".to_owned();
    }

    if let Some(adding) = adding {
        return match adding.iter().find(|node| !live_brokers.contains(node)) {
            Some(offline) => format!("waiting to be copied to broker {offline}, which is offline"),
            None => format!("being copied to {adding:?}; leader.replication.throttled.rate may limit that"),
        };
    }

    if live_brokers.iter().all(|node| partition.replica_nodes.contains(node)) {
        return "every online broker has a replica of it already".to_owned();
    }
    "waiting for other moves, or for a disk below replica.moves.disk.max.percent".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stall_has_its_reason() {
        for (leader_id, adding, live_brokers, settings, words) in [
            (1, Some(&[4][..]), 1..=4, "replica.moves.paused=true", "paused"),
            (-1, None, 4..=4, "", "no leader"),
            (1, Some(&[4]), 1..=3, "", "broker 4, which is offline"),
            (1, Some(&[4]), 1..=4, "replica.moves.enable=false", "being copied to [4]"),
            (1, None, 1..=3, "", "has a replica of it already"),
            (1, None, 1..=4, "replica.moves.enable=true", "replica.moves.disk.max.percent"),
        ] {
            let partition =
                MetadataPartition { leader_id, replica_nodes: vec![1, 2, 3], ..Default::default() };
            let stall_reason = infer_reason(&partition, adding, &live_brokers.collect(), settings);
            assert!(stall_reason.contains(words), "{stall_reason}");
        }
    }
}
