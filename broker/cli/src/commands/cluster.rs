//! `alluvium cluster`: cluster status, broker administration and replica placement.

mod balance;
mod capacity;
mod compare;
mod config;
mod decommission;
mod definitions;
mod features;
mod health;
mod info;
mod maintenance;
pub(crate) mod moves;
mod node_state;
mod probe;
mod quorum;
mod recover;
pub(crate) mod redundancy;
mod release;
mod restart;
mod top;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_cli_connection::{context::Context, http::UrlArgs};
use alluvium_cli_terminal::error::CommandError;
use alluvium_client::{
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_formats::quantity;
use alluvium_protocol::{
    ErrorCode,
    messages::metadata::{MetadataPartition, MetadataResponse},
};
use clap::Subcommand;

pub use self::definitions::fuzz;

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the cluster ID, and the state and free disk space of each broker
    Info,
    /// Check the cluster, and whether it survives a lost broker or rack; exits with status 6 if a check fails
    Health(health::HealthArgs),
    /// Show how close each broker is to its limits, now and with a broker or a rack lost
    Capacity(UrlArgs),
    /// Measure the busiest users, clients, topics and partitions, and the traffic between racks
    Top(top::TopArgs),
    /// Restart the brokers one at a time, each with its installed binary
    Restart(restart::RestartArgs),
    /// Check without credentials that the broker in this container is ready; exits with status 1 if not
    Probe(probe::ProbeArgs),
    /// Show and change settings of running brokers
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Turn maintenance mode on or off; exits with status 6 if stopping the broker would interrupt writes
    Maintenance(maintenance::MaintenanceArgs),
    /// Move a broker's replicas to other brokers, then remove it from the cluster
    Decommission(decommission::DecommissionArgs),
    /// Assign partitions to brokers; the balancer leaves these assignments alone
    Reassign(moves::ReassignArgs),
    /// Let the balancer change explicit assignments again
    Release(release::ReleaseArgs),
    /// Recover partitions that have lost their majority by electing the best surviving replica
    Recover(recover::RecoverArgs),
    /// Show replica moves in progress, and those that wait for disk space
    Moves,
    /// Enable, disable or pause automatic replica balancing
    Balance(balance::BalanceArgs),
    /// Show the voters and observers of the metadata quorum
    Quorum,
    /// Show feature levels, or raise one when all brokers run the new version
    Features(features::FeaturesArgs),
    /// Print the topics, settings, ACLs, quotas, user names, queues and exchanges as TOML; also works with Kafka
    Export(definitions::Scope),
    /// Preview how the cluster differs from an exported file, and make the changes
    Apply(definitions::ApplyArgs),
    /// Check that this cluster has the records and groups of another; exits with status 6 if any are missing
    Compare(compare::CompareArgs),
}

impl ClusterCommand {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Info => "cluster info",
            Self::Health(_) => "cluster health",
            Self::Capacity(_) => "cluster capacity",
            Self::Top(_) => "cluster top",
            Self::Restart(_) => "cluster restart",
            Self::Probe(_) => "cluster probe",
            Self::Config(command) => command.name(),
            Self::Maintenance(_) => "cluster maintenance",
            Self::Decommission(_) => "cluster decommission",
            Self::Reassign(_) => "cluster reassign",
            Self::Release(_) => "cluster release",
            Self::Recover(_) => "cluster recover",
            Self::Moves => "cluster moves",
            Self::Balance(_) => "cluster balance",
            Self::Quorum => "cluster quorum",
            Self::Features(_) => "cluster features",
            Self::Export(_) => "cluster export",
            Self::Apply(_) => "cluster apply",
            Self::Compare(_) => "cluster compare",
        }
    }
}

pub(crate) async fn run(context: &Context, command: ClusterCommand) -> Result<Exit, CommandError> {
    match command {
        ClusterCommand::Info => info::run(context).await,
        ClusterCommand::Health(arguments) => health::run(context, &arguments).await,
        ClusterCommand::Capacity(urls) => capacity::run(context, &urls).await,
        ClusterCommand::Top(arguments) => top::run(context, &arguments).await,
        ClusterCommand::Restart(arguments) => restart::run(context, &arguments).await,
        ClusterCommand::Probe(arguments) => probe::run(context, &arguments).await,
        ClusterCommand::Config(command) => config::run(context, &command).await,
        ClusterCommand::Maintenance(arguments) => maintenance::run(context, &arguments).await,
        ClusterCommand::Decommission(arguments) => decommission::run(context, &arguments).await,
        ClusterCommand::Reassign(arguments) => moves::reassign(context, &arguments).await,
        ClusterCommand::Release(arguments) => release::run(context, &arguments).await,
        ClusterCommand::Recover(arguments) => recover::run(context, &arguments).await,
        ClusterCommand::Moves => moves::list(context).await,
        ClusterCommand::Balance(arguments) => balance::run(context, &arguments).await,
        ClusterCommand::Export(scope) => definitions::export(context, &scope).await,
        ClusterCommand::Apply(arguments) => definitions::apply(context, &arguments).await,
        ClusterCommand::Compare(arguments) => compare::run(context, &arguments).await,
        ClusterCommand::Quorum => quorum::run(context).await,
        ClusterCommand::Features(arguments) => features::run(context, &arguments).await,
    }
}

/// Base polling interval for `--watch` and `--wait`.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Parses the value of `--max-wait`.
fn parse_max_wait(text: &str) -> Result<Duration, String> {
    let millis = quantity::duration(text)?;
    Ok(Duration::from_millis(millis.unsigned_abs()))
}

/// Resolves `TOPIC[:PARTITION]` arguments to partition indexes, grouped by topic.
fn select_partitions(
    metadata: &MetadataResponse,
    arguments: &[String],
) -> Result<BTreeMap<String, BTreeSet<i32>>, Failure> {
    let mut selected: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
    for text in arguments {
        let (name, wanted_index) = parse_selector(text)?;

        let indexes: Vec<i32> = metadata
            .topics
            .iter()
            .filter(|topic| topic.name.as_deref() == Some(name))
            .flat_map(|topic| &topic.partitions)
            .map(|partition| partition.partition_index)
            .filter(|index| wanted_index.is_none_or(|wanted| wanted == *index))
            .collect();
        if indexes.is_empty() {
            let code = ErrorCode::UnknownTopicOrPartition.number();
            return Err(kafka_failure(code, text, &format!("'{text}'"), None));
        }

        selected.entry(name.to_owned()).or_default().extend(indexes);
    }
    Ok(selected)
}

/// Splits `TOPIC[:PARTITION]` into the topic's name and the partition's index.
fn parse_selector(text: &str) -> Result<(&str, Option<i32>), Failure> {
    let Some((name, index)) = text.split_once(':') else { return Ok((text, None)) };
    match index.parse() {
        Ok(index) => Ok((name, Some(index))),
        Err(_) => Err(Failure::usage(text, format!("'{text}' is not TOPIC or TOPIC:PARTITION"))),
    }
}

/// Iterates over all partitions, each with its `topic-index` name.
fn partitions(metadata: &MetadataResponse) -> impl Iterator<Item = (String, &MetadataPartition)> {
    metadata.topics.iter().flat_map(|topic| {
        let name = topic.name.as_deref().unwrap_or_default();
        topic
            .partitions
            .iter()
            .map(move |partition| (format!("{name}-{}", partition.partition_index), partition))
    })
}

/// The number of partitions that `broker` leads.
fn count_leaders(metadata: &MetadataResponse, broker: i32) -> usize {
    let partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
    partitions.filter(|partition| partition.leader_id == broker).count()
}
