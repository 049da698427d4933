//! `alluvium recover`: offline recovery after a majority of the cluster is lost. The preview runs the full recovery on
//! an overlay disk that discards writes.

use std::sync::Arc;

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
use alluvium_security::tls::Tls;
use alluvium_service::{
    broker::node_options,
    clock::{Clock, entropy},
    limits::Limits,
    metrics,
    startup::{peer_encryption, tier_options},
};
use clap::Args;
use log_store::{
    data_directory::identity,
    disk::{Disk, RealDisk, overlay::OverlayDisk},
};
use prometheus::IntGauge;
use replication::{
    NodeOptions, PeerEncryption,
    metadata::BrokerInfo,
    recover::{self, Outcome, Recovery, new_cluster_id, recover},
};
use serde_json::json;

use crate::doctor::{DirectoryArgs, load_with, restore_ownership};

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
    let config =
        load_with(&arguments.directory, &[("--certs", "certs.dir", &arguments.certs)], &arguments.set)?;
    let data = config.data_dir.display().to_string();
    let failed = |error: &dyn std::fmt::Display| {
        Failure::local(Exit::Failed, "NOT_RECOVERED", &data, error.to_string())
    };
    let Some(meta) = identity(&RealDisk, &config.data_dir).map_err(|error| failed(&error))? else {
        return Err(Failure::usage(
            "--data-dir",
            format!("{data} is not a data directory: it has no meta.toml"),
        )
        .into());
    };
    if arguments.new_cluster == Some(None) && arguments.survivors.len() > 1 {
        return Err(Failure::usage(
            "--new-cluster",
            "several survivors need the same new ID: give each --new-cluster=ID",
        )
        .into());
    }
    let new_cluster = arguments.new_cluster.clone().map(|id| id.unwrap_or_else(|| new_cluster_id(entropy)));
    let recovery = |is_preview| Recovery {
        survivors: arguments.survivors.clone(),
        new_cluster: new_cluster.clone(),
        ignores_bucket: arguments.ignore_bucket,
        is_preview,
    };
    let recover_on = async |disk: Arc<dyn Disk>, recovery: &Recovery| {
        let options = offline_options(&config, meta.node_id, disk, !recovery.ignores_bucket);
        recover(options.map_err(|error| failed(&error))?, recovery).await.map_err(|error| failed(&error))
    };
    let mut result = recover_on(Arc::new(OverlayDisk::scratch()), &recovery(true)).await?;
    let recovery = recovery(false);
    if !result.has_changed {
        note("nothing to do: this node can start without any lost node");
        return report(&result).print(&context.terminal);
    }
    if !result.is_new_cluster {
        let tls = peer_tls(&config).map_err(|error| failed(&error))?;
        let warnings = result.check_others_are_down(tls).await.map_err(|error| failed(&error))?;
        for warning in warnings {
            warn(warning);
        }
    }
    for line in preview(meta.node_id, config.has_bucket(), &recovery, &result) {
        note(line);
    }
    if let Some(loss) = &result.known_loss {
        warn(format!(
            "{loss}. Any partition with a replica here may lack acknowledged records, even if a preview on another node or of 'cluster recover' \
             shows LOSS none. If another survivor has the same partitions, recover without this node, and start it on an empty directory"
        ));
    }
    if arguments.consent.allows("Recover", vec![data.clone()], "directory").await? {
        result = recover_on(Arc::new(RealDisk), &recovery).await?;
        for folder in [Some(&config.data_dir), config.wal_dir.as_ref()].into_iter().flatten() {
            restore_ownership(folder).map_err(|error| failed(&error))?;
        }
        note(match recovery.survivors.first().filter(|first| **first != meta.node_id) {
            Some(first) => format!("recovered: start it with node {first} among its seeds"),
            None if recovery.survivors.len() > 1 => format!(
                "recovered: it belongs to cluster {}. Run the same command, with --survivors {} in this order, on each other survivor. Then \
                 start them all, and run 'alluvium cluster recover --all' and 'alluvium transaction abort-hanging'",
                result.cluster_id,
                recovery.survivors.iter().map(i32::to_string).collect::<Vec<_>>().join(",")
            ),
            None => format!(
                "recovered: it belongs to cluster {}. Start it, and run 'alluvium transaction abort-hanging'",
                result.cluster_id
            ),
        });
    }
    report(&result).print(&context.terminal)
}

/// Options for opening a node only for recovery, with no listeners or peer connections.
pub(crate) fn offline_options(
    config: &Config,
    node_id: i32,
    disk: Arc<dyn Disk>,
    uses_bucket: bool,
) -> Result<NodeOptions, String> {
    let fsync_seconds = metrics::fsync_seconds().map_err(|error| error.to_string())?;
    let limits = Limits::raise();
    let tier = if uses_bucket { tier_options(config, &limits)? } else { None };
    let options = node_options(config, disk, &Clock::system(), &[], |_| {}, &limits, fsync_seconds);
    Ok(NodeOptions {
        broker: BrokerInfo { id: node_id, ..options.broker },
        cluster_id: None,
        tier,
        ..options
    })
}

pub(crate) fn peer_tls(config: &Config) -> Result<Option<Arc<dyn PeerEncryption>>, String> {
    let Some(settings) = &config.security.peer_tls else { return Ok(None) };
    let expiry = IntGauge::new("expiry", "unused").map_err(|error| error.to_string())?;
    let tls = Tls::start(settings, config.peer_audience(), expiry, &tokio::runtime::Handle::current())?;
    Ok(Some(peer_encryption(tls, config.security.is_peer_tls_required)))
}

/// Describes what the recovery will do and what may be lost, as notes for the user.
fn preview(node: i32, has_bucket: bool, recovery: &Recovery, result: &recover::Report) -> Vec<String> {
    let end = result
        .metadata_end
        .map_or("is empty".to_owned(), |end| format!("ends at epoch {}, entry {}", end.term, end.index));
    let mut lines = vec![match recovery.survivors.first().filter(|first| **first != node) {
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
    let lost = result.lost.iter().map(i32::to_string).collect::<Vec<_>>().join(", ");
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
    for (outcome, words) in [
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
        let count = result.partitions.iter().filter(|it| it.outcome == outcome).count();
        lines.extend((count > 0).then(|| format!("{} {words}", count_of(count, "partition"))));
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
    for it in &result.partitions {
        let (loss, state) = match it.outcome {
            Outcome::Served | Outcome::FromBucket => ("possible", "online"),
            Outcome::Complete | Outcome::KeepsMajority
                if result.known_loss.is_some() && it.end_offset.is_some() =>
            {
                ("possible", "online")
            }
            Outcome::Complete | Outcome::KeepsMajority => ("none", "online"),
            Outcome::NeedsElection => ("possible", "offline"),
            Outcome::Empty => ("all", "online"),
            Outcome::Corrupt => ("possible", "corrupt"),
        };
        report.row(json!({ "topic": &*it.topic, "partition": it.partition, "end_offset": it.end_offset, "loss": loss, "state": state }));
    }
    report
}
