//! `alluvium cluster decommission`: a broker leaves, and the command says how far it is, or why it does not get on.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_client::{Client, failure::Exit};
use alluvium_protocol::messages::metadata::{MetadataPartition, MetadataResponse};
use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use super::{
    super::{
        Context,
        notice::note,
        output::{Column, Report},
    },
    AGAIN,
    nodes::{PAUSE, STALLED, STATE},
    partitions,
};
use crate::cli::error::CommandError;

#[derive(Args)]
pub(in crate::cli) struct DecommissionArgs {
    /// Number of the broker
    #[arg(value_name = "BROKER")]
    broker: i32,
    /// Keep it after all; what has moved away comes back by itself
    #[arg(long)]
    cancel: bool,
    /// Show how far it is until it is done
    #[arg(short, long, conflicts_with = "cancel")]
    wait: bool,
}

pub(super) async fn run(context: &Context, arguments: &DecommissionArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let broker = arguments.broker;
    let state = (!arguments.cancel).then_some("leaves");
    client.set_on_broker(Some(broker), STATE, state).await?;
    let begun = Instant::now();
    let mut first = None;
    // how many partitions were left, and since when nothing has changed or been explained
    let mut standing = (0, begun);
    let (left, bytes) = loop {
        let response = client.metadata(None).await?;
        let disk = client.disk_use_of(broker).await;
        let has = |replicas: &[i32]| replicas.contains(&broker);
        let left = partitions(&response).filter(|(_, it)| has(&it.replica_nodes)).count();
        let is_there = response.brokers.iter().any(|other| other.node_id == broker);
        if !arguments.wait || left == 0 && !is_there {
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
        if standing.0 != left {
            standing = (left, Instant::now());
        } else if standing.1.elapsed() >= STALLED {
            standing.1 = Instant::now();
            explain(&client, &response, broker).await;
        }
        tokio::time::sleep(AGAIN / 2).await;
    };
    let mut report = Report::new(
        "cluster decommission",
        &[
            Column::right("BROKER", "broker"),
            Column::left("STATE", "state"),
            Column::right("PARTITIONS", "partitions"),
            Column::right("BYTES", "bytes"),
        ],
    );
    let state = match (arguments.cancel, arguments.wait) {
        (true, _) => "serves",
        (false, true) => "gone",
        (false, false) => "leaves",
    };
    report.row(json!({ "broker": broker, "state": state, "partitions": left, "bytes": bytes }));
    report.print(&context.terminal)
}

/// Says of each partition with a replica on the broker why that is still there.
async fn explain(client: &Client, response: &MetadataResponse, broker: i32) {
    let answering: BTreeSet<i32> = response.brokers.iter().map(|it| it.node_id).collect();
    // what cannot be asked is no reason to end the wait
    let settings = client.settings_of_broker(response.controller_id).await.unwrap_or_default();
    let mut coming = BTreeMap::new();
    for topic in client.moving().await.unwrap_or_default() {
        let named = topic.partitions.into_iter();
        coming.extend(named.map(|it| (format!("{}-{}", topic.name, it.partition_index), it.adding_replicas)));
    }
    for (name, partition) in partitions(response).filter(|(_, it)| it.replica_nodes.contains(&broker)) {
        note(format!(
            "{name}: {}",
            reason(partition, coming.get(&name).map(Vec::as_slice), &answering, &settings)
        ));
    }
}

/// `coming`: the brokers that get a replica, if the partition moves. `settings`: those of a broker, a line each.
fn reason(
    partition: &MetadataPartition,
    coming: Option<&[i32]>,
    answering: &BTreeSet<i32>,
    settings: &str,
) -> String {
    let is_set = |name, value| settings.lines().any(|line| line == format!("{name}={value}"));
    let is_possible = answering.iter().any(|it| !partition.replica_nodes.contains(it));
    match coming {
        _ if is_set(PAUSE, true) => {
            "moves are paused; 'alluvium cluster balance on' lets them go on".to_owned()
        }
        _ if partition.leader_id < 0 => "it has no leader: most of its replicas have to be there".to_owned(),
        Some(coming) => match coming.iter().find(|it| !answering.contains(it)) {
            Some(away) => format!("it is to be copied to broker {away}, which does not answer"),
            None => format!("it is being copied to {coming:?}, within leader.replication.throttled.rate"),
        },
        None if !is_possible => "every broker that answers has a replica of it already".to_owned(),
        None => "it waits for other moves, or for a disk below replica.moves.disk.max.percent".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stall_has_its_reason() {
        for (leader_id, coming, answering, settings, words) in [
            (1, Some(&[4][..]), 1..=4, "replica.moves.paused=true", "paused"),
            (-1, None, 4..=4, "", "no leader"),
            (1, Some(&[4]), 1..=3, "", "broker 4, which does not answer"),
            (1, Some(&[4]), 1..=4, "replica.moves.enable=false", "being copied to [4]"),
            (1, None, 1..=3, "", "has a replica of it already"),
            (1, None, 1..=4, "replica.moves.enable=true", "replica.moves.disk.max.percent"),
        ] {
            let partition =
                MetadataPartition { leader_id, replica_nodes: vec![1, 2, 3], ..Default::default() };
            let said = reason(&partition, coming, &answering.collect(), settings);
            assert!(said.contains(words), "{said}");
        }
    }
}
