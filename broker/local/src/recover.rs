//! `alluvium recover`: offline recovery after a majority of the cluster is lost. It runs on each *survivor*, a node that is
//! left. A preview comes first, which runs the full recovery on an overlay disk that discards writes.

use std::{fmt::Display, sync::Arc};

use alluvium_cli::{
    connection::context::Context,
    terminal::{
        confirmation::Consent,
        error::CommandError,
        notice::{note, warn},
        output::{Column, Report, count_of},
    },
};
use alluvium_client::failure::{Exit, Failure};
use alluvium_config::{Config, check_cluster_id};
use alluvium_service::clock::entropy;
use clap::Args;
use log_store::{
    data_directory::identity,
    disk::{Disk, RealDisk, overlay::OverlayDisk},
};
use replication::{
    NodeId,
    recover::{self, Outcome, Recovery, new_cluster_id, recover},
};
use serde_json::json;

use crate::offline::{
    DirectoryArgs, directories, load_config, not_a_data_directory, offline_options, peer_tls,
    restore_ownership,
};

#[derive(Args)]
#[command(
    after_help = "After recovery, the node serves its topics, offsets and users as a single-node cluster; new nodes join it as \
     usual. The lost nodes must stay off. With several survivors, stop all of them and run the same command with \
     --survivors on each."
)]
pub(crate) struct RecoverArgs {
    #[command(flatten)]
    directory: DirectoryArgs,
    /// IDs of all surviving nodes; the first one's metadata is used [default: only this node]
    #[arg(long, value_name = "ID,..", value_delimiter = ',')]
    survivors: Vec<i32>,
    /// Give the cluster a new ID, so that a restored backup can run beside the cluster that it came from. Several survivors need the same ID
    /// [default: a random one]
    #[arg(long, value_name = "ID", require_equals = true, value_parser = parse_cluster_id)]
    new_cluster: Option<Option<String>>,
    /// Do not look for later records in the bucket, because it is unreachable
    #[arg(long)]
    ignore_bucket: bool,
    /// The node's certificates, if it runs with --certs
    #[arg(long, value_name = "DIR")]
    certs: Option<String>,
    /// Set a server setting, such as remote.log.storage.url; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    #[command(flatten)]
    consent: Consent,
}

fn parse_cluster_id(id: &str) -> Result<String, &'static str> {
    if id.is_empty() {
        return Err("the cluster ID is empty");
    }
    check_cluster_id(id).map(|()| id.to_owned())
}

pub(crate) async fn run(context: &Context, arguments: &RecoverArgs) -> Result<Exit, CommandError> {
    let flags = [("--certs", "certs.dir", &arguments.certs)];
    let config = load_config(&arguments.directory, &flags, &arguments.set)?;
    let meta = identity(&RealDisk, &config.data_dir).map_err(|error| not_recovered(&config, error))?;
    let node_id = NodeId(meta.ok_or_else(|| not_a_data_directory(&config))?.node_id);

    let mut recovery = Recovery {
        survivors: arguments.survivors.iter().copied().map(NodeId).collect(),
        new_cluster: chosen_cluster_id(arguments)?,
        ignores_bucket: arguments.ignore_bucket,
        is_preview: true,
    };
    let mut result = recover_on(Arc::new(OverlayDisk::scratch()), &config, node_id, &recovery).await?;
    if !result.has_changed {
        note("nothing to do: this node can start without any lost node");
        return report(&result).print(&context.terminal);
    }

    if !result.is_new_cluster {
        let tls = peer_tls(&config).map_err(|error| not_recovered(&config, error))?;
        let warnings =
            result.check_others_are_down(tls).await.map_err(|error| not_recovered(&config, error))?;
        for warning in warnings {
            warn(warning);
        }
    }
    for line in preview(node_id, config.has_bucket(), &recovery, &result) {
        note(line);
    }
    if let Some(loss) = &result.known_loss {
        warn(format!(
            "{loss}. Any partition with a replica here may lack acknowledged records, even if a preview on another node or of 'cluster recover' \
             shows LOSS none. If another survivor has the same partitions, recover without this node, and start it on an empty directory"
        ));
    }

    let directory = config.data_dir.display().to_string();
    if arguments.consent.allows("Recover", vec![directory], "directory").await? {
        recovery.is_preview = false;
        result = recover_on(Arc::new(RealDisk), &config, node_id, &recovery).await?;
        for folder in directories(&config) {
            restore_ownership(folder).map_err(|error| not_recovered(&config, error))?;
        }
        note(next_steps(node_id, &recovery, &result));
    }
    report(&result).print(&context.terminal)
}

/// The ID that `--new-cluster` asks for.
fn chosen_cluster_id(arguments: &RecoverArgs) -> Result<Option<String>, Failure> {
    match &arguments.new_cluster {
        None => Ok(None),
        Some(Some(id)) => Ok(Some(id.clone())),
        Some(None) if arguments.survivors.len() > 1 => {
            let message = "several survivors need the same new ID: give each --new-cluster=ID";
            Err(Failure::usage("--new-cluster", message))
        }
        Some(None) => Ok(Some(new_cluster_id(entropy))),
    }
}

