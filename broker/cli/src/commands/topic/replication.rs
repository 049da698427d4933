//! `alluvium topic set-replication`: reassigns each partition of a topic to more or fewer brokers.

mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{ErrorCode, messages::metadata::MetadataResponse};
use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use self::plan::Planner;
use super::named::resolve_topics;
use crate::{
    Context,
    commands::cluster::{moves::waiting_moves, redundancy::Reductions},
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::{note, warn},
        output::{Column, Report, count_of},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often `--wait` reports its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(crate) struct ReplicationArgs {
    /// Topics, or patterns such as 'orders.*'
    #[arg(required = true, value_name = "TOPIC")]
    topics: Vec<String>,
    /// Number of replicas of each partition
    #[arg(short, long, value_name = "N", value_parser = clap::value_parser!(i16).range(1..))]
    replication_factor: i16,
    /// Wait until the reassignments are complete
    #[arg(short, long, conflicts_with = "dry_run")]
    wait: bool,
    #[command(flatten)]
    consent: Consent,
}

/// A partition's replicas, before and after.
struct Change {
    partition: TopicPartition,
    current: Vec<i32>,
    new: Vec<i32>,
    /// Whether a reassignment to `new` has begun already.
    is_running: bool,
}

/// Warns that replication factor 2 tolerates no failure. Unlike in Kafka, a write needs a Raft majority, which is both
/// replicas, regardless of `min.insync.replicas`.
pub(super) fn warn_if_two_replicas(context: &Context, topic: &str, factor: i16) {
    if factor == 2 {
        context.terminal.warn(&format!(
            "topic '{topic}': two replicas tolerate no failure, because writes need a majority; three tolerate one"
        ));
    }
}

/// The brokers that may get new replicas: they are up, and neither in maintenance nor being decommissioned.
async fn eligible(client: &Client, metadata: &MetadataResponse) -> Result<BTreeSet<i32>, Failure> {
    let mut eligible = BTreeSet::new();
    for broker in &metadata.brokers {
        let settings = client.broker_configs(broker.node_id).await?;
        let state = settings.iter().find(|it| *it.name == *"node.state").and_then(|it| it.value.as_deref());
        eligible.extend(state.is_none_or(|state| state == "serves").then_some(broker.node_id));
    }
    Ok(eligible)
}

/// The target replicas of each reassignment in progress.
async fn targets(client: &Client) -> Result<BTreeMap<TopicPartition, Vec<i32>>, Failure> {
    let mut targets = BTreeMap::new();
    for topic in client.reassignments().await? {
        for mut moving in topic.partitions {
            moving.replicas.retain(|node| !moving.removing_replicas.contains(node));
            let partition =
                TopicPartition { topic: Arc::from(&*topic.name), partition: moving.partition_index };
            targets.insert(partition, moving.replicas);
        }
    }
    Ok(targets)
}

/// Plans the new replicas of every partition. If any partition of a topic cannot change, the whole topic is skipped and
/// reported.
async fn plan(
    client: &Client,
    topics: &[Arc<str>],
    factor: usize,
    report: &mut Report,
) -> Result<Vec<Change>, Failure> {
    // Fetch reassignments before metadata, so that a reassignment that completes between the two requests is still
    // treated as running.
    let (targets, metadata) = (targets(client).await?, client.metadata(None).await?);
    let mut planner = Planner::new(&metadata, eligible(client, &metadata).await?);
    let by_name: BTreeMap<_, _> =
        metadata.topics.iter().filter_map(|it| Some((it.name.as_deref()?, it))).collect();
    let mut changes = Vec::new();
    for name in topics {
        let failure = |error: ErrorCode, reason: Option<&str>| {
            kafka_failure(error.number(), name, &format!("topic '{name}' keeps its replicas"), reason)
        };
        let Some(topic) = by_name.get(&**name) else {
            report.fail(failure(ErrorCode::UnknownTopicOrPartition, None));
            continue;
        };
        planner.begin(topic);
        let planned = topic.partitions.iter().map(|it| {
            let partition = TopicPartition { topic: Arc::clone(name), partition: it.partition_index };
            let new = match targets.get(&partition) {
                Some(target) if target.len() == factor => target.clone(),
                Some(_) => {
                    let reason = format!("{partition} is being reassigned");
                    return Err(failure(ErrorCode::ReassignmentInProgress, Some(&reason))
                        .hint("alluvium cluster moves"));
                }
                None => planner.resize(it, factor).ok_or_else(|| {
                    let reason = format!("fewer than {factor} brokers are up and can take replicas");
                    failure(ErrorCode::InvalidReplicationFactor, Some(&reason))
                })?,
            };
            Ok(Change {
                is_running: targets.contains_key(&partition),
                partition,
                current: it.replica_nodes.clone(),
                new,
            })
        });
        match planned.collect::<Result<Vec<_>, _>>() {
            Ok(planned) => changes.extend(planned),
            Err(failure) => report.fail(failure),
        }
    }
    changes.sort_by(|left, right| left.partition.cmp(&right.partition));
    Ok(changes)
}

impl Change {
    fn is_due(&self) -> bool {
        !self.is_running && self.new != self.current
    }
}

/// Submits the reassignments, even those that leave the replicas unchanged. If those were skipped, a topic that lost
/// replicas in a cluster recovery would automatically grow back to its old replication factor. Returns the rejected
/// partitions and adds them to `report`.
async fn submit(
    client: &Client,
    changes: &[Change],
    report: &mut Report,
) -> Result<BTreeSet<TopicPartition>, Failure> {
    let mut rejected = BTreeSet::new();
    let due: Vec<_> = changes.iter().filter(|it| !it.is_running).collect();
    for of_topic in due.chunk_by(|left, right| left.partition.topic == right.partition.topic) {
        let topic = &of_topic[0].partition.topic;
        let moves: Vec<_> =
            of_topic.iter().map(|it| (it.partition.partition, Some(it.new.clone()))).collect();
        let real: BTreeSet<_> = of_topic
            .iter()
            .filter(|change| change.is_due())
            .map(|change| change.partition.partition)
            .collect();
        let is_retriable = |code| ErrorCode::from_number(code).is_some_and(|it| it.is_retriable());
        for (index, code, message) in client
            .reassign(topic, &moves, alluvium_protocol::messages::alter_partition_reassignments::KEEP_PINNING)
            .await?
            .into_iter()
            .filter(|it| it.1 != 0 && (real.contains(&it.0) || is_retriable(it.1)))
        {
            let partition = TopicPartition { topic: Arc::clone(topic), partition: index };
            let item = partition.to_string();
            report.fail(kafka_failure(
                code,
                &item,
                &format!("{item} keeps its replicas"),
                message.as_deref(),
            ));
            rejected.insert(partition);
        }
    }
    Ok(rejected)
}

/// Waits until each partition has `factor` replicas, and is not being reassigned.
async fn wait_for(client: &Client, changes: &[Change], factor: usize) -> Result<(), Failure> {
    let wanted: BTreeSet<_> = changes.iter().map(|it| &it.partition).collect();
    let topics: BTreeSet<_> = wanted.iter().map(|partition| Arc::clone(&partition.topic)).collect();
    let topics: Vec<_> = topics.into_iter().collect();
    let mut reported = Instant::now();
    loop {
        // Metadata lists the new replicas as soon as a reassignment starts, so it cannot prove that the reassignment is
        // complete. After the metadata, also fetch the ongoing reassignments.
        let (metadata, running) = (client.metadata(Some(&topics)).await?, targets(client).await?);
        let mut left = 0;
        for topic in &metadata.topics {
            let name: Arc<str> = topic.name.as_deref().unwrap_or_default().into();
            if topic.error_code == ErrorCode::UnknownTopicOrPartition.number() {
                return Err(kafka_failure(topic.error_code, &name, &format!("topic '{name}'"), None));
            }
            for it in &topic.partitions {
                let partition = TopicPartition { topic: Arc::clone(&name), partition: it.partition_index };
                let is_complete = it.replica_nodes.len() == factor && !running.contains_key(&partition);
                left += usize::from(wanted.contains(&partition) && !is_complete);
            }
        }
        if left == 0 {
            return Ok(());
        }
        if reported.elapsed() >= REPORT_INTERVAL {
            reported = Instant::now();
            note(format!("waiting for {}; see 'alluvium cluster moves'", count_of(left, "partition")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

pub(super) async fn run(context: &Context, arguments: &ReplicationArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::left("CURRENT", "current"),
        Column::left("NEW", "new"),
        Column::left("RESULT", "result"),
    ];
    let mut report = Report::new("topic set-replication", &columns);
    let (topics, missing) = resolve_topics(&client, &arguments.topics).await?;
    for failure in missing {
        report.fail(failure);
    }
    let factor = usize::from(arguments.replication_factor.unsigned_abs());
    let mut changes = plan(&client, &topics, factor, &mut report).await?;
    let changed_topics: BTreeSet<_> = changes.iter().map(|change| &change.partition.topic).collect();
    for topic in changed_topics {
        warn_if_two_replicas(context, topic, arguments.replication_factor);
    }

    let mut reductions = Reductions::default();
    for change in changes.iter().filter(|change| change.is_due()) {
        reductions.add(&change.partition.topic, change.current.len(), change.new.len());
    }
    for line in reductions.preview() {
        warn(line);
    }

    let removed = changes.iter().filter(|it| it.is_due()).flat_map(|it| {
        let nodes = it.current.iter().filter(|node| !it.new.contains(node));
        nodes.map(|node| format!("{} on broker {node}", it.partition))
    });
    arguments.consent.confirm_deletion(removed.collect(), "replica").await?;
    if !arguments.consent.is_dry_run() {
        let rejected = submit(&client, &changes, &mut report).await?;
        changes.retain(|it| !rejected.contains(&it.partition));

        for (partition, reason) in waiting_moves(&client).await {
            if topics.contains(&partition.topic) {
                warn(format!("{partition} waits: {reason}"));
            }
        }
    }
    if arguments.wait && !changes.is_empty() {
        wait_for(&client, &changes, factor).await?;
    }
    for change in changes {
        let result = match (change.is_due(), change.is_running) {
            (false, false) => "unchanged",
            (true, _) if arguments.consent.is_dry_run() => "would be reassigned",
            _ if arguments.wait => "reassigned",
            _ => "reassigning",
        };
        report.row(json!({
            "topic": &*change.partition.topic,
            "partition": change.partition.partition,
            "current": change.current,
            "new": change.new,
            "result": result,
        }));
    }
    report.print(&context.terminal)
}
