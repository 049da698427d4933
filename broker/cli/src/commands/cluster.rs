//! `alluvium cluster`: cluster status, broker administration and replica placement.

mod capacity;
mod compare;
mod config;
mod decommission;
mod definitions;
mod maintenance;
pub(crate) mod moves;
mod nodes;
mod probe;
mod recover;
pub(crate) mod redundancy;
mod release;
mod restart;
mod status;
mod top;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_client::{
    connection::kafka_failure,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode,
    messages::metadata::{MetadataPartition, MetadataResponse},
};
use clap::Subcommand;

pub use self::definitions::fuzz;
use crate::{Context, connection::http::UrlArgs, terminal::error::CommandError};

#[derive(Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the cluster ID, and the state and free disk space of each broker
    Info,
    /// Check the cluster, and whether it survives a lost broker or rack; exits with status 6 if a check fails
    Health(status::HealthArgs),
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
    Balance(nodes::BalanceArgs),
    /// Show the voters and observers of the metadata quorum
    Quorum,
    /// Show feature levels, or raise one when all brokers run the new version
    Features(nodes::FeaturesArgs),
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
        ClusterCommand::Info => status::info(context).await,
        ClusterCommand::Health(arguments) => status::health(context, &arguments).await,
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
        ClusterCommand::Balance(arguments) => nodes::balance(context, &arguments).await,
        ClusterCommand::Export(scope) => definitions::export(context, &scope).await,
        ClusterCommand::Apply(arguments) => definitions::apply(context, &arguments).await,
        ClusterCommand::Compare(arguments) => compare::run(context, &arguments).await,
        ClusterCommand::Quorum => nodes::quorum(context).await,
        ClusterCommand::Features(arguments) => nodes::features(context, &arguments).await,
    }
}

/// Base polling interval for `--watch` and `--wait`.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Resolves `TOPIC[:PARTITION]` arguments to partition indexes, grouped by topic.
fn selected(
    response: &MetadataResponse,
    arguments: &[String],
) -> Result<BTreeMap<String, BTreeSet<i32>>, Failure> {
    let mut selected: BTreeMap<String, BTreeSet<i32>> = BTreeMap::new();
    for text in arguments {
        let (name, index) =
            text.split_once(':').map_or((&**text, None), |(name, index)| (name, Some(index.parse::<i32>())));
        let index = index
            .transpose()
            .map_err(|_| Failure::usage(text, format!("'{text}' is not TOPIC or TOPIC:PARTITION")))?;
        let topic = response.topics.iter().filter(|it| it.name.as_deref() == Some(name));
        let indexes = topic.flat_map(|it| &it.partitions).map(|it| it.partition_index);
        let indexes: Vec<i32> = indexes.filter(|it| index.is_none_or(|index| index == *it)).collect();
        if indexes.is_empty() {
            return Err(kafka_failure(
                ErrorCode::UnknownTopicOrPartition.number(),
                text,
                &format!("'{text}'"),
                None,
            ));
        }
        selected.entry(name.to_owned()).or_default().extend(indexes);
    }
    Ok(selected)
}

/// Iterates over all partitions, each with its `topic-index` name.
fn partitions(response: &MetadataResponse) -> impl Iterator<Item = (String, &MetadataPartition)> {
    response.topics.iter().flat_map(|topic| {
        let name = topic.name.as_deref().unwrap_or_default();
        topic.partitions.iter().map(move |it| (format!("{name}-{}", it.partition_index), it))
    })
}
