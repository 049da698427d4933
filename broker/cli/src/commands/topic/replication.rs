//! `alluvium topic set-replication`: reassigns each partition of a topic to more or fewer brokers.

mod plan;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use alluvium_cli_connection::context::Context;
use alluvium_cli_terminal::{
    confirmation::Consent,
    error::CommandError,
    notice::{note, warn},
    output::{Column, Report, count_of},
};
use alluvium_client::{
    Client, TopicPartition,
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode,
    messages::{
        alter_partition_reassignments::KEEP_PINNING,
        metadata::{MetadataResponse, MetadataTopic},
    },
};
use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use self::plan::Planner;
use super::named::resolve_or_report;
use crate::commands::cluster::{moves::waiting_moves, redundancy::Reductions};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often `--wait` reports its progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

const COLUMNS: [Column; 5] = [
    Column::left("TOPIC", "topic"),
    Column::right("PARTITION", "partition"),
    Column::left("CURRENT", "current"),
    Column::left("NEW", "new"),
    Column::left("RESULT", "result"),
];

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

impl Change {
    /// Whether the command has to start a reassignment that alters the replicas.
    fn needs_reassignment(&self) -> bool {
        !self.is_running && self.new != self.current
    }

    fn result(&self, arguments: &ReplicationArgs) -> &'static str {
        if !self.needs_reassignment() && !self.is_running {
            "unchanged"
        } else if self.needs_reassignment() && arguments.consent.is_dry_run() {
            "would be reassigned"
        } else if arguments.wait {
            "reassigned"
        } else {
            "reassigning"
        }
    }
}

/// The target replicas of each reassignment in progress.
type Targets = BTreeMap<TopicPartition, Vec<i32>>;

pub(super) async fn run(context: &Context, arguments: &ReplicationArgs) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let mut report = Report::new("topic set-replication", &COLUMNS);
    let topics = resolve_or_report(&client, &arguments.topics, &mut report).await?;

    let factor = usize::from(arguments.replication_factor.unsigned_abs());
    let mut changes = plan(&client, &topics, factor, &mut report).await?;
    warn_of_risks(context, &changes, arguments.replication_factor);
    arguments.consent.confirm_deletion(removed_replicas(&changes), "replica").await?;

    if !arguments.consent.is_dry_run() {
        let rejected = submit(&client, &changes, &mut report).await?;
        changes.retain(|change| !rejected.contains(&change.partition));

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
        report.row(json!({
            "topic": &*change.partition.topic,
            "partition": change.partition.partition,
            "current": change.current,
            "new": change.new,
            "result": change.result(arguments),
        }));
    }
    report.print(&context.terminal)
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
    let targets = running_targets(client).await?;
    let metadata = client.metadata(None).await?;
    let mut planner = Planner::new(&metadata, eligible_brokers(client, &metadata).await?);
    let by_name: BTreeMap<_, _> =
        metadata.topics.iter().filter_map(|topic| Some((topic.name.as_deref()?, topic))).collect();

    let mut changes = Vec::new();
    for name in topics {
        let Some(topic) = by_name.get(&**name) else {
            report.fail(keeps_replicas(name, ErrorCode::UnknownTopicOrPartition, None));
            continue;
        };
        match plan_topic(&mut planner, name, topic, &targets, factor) {
            Ok(planned) => changes.extend(planned),
            Err(failure) => report.fail(failure),
        }
    }

    changes.sort_by(|left, right| left.partition.cmp(&right.partition));
    Ok(changes)
}

fn plan_topic(
    planner: &mut Planner,
    name: &Arc<str>,
    topic: &MetadataTopic,
    targets: &Targets,
    factor: usize,
) -> Result<Vec<Change>, Failure> {
    planner.begin(topic);

    let mut changes = Vec::new();
    for metadata in &topic.partitions {
        let partition = TopicPartition { topic: Arc::clone(name), partition: metadata.partition_index };
        let target = targets.get(&partition);
        let new = match target {
            Some(target) if target.len() == factor => target.clone(),
            Some(_) => {
                let reason = format!("{partition} is being reassigned");
                let failure = keeps_replicas(name, ErrorCode::ReassignmentInProgress, Some(&reason));
                return Err(failure.hint("alluvium cluster moves"));
            }
            None => planner.resize(metadata, factor).ok_or_else(|| {
                let reason = format!("fewer than {factor} brokers are up and can take replicas");
                keeps_replicas(name, ErrorCode::InvalidReplicationFactor, Some(&reason))
            })?,
        };
        changes.push(Change {
            partition,
            current: metadata.replica_nodes.clone(),
            new,
            is_running: target.is_some(),
        });
    }
    Ok(changes)
}

fn keeps_replicas(topic: &str, error: ErrorCode, reason: Option<&str>) -> Failure {
    kafka_failure(error.number(), topic, &format!("topic '{topic}' keeps its replicas"), reason)
}

/// The brokers that may get new replicas: they are up, and neither in maintenance nor being decommissioned.
async fn eligible_brokers(client: &Client, metadata: &MetadataResponse) -> Result<BTreeSet<i32>, Failure> {
    let mut eligible = BTreeSet::new();
    for broker in &metadata.brokers {
        let settings = client.broker_configs(broker.node_id).await?;
        let state = settings.iter().find(|setting| *setting.name == *"node.state");
        if state.and_then(|setting| setting.value.as_deref()).is_none_or(|state| state == "serves") {
            eligible.insert(broker.node_id);
        }
    }
    Ok(eligible)
}

