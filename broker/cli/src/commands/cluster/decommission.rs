//! `alluvium cluster decommission`: removes a broker, reporting progress and the reason for any stall.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_client::{Client, failure::Exit};
use alluvium_protocol::messages::metadata::{MetadataPartition, MetadataResponse};
use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use super::{
    POLL_INTERVAL,
    moves::waiting_moves,
    nodes::{PAUSE, STALL_TIMEOUT, STATE, is_in_state},
    partitions,
};
use crate::{
    Context,
    commands::preview::{self, Change},
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::note,
        output::{Column, Report},
    },
};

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
    let state = (!arguments.cancel).then_some("leaves");
    let stays_in_maintenance = arguments.cancel && is_in_state(&client, broker, "maintenance").await?;

    let mut loss = Vec::new();
    if !arguments.cancel {
        // What the controller rejects needs no question.
        client.alter_brokers(Some(broker), &[(STATE, state)], true).await?;
        loss = preview::losses(context, &[Change::Decommission { node: broker }]).await.unwrap_or_default();
    }
    let proceeds = arguments.consent.accepts_loss(&loss, &format!("Decommission broker {broker}?")).await?;
    if proceeds && !stays_in_maintenance {
        client.set_on_broker(Some(broker), STATE, state).await?;
    }
    let begun = Instant::now();
    let mut first = None;
    // The number of partitions left on the broker, and the last time that progress was made or a stall was reported.
    let mut last_progress = (0, begun);
    let (left, bytes) = loop {
        let response = client.metadata(None).await?;
        let disk = client.disk_usage_of(broker).await;
        let has = |replicas: &[i32]| replicas.contains(&broker);
        let left = partitions(&response).filter(|(_, it)| has(&it.replica_nodes)).count();
        let is_present = response.brokers.iter().any(|other| other.node_id == broker);
        if !arguments.wait || left == 0 && !is_present {
            break (left, disk);
        }
        let (all, all_bytes) = *first.get_or_insert((left, disk));
        let moved = all.saturating_sub(left);
        let time_left = match moved {
            0 => String::new(),
            _ => {
                let seconds = begun.elapsed().as_secs_f64() * left as f64 / moved as f64;
                let rate = all_bytes.zip(disk).map(|(all, now)| (all - now).max(0) as f64 / 1e6);
                let rate = rate.map(|moved| format!(", {:.1} MB/s", moved / begun.elapsed().as_secs_f64()));
                format!(", about {seconds:.0} s left{}", rate.unwrap_or_default())
            }
        };
        let megabytes = disk.unwrap_or(0) / 1_000_000;
        note(format!("broker {broker} still has {left} of {all} partitions, {megabytes} MB{time_left}"));
        if last_progress.0 != left {
            last_progress = (left, Instant::now());
        } else if last_progress.1.elapsed() >= STALL_TIMEOUT {
            last_progress.1 = Instant::now();
            explain(&client, &response, broker).await;
        }
        tokio::time::sleep(POLL_INTERVAL / 2).await;
    };
    let mut report = Report::new(
        "cluster decommission",
        &[
            Column::right("BROKER", "broker"),
            Column::left("STATE", "state").labels(&[("serves", "active")]),
            Column::right("PARTITIONS", "partitions"),
            Column::right("BYTES", "bytes"),
        ],
    );
    let state = match (arguments.cancel, arguments.wait) {
        (true, _) if stays_in_maintenance => "maintenance",
        (true, _) if !proceeds => "would serve",
        (false, _) if !proceeds => "would leave",
        (true, _) => "serves",
        (false, true) => "gone",
        (false, false) => "leaves",
    };
    report.row(json!({ "broker": broker, "state": state, "partitions": left, "bytes": bytes }));
    report.print(&context.terminal)
}

/// Prints why each replica that remains on `broker` has not moved yet.
async fn explain(client: &Client, response: &MetadataResponse, broker: i32) {
    let live_brokers: BTreeSet<i32> = response.brokers.iter().map(|it| it.node_id).collect();
    // These lookups are best-effort: an error must not abort the wait.
    let settings = client.settings_of_broker(response.controller_id).await.unwrap_or_default();
    let mut adding = BTreeMap::new();
    for topic in client.reassignments().await.unwrap_or_default() {
        let named = topic.partitions.into_iter();
        adding.extend(named.map(|it| (format!("{}-{}", topic.name, it.partition_index), it.adding_replicas)));
    }
    let waiting = waiting_moves(client).await;
    let waiting: BTreeMap<String, String> =
        waiting.into_iter().map(|(partition, reason)| (partition.to_string(), reason)).collect();

    for (name, partition) in partitions(response).filter(|(_, it)| it.replica_nodes.contains(&broker)) {
        if let Some(reason) = waiting.get(&name) {
            note(format!("{name}: {reason}"));
            continue;
        }
        note(format!(
            "{name}: {}",
            reason(partition, adding.get(&name).map(Vec::as_slice), &live_brokers, &settings)
        ));
    }
}

/// Explains why a partition's move is stalled. `adding` lists the replicas being added, if a reassignment is in
/// progress. `settings` holds broker configs as `NAME=VALUE` lines.
fn reason(
    partition: &MetadataPartition,
    adding: Option<&[i32]>,
    live_brokers: &BTreeSet<i32>,
    settings: &str,
) -> String {
    let is_set = |name, value| settings.lines().any(|line| line == format!("{name}={value}"));
    let is_possible = live_brokers.iter().any(|it| !partition.replica_nodes.contains(it));
    match adding {
        _ if is_set(PAUSE, true) => "moves are paused; 'alluvium cluster balance on' resumes them".to_owned(),
        _ if partition.leader_id < 0 => "no leader: a majority of its replicas must be online".to_owned(),
        Some(adding) => match adding.iter().find(|it| !live_brokers.contains(it)) {
            Some(offline) => format!("waiting to be copied to broker {offline}, which is offline"),
            None => format!("being copied to {adding:?}; leader.replication.throttled.rate may limit that"),
        },
        None if !is_possible => "every online broker has a replica of it already".to_owned(),
        None => "waiting for other moves, or for a disk below replica.moves.disk.max.percent".to_owned(),
    }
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
            let stall_reason = reason(&partition, adding, &live_brokers.collect(), settings);
            assert!(stall_reason.contains(words), "{stall_reason}");
        }
    }
}
