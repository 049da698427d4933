//! `alluvium cluster`: the brokers there are, and whether all is well. `nodes` changes what they are there for.

mod config;
mod decommission;
mod nodes;

use std::{collections::BTreeSet, time::Duration};

use clap::{Args, Subcommand};
use serde_json::json;

use super::{
    Context,
    client::Client,
    failure::{CommandError, Exit},
    output::{Column, Report},
};
use crate::protocol::messages::metadata::{MetadataPartition, MetadataResponse};

#[derive(Subcommand)]
pub(super) enum ClusterCommand {
    /// Show the cluster's id and its brokers
    Info,
    /// Show whether all brokers are there, and all partitions have leaders and replicas; ends with 6 if not
    Health(HealthArgs),
    /// Show and change settings of running brokers
    #[command(subcommand)]
    Config(config::ConfigCommand),
    /// Have a broker lead nothing for a while, or serve as before
    Maintenance(nodes::MaintenanceArgs),
    /// Take a broker out of the cluster once other brokers have its replicas
    Decommission(decommission::DecommissionArgs),
    /// Say on which brokers partitions are to have their replicas
    Reassign(nodes::ReassignArgs),
    /// Show which replicas come and go
    Moves,
    /// Have replicas move by themselves, or stop that
    Balance(nodes::BalanceArgs),
    /// Show who votes about the metadata
    Quorum,
    /// Show feature levels, or raise one when all brokers run the new version
    Features(nodes::FeaturesArgs),
}

#[derive(Args)]
pub(super) struct HealthArgs {
    /// Show it again every two seconds until interrupted
    #[arg(short, long)]
    watch: bool,
    /// Wait until all is well
    #[arg(long, conflicts_with = "watch")]
    wait: bool,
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
            Self::Moves => "cluster moves",
            Self::Balance(_) => "cluster balance",
            Self::Quorum => "cluster quorum",
            Self::Features(_) => "cluster features",
        }
    }
}

pub(super) async fn run(context: &Context, command: ClusterCommand) -> Result<Exit, CommandError> {
    match command {
        ClusterCommand::Info => info(context).await,
        ClusterCommand::Health(arguments) => health(context, &arguments).await,
        ClusterCommand::Config(command) => config::run(context, &command).await,
        ClusterCommand::Maintenance(arguments) => nodes::maintenance(context, &arguments).await,
        ClusterCommand::Decommission(arguments) => decommission::run(context, &arguments).await,
        ClusterCommand::Reassign(arguments) => nodes::reassign(context, &arguments).await,
        ClusterCommand::Moves => nodes::moves(context).await,
        ClusterCommand::Balance(arguments) => nodes::balance(context, &arguments).await,
        ClusterCommand::Quorum => nodes::quorum(context).await,
        ClusterCommand::Features(arguments) => nodes::features(context, &arguments).await,
    }
}

/// How often the state is looked at again.
const AGAIN: Duration = Duration::from_secs(2);

async fn health(context: &Context, arguments: &HealthArgs) -> Result<Exit, CommandError> {
    loop {
        let checked = match Client::connect(&context.settings).await {
            Ok(client) => client.metadata(None).await,
            Err(failure) => Err(failure),
        };
        let report = match checked {
            Ok(response) => checks(&response),
            Err(_) if arguments.wait => {
                tokio::time::sleep(AGAIN / 4).await;
                continue;
            }
            Err(failure) => return Err(failure.into()),
        };
        let is_well = report.1;
        if arguments.wait && !is_well {
            tokio::time::sleep(AGAIN / 4).await;
            continue;
        }
        let printed = report.0.print(&context.terminal)?;
        if !arguments.watch {
            return Ok(if is_well { printed } else { Exit::Unhealthy });
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// What is looked at, one row each, and whether all of it is well.
fn checks(response: &MetadataResponse) -> (Report, bool) {
    let mut report = Report::new(
        "cluster health",
        &[
            Column::left("CHECK", "check"),
            Column::left("WELL", "well"),
            Column::right("WRONG", "wrong"),
            Column::left("WHICH", "which"),
        ],
    );
    let living: BTreeSet<i32> = response.brokers.iter().map(|broker| broker.node_id).collect();
    let missing: BTreeSet<i32> = partitions(response)
        .flat_map(|(_, partition)| partition.replica_nodes.iter().copied())
        .filter(|node| !living.contains(node))
        .collect();
    let named = |wrong: &dyn Fn(&MetadataPartition) -> bool| -> Vec<String> {
        partitions(response).filter(|(_, partition)| wrong(partition)).map(|(name, _)| name).collect()
    };
    let rows = [
        ("brokers that answer", missing.iter().map(i32::to_string).collect()),
        ("partitions with a leader", named(&|partition| partition.leader_id < 0)),
        (
            "partitions with all replicas in sync",
            named(&|partition| partition.isr_nodes.len() < partition.replica_nodes.len()),
        ),
    ];
    let is_well = rows.iter().all(|(_, wrong)| wrong.is_empty());
    for (check, wrong) in rows {
        let more = wrong.len().saturating_sub(NAMED);
        let mut which = wrong.iter().take(NAMED).cloned().collect::<Vec<_>>().join(", ");
        if more > 0 {
            which.push_str(&format!(" and {more} more"));
        }
        report.row(json!({ "check": check, "well": wrong.is_empty(), "wrong": wrong.len(), "which": which }));
    }
    (report, is_well)
}

/// Most partitions that a check names.
const NAMED: usize = 5;

async fn info(context: &Context) -> Result<Exit, CommandError> {
    let client = Client::connect(&context.settings).await?;
    let response = client.metadata(None).await?;
    let mut report = Report::new(
        "cluster info",
        &[
            Column::right("BROKER", "broker"),
            Column::left("ADDRESS", "address"),
            Column::left("CONTROLLER", "controller"),
            Column::right("LEADS", "leads"),
            Column::left("CLUSTER-ID", "cluster_id"),
            Column::left("RACK", "rack").wide(),
        ],
    );
    let mut brokers = response.brokers;
    brokers.sort_by_key(|broker| broker.node_id);
    for broker in brokers {
        let leads = response
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .filter(|partition| partition.leader_id == broker.node_id)
            .count();
        report.row(json!({
            "broker": broker.node_id,
            "address": format!("{}:{}", super::client::bracketed(&broker.host), broker.port),
            "controller": broker.node_id == response.controller_id,
            "leads": leads,
            "cluster_id": response.cluster_id.as_deref(),
            "rack": broker.rack.as_deref(),
        }));
    }
    report.print(&context.terminal)
}

/// All partitions, each with its name.
fn partitions(response: &MetadataResponse) -> impl Iterator<Item = (String, &MetadataPartition)> {
    response.topics.iter().flat_map(|topic| {
        let name = topic.name.as_deref().unwrap_or_default();
        topic.partitions.iter().map(move |it| (format!("{name}-{}", it.partition_index), it))
    })
}