async fn running_targets(client: &Client) -> Result<Targets, Failure> {
    let mut targets = Targets::new();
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

/// Warns of the topics that will tolerate fewer failures, or none.
fn warn_of_risks(context: &Context, changes: &[Change], factor: i16) {
    let topics: BTreeSet<_> = changes.iter().map(|change| &change.partition.topic).collect();
    for topic in topics {
        warn_if_two_replicas(context, topic, factor);
    }

    let mut reductions = Reductions::default();
    for change in changes.iter().filter(|change| change.needs_reassignment()) {
        reductions.add(&change.partition.topic, change.current.len(), change.new.len());
    }
    for line in reductions.preview() {
        warn(line);
    }
}

/// A line of the prompt for each replica that the changes delete.
fn removed_replicas(changes: &[Change]) -> Vec<String> {
    let mut removed = Vec::new();
    for change in changes.iter().filter(|change| change.needs_reassignment()) {
        for node in change.current.iter().filter(|node| !change.new.contains(node)) {
            removed.push(format!("{} on broker {node}", change.partition));
        }
    }
    removed
}

/// Submits the reassignments, even those that leave the replicas unchanged. If those were skipped, a topic that lost
/// replicas in a cluster recovery would automatically grow back to its old replication factor. Returns the rejected
/// partitions and adds them to `report`.
async fn submit(
    client: &Client,
    changes: &[Change],
    report: &mut Report,
) -> Result<BTreeSet<TopicPartition>, Failure> {
    let to_submit: Vec<_> = changes.iter().filter(|change| !change.is_running).collect();

    let mut rejected = BTreeSet::new();
    for of_topic in to_submit.chunk_by(|left, right| left.partition.topic == right.partition.topic) {
        let topic = &of_topic[0].partition.topic;
        let moves: Vec<_> =
            of_topic.iter().map(|change| (change.partition.partition, Some(change.new.clone()))).collect();
        let changing: BTreeSet<_> = of_topic
            .iter()
            .filter(|change| change.needs_reassignment())
            .map(|change| change.partition.partition)
            .collect();

        // `KEEP_PINNING` does not change whether the balancer may move these partitions.
        for (index, code, message) in client.reassign(topic, &moves, KEEP_PINNING).await? {
            // For a partition that keeps its replicas anyway, only an error that a retry can resolve is a failure.
            let is_retriable = ErrorCode::from_number(code).is_some_and(|error| error.is_retriable());
            let is_rejected = code != 0 && (changing.contains(&index) || is_retriable);
            if !is_rejected {
                continue;
            }

            let partition = TopicPartition { topic: Arc::clone(topic), partition: index };
            let item = partition.to_string();
            let what = format!("{item} keeps its replicas");
            report.fail(kafka_failure(code, &item, &what, message.as_deref()));
            rejected.insert(partition);
        }
    }
    Ok(rejected)
}

/// Waits until each partition has `factor` replicas, and is not being reassigned.
async fn wait_for(client: &Client, changes: &[Change], factor: usize) -> Result<(), Failure> {
    let wanted: BTreeSet<_> = changes.iter().map(|change| &change.partition).collect();
    let mut topics: Vec<_> = wanted.iter().map(|partition| Arc::clone(&partition.topic)).collect();
    topics.dedup();

    let mut last_reported = Instant::now();
    loop {
        let unfinished = count_unfinished(client, &topics, &wanted, factor).await?;
        if unfinished == 0 {
            return Ok(());
        }

        if last_reported.elapsed() >= REPORT_INTERVAL {
            last_reported = Instant::now();
            note(format!("waiting for {}; see 'alluvium cluster moves'", count_of(unfinished, "partition")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// How many of the `wanted` partitions of `topics` are being reassigned, or do not have `factor` replicas.
async fn count_unfinished(
    client: &Client,
    topics: &[Arc<str>],
    wanted: &BTreeSet<&TopicPartition>,
    factor: usize,
) -> Result<usize, Failure> {
    // Metadata lists the new replicas as soon as a reassignment starts, so it cannot prove that the reassignment is
    // complete. After the metadata, also fetch the ongoing reassignments.
    let metadata = client.metadata(Some(topics)).await?;
    let running = running_targets(client).await?;

    let mut unfinished = 0;
    for topic in &metadata.topics {
        let name: Arc<str> = topic.name.as_deref().unwrap_or_default().into();
        if topic.error_code == ErrorCode::UnknownTopicOrPartition.number() {
            return Err(kafka_failure(topic.error_code, &name, &format!("topic '{name}'"), None));
        }

        for current in &topic.partitions {
            let partition = TopicPartition { topic: Arc::clone(&name), partition: current.partition_index };
            let is_complete = current.replica_nodes.len() == factor && !running.contains_key(&partition);
            if wanted.contains(&partition) && !is_complete {
                unfinished += 1;
            }
        }
    }
    Ok(unfinished)
}