async fn recover_on(
    disk: Arc<dyn Disk>,
    config: &Config,
    node_id: NodeId,
    recovery: &Recovery,
) -> Result<recover::Report, Failure> {
    let uses_bucket = !recovery.ignores_bucket;
    let options =
        offline_options(config, node_id, disk, uses_bucket).map_err(|error| not_recovered(config, error))?;

    recover(options, recovery).await.map_err(|error| not_recovered(config, error))
}

fn not_recovered(config: &Config, error: impl Display) -> Failure {
    Failure::local(Exit::Failed, "NOT_RECOVERED", config.data_dir.display().to_string(), error.to_string())
}

/// The other survivor whose metadata this node takes; `None` if it keeps its own.
fn metadata_source(node_id: NodeId, recovery: &Recovery) -> Option<NodeId> {
    recovery.survivors.first().copied().filter(|first| *first != node_id)
}

fn next_steps(node_id: NodeId, recovery: &Recovery, result: &recover::Report) -> String {
    if let Some(first) = metadata_source(node_id, recovery) {
        return format!("recovered: start it with node {first} among its seeds");
    }

    let cluster_id = &result.cluster_id;
    if recovery.survivors.len() <= 1 {
        return format!(
            "recovered: it belongs to cluster {cluster_id}. Start it, and run 'alluvium transaction abort-hanging'"
        );
    }

    let survivors = recovery.survivors.iter().map(NodeId::to_string).collect::<Vec<_>>().join(",");
    format!(
        "recovered: it belongs to cluster {cluster_id}. Run the same command, with --survivors {survivors} in this order, on each other survivor. Then \
         start them all, and run 'alluvium cluster recover --all' and 'alluvium transaction abort-hanging'"
    )
}

/// Describes what the recovery will do and what may be lost, as notes for the user.
fn preview(node: NodeId, has_bucket: bool, recovery: &Recovery, result: &recover::Report) -> Vec<String> {
    let end = result
        .metadata_end
        .map_or("is empty".to_owned(), |end| format!("ends at epoch {}, entry {}", end.term, end.index));
    let mut lines = vec![match metadata_source(node, recovery) {
        Some(first) => {
            format!(
                "node {node} takes the metadata of node {first}; its own {end}. It keeps the replicas that this metadata assigns to it. If its \
                 own is newer, later topics and moved replicas are set aside in unclaimed/, and are not served"
            )
        }
        None => format!(
            "node {node} becomes the controller. Its metadata {end}; later changes of topics, users and settings are lost"
        ),
    }];
    if has_bucket && !recovery.ignores_bucket && !result.is_new_cluster {
        lines.push("later topics, partitions and topic settings that the bucket has are kept".to_owned());
    }

    let lost = result.lost.iter().map(NodeId::to_string).collect::<Vec<_>>().join(", ");
    if result.is_new_cluster {
        lines.push("the cluster gets a new ID, and no node of the old one can connect to it".to_owned());
    } else if !lost.is_empty() {
        lines.push(format!(
            "the lost nodes ({lost}) are removed, and must stay off: together they could still serve clients"
        ));
    }
    if !lost.is_empty() {
        lines.push("topics with min.insync.replicas above 1 reject acks=all until they have enough replicas again, or it is lowered".to_owned());
    }

    for (outcome, consequence) in [
        (Outcome::Served, "may lack the last acknowledged records"),
        (
            Outcome::FromBucket,
            "will continue after the last record in the bucket, which has records that no survivor has",
        ),
        (
            Outcome::Empty,
            "will start EMPTY: no survivor has a replica. Other survivors are named with --survivors",
        ),
        (
            Outcome::NeedsElection,
            "will stay offline until 'alluvium cluster recover --all', once all survivors run",
        ),
        (Outcome::Corrupt, "will stay offline: see 'alluvium doctor'"),
    ] {
        let count = result.partitions.iter().filter(|partition| partition.outcome == outcome).count();
        if count > 0 {
            lines.push(format!("{} {consequence}", count_of(count, "partition")));
        }
    }
    lines
}

fn report(result: &recover::Report) -> Report {
    let columns = [
        Column::left("TOPIC", "topic"),
        Column::right("PARTITION", "partition"),
        Column::right("END", "end_offset"),
        Column::left("LOSS", "loss"),
        Column::left("STATE", "state"),
    ];
    let mut report = Report::new("recover", &columns);

    for partition in &result.partitions {
        let (loss, state) = match partition.outcome {
            // Only lost replicas may have had the last records.
            Outcome::Served | Outcome::FromBucket => ("possible", "online"),
            // A peer has reported that this node lost acknowledged records, and the partition has a replica here.
            Outcome::Complete | Outcome::KeepsMajority
                if result.known_loss.is_some() && partition.end_offset.is_some() =>
            {
                ("possible", "online")
            }
            Outcome::Complete | Outcome::KeepsMajority => ("none", "online"),
            Outcome::NeedsElection => ("possible", "offline"),
            Outcome::Empty => ("all", "online"),
            Outcome::Corrupt => ("possible", "corrupt"),
        };

        report.row(json!({
            "topic": &*partition.topic,
            "partition": partition.partition,
            "end_offset": partition.end_offset,
            "loss": loss,
            "state": state,
        }));
    }
    report
}
