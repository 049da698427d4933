//! `alluvium cluster reassign` and `moves`: starts or cancels the reassignment of partitions, and lists those in
//! progress.

use std::collections::{BTreeMap, BTreeSet};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::warn,
    output::{Column, Report},
};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode,
    messages::{alter_partition_reassignments::PIN, describe_cluster::DescribeClusterRequest},
};
use clap::Args;
use serde_json::json;

use super::redundancy::Reductions;

#[derive(Args)]
pub(crate) struct ReassignArgs {
    /// Topic name
    #[arg(value_name = "TOPIC")]
    topic: String,
    /// Partitions and their replicas, preferred leader first, such as 0:1,2,3; an empty list (0:) cancels the
    /// reassignment in progress
    #[arg(value_name = "PARTITION:BROKERS", required = true)]
    moves: Vec<String>,
    #[command(flatten)]
    consent: Consent,
}

pub(super) async fn reassign(context: &Context, arguments: &ReassignArgs) -> Result<Exit, CommandError> {
    let moves = arguments.moves.iter().map(|text| parse_move(text)).collect::<Result<Vec<_>, _>>()?;
    let wanted: BTreeMap<i32, Option<Vec<i32>>> = moves.iter().cloned().collect();
    let client = Client::connect(&context.settings).await?;
    let topic = &arguments.topic;

    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::left("REPLICAS", "replicas"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new("cluster reassign", &columns);

    let loss = lost_redundancy(&client, topic, &wanted).await?;
    if !arguments.consent.accepts_loss(&loss, "Reassign with fewer replicas?").await? {
        report_dry_run(&client, topic, wanted, &mut report).await?;
        return report.print(&context.terminal);
    }

    // `PIN` keeps the balancer from changing these assignments.
    for (partition, code, message) in client.reassign(topic, &moves, PIN).await? {
        if code != 0 {
            let item = format!("{topic}-{partition}");
            report.fail(kafka_failure(
                code,
                &item,
                &format!("{item} was not reassigned"),
                message.as_deref(),
            ));
            continue;
        }
        let replicas = wanted.get(&partition).cloned().flatten();
        let result = if replicas.is_some() { "moves" } else { "taken back" };
        report.row(json!({ "topic": topic, "partition": partition, "replicas": replicas, "result": result }));
    }

    for (partition, reason) in waiting_moves(&client).await {
        if *partition.topic == **topic && wanted.contains_key(&partition.partition) {
            warn(format!("{partition} waits: {reason}"));
        }
    }
    report.print(&context.terminal)
}

/// The protocol cannot validate a reassignment without starting it, so this checks only the names.
async fn report_dry_run(
    client: &Client,
    topic: &str,
    wanted: BTreeMap<i32, Option<Vec<i32>>>,
    report: &mut Report,
) -> Result<(), Failure> {
    let metadata = client.metadata(None).await?;
    let known: BTreeSet<i32> = match client.cluster_health().await? {
        Some(cluster) => cluster.brokers.iter().map(|broker| broker.broker_id).collect(),
        None => metadata.brokers.iter().map(|broker| broker.node_id).collect(),
    };

    for (partition, replicas) in wanted {
        if let Err(failure) = super::select_partitions(&metadata, &[format!("{topic}:{partition}")]) {
            report.fail(failure);
            continue;
        }
        if let Some(unknown) = replicas.iter().flatten().find(|broker| !known.contains(broker)) {
            let item = format!("{topic}-{partition}");
            let message = format!("{item} would not be reassigned: there is no node {unknown}");
            report.fail(Failure::kafka(ErrorCode::InvalidReplicaAssignment.number(), item, message));
            continue;
        }

        let result = if replicas.is_some() { "would move" } else { "would be taken back" };
        report.row(json!({ "topic": topic, "partition": partition, "replicas": replicas, "result": result }));
    }
    Ok(())
}

/// The warnings for partitions that would have fewer replicas than they have, or are getting from a reassignment.
async fn lost_redundancy(
    client: &Client,
    topic: &str,
    wanted: &BTreeMap<i32, Option<Vec<i32>>>,
) -> Result<Vec<String>, Failure> {
    let mut current: BTreeMap<i32, usize> = BTreeMap::new();
    let metadata = client.metadata(None).await?;
    for described in metadata.topics.iter().filter(|described| described.name.as_deref() == Some(topic)) {
        for partition in &described.partitions {
            current.insert(partition.partition_index, partition.replica_nodes.len());
        }
    }

    // ALTER on the cluster implies the DESCRIBE that this needs. Without it, the reassignment reports the error.
    let running = client.reassignments().await.unwrap_or_default();
    for moving in running.iter().filter(|moving| *moving.name == *topic) {
        for partition in &moving.partitions {
            let replicas = partition.replicas.len();
            let original = replicas.saturating_sub(partition.adding_replicas.len());
            let target = replicas.saturating_sub(partition.removing_replicas.len());
            current.insert(partition.partition_index, original.max(target));
        }
    }

    let mut reductions = Reductions::default();
    for (partition, replicas) in wanted {
        if let (Some(before), Some(replicas)) = (current.get(partition), replicas) {
            reductions.add(topic, *before, replicas.len());
        }
    }
    Ok(reductions.preview())
}

/// Parses `PARTITION:BROKERS`, such as `0:1,2,3`. Without brokers, it returns `None`, which cancels a reassignment.
fn parse_move(text: &str) -> Result<(i32, Option<Vec<i32>>), Failure> {
    let invalid = || {
        Failure::usage(text, format!("'{text}' is not PARTITION:BROKERS"))
            .hint("0:1,2,3, or 0: to cancel a reassignment")
    };
    let (partition, brokers) = text.split_once(':').ok_or_else(invalid)?;
    let partition = partition.trim().parse().map_err(|_| invalid())?;
    if brokers.trim().is_empty() {
        return Ok((partition, None));
    }
    let brokers = brokers.split(',').map(|broker| broker.trim().parse().map_err(|_| invalid()));
    Ok((partition, Some(brokers.collect::<Result<_, _>>()?)))
}

/// Why each partition waits for disk space. Empty if the broker does not tell.
pub(crate) async fn waiting_moves(client: &Client) -> BTreeMap<TopicPartition, String> {
    let request = DescribeClusterRequest { include_waiting_moves: true, ..Default::default() };
    let Ok(response) = client.request(&request).await else { return BTreeMap::new() };

    let mut reasons: BTreeMap<TopicPartition, Vec<String>> = BTreeMap::new();
    for waiting in response.waiting_moves {
        let partition = TopicPartition { topic: waiting.topic.as_str().into(), partition: waiting.partition };
        reasons.entry(partition).or_default().push(waiting.reason.to_string());
    }
    reasons.into_iter().map(|(partition, reasons)| (partition, reasons.join("; "))).collect()
}

pub(super) async fn list(context: &Context) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::left("REPLICAS", "replicas"),
        Column::left("ADDING", "adding").in_csv("come"),
        Column::left("REMOVING", "removing").in_csv("go"),
        Column::left("WAITING", "waiting"),
    ];
    let mut report = Report::new("cluster moves", &columns);

    let running = client.reassignments().await?;
    let mut waiting = waiting_moves(&client).await;
    for topic in running {
        for partition in topic.partitions {
            let name =
                TopicPartition { topic: topic.name.as_str().into(), partition: partition.partition_index };
            report.row(json!({
                "topic": &*topic.name,
                "partition": partition.partition_index,
                "replicas": partition.replicas,
                "adding": partition.adding_replicas,
                "removing": partition.removing_replicas,
                "waiting": waiting.remove(&name),
            }));
        }
    }
    if waiting.is_empty() {
        return report.print(&context.terminal);
    }

    // These have no reassignment yet, because the controller finds no broker for them.
    let metadata = client.metadata(None).await?;
    let replicas: BTreeMap<String, &[i32]> =
        super::partitions(&metadata).map(|(name, partition)| (name, &*partition.replica_nodes)).collect();
    for (partition, reason) in waiting {
        report.row(json!({
            "topic": &*partition.topic,
            "partition": partition.partition,
            "replicas": replicas.get(&partition.to_string()).copied().unwrap_or_default(),
            "adding": [],
            "removing": [],
            "waiting": reason,
        }));
    }
    report.print(&context.terminal)
}
