//! `alluvium cluster`: the brokers there are, and whether all is well. `nodes` changes what they are there for.

mod config;
mod decommission;
mod nodes;
mod recover;
mod release;
mod status;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_client::{
    connection::answered,
    failure::{Exit, Failure},
};
use alluvium_protocol::{
    ErrorCode,
    messages::metadata::{MetadataPartition, MetadataResponse},
};
use clap::Subcommand;

use super::Context;
use crate::cli::error::CommandError;

#[derive(Subcommand)]
pub(super) enum ClusterCommand {
    /// Show the cluster's id, and its brokers with their states
    Info,
    /// Check brokers, the controller and partitions; exits with status 6 if a check fails
    Health(status::HealthArgs),
    /// Show and change settings of running brokers
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Have a broker lead nothing for a while, or serve as before
    Maintenance(nodes::MaintenanceArgs),
    /// Take a broker out of the cluster once other brokers have its replicas
    Decommission(decommission::DecommissionArgs),
    /// Assign partitions to brokers; the balancer leaves these assignments alone
    Reassign(nodes::ReassignArgs),
    /// Let the balancer change explicit assignments again
    Release(release::ReleaseArgs),
    /// Continue partitions that have lost their majority from their best surviving replicas
    Recover(recover::RecoverArgs),
    /// Show which replicas come and go
    Moves,
    /// Have replicas move by themselves, or stop that
    Balance(nodes::BalanceArgs),
    /// Show who votes about the metadata
    Quorum,
    /// Show feature levels, or raise one when all brokers run the new version
    Features(nodes::FeaturesArgs),
}

impl ClusterCommand {
    /// The command's name in output.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Info => "cluster info",
            Self::Health(_) => "cluster health",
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
        }
    }
}

pub(super) async fn run(context: &Context, command: ClusterCommand) -> Result<Exit, CommandError> {
    match command {
        ClusterCommand::Info => status::info(context).await,
        ClusterCommand::Health(arguments) => status::health(context, &arguments).await,
        ClusterCommand::Config(command) => config::run(context, &command).await,
        ClusterCommand::Maintenance(arguments) => nodes::maintenance(context, &arguments).await,
        ClusterCommand::Decommission(arguments) => decommission::run(context, &arguments).await,
        ClusterCommand::Reassign(arguments) => nodes::reassign(context, &arguments).await,
        ClusterCommand::Release(arguments) => release::run(context, &arguments).await,
        ClusterCommand::Recover(arguments) => recover::run(context, &arguments).await,
        ClusterCommand::Moves => nodes::moves(context).await,
        ClusterCommand::Balance(arguments) => nodes::balance(context, &arguments).await,
        ClusterCommand::Quorum => nodes::quorum(context).await,
        ClusterCommand::Features(arguments) => nodes::features(context, &arguments).await,
    }
}

/// How often the state is looked at again.
const AGAIN: Duration = Duration::from_secs(2);

/// The partitions that arguments of the form `TOPIC[:PARTITION]` name, by topic.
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
            return Err(answered(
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

/// All partitions, each with its name.
fn partitions(response: &MetadataResponse) -> impl Iterator<Item = (String, &MetadataPartition)> {
    response.topics.iter().flat_map(|topic| {
        let name = topic.name.as_deref().unwrap_or_default();
        topic.partitions.iter().map(move |it| (format!("{name}-{}", it.partition_index), it))
    })
}
