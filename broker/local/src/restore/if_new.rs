//! `restore --if-new-cluster`: restores only where the nodes would otherwise bootstrap an empty cluster.

use alluvium_cli::terminal::notice::note;
use alluvium_config::Config;
use log_store::{
    data_directory::{RESTORING, identity},
    disk::RealDisk,
};
use replication::restore::seeds::{Member, find_member};

use crate::offline::peer_tls;

/// Why this node needs no restore; `None` if it does. Does not contact the bucket.
pub(super) async fn reason_to_skip(config: &Config) -> Result<Option<String>, String> {
    let directory = &config.data_dir;
    // A restore keeps the file `RESTORING` until it is complete.
    let was_interrupted = directory.join(RESTORING).exists();
    if !was_interrupted && identity(&RealDisk, directory).map_err(|error| error.to_string())?.is_some() {
        return Ok(Some(format!("{} is the data directory of a node already", directory.display())));
    }

    let Some(peers) = &config.peers else { return Ok(None) };
    let Some((first, others)) = peers.seeds.split_first() else { return Ok(None) };
    if *first != peers.advertise {
        return Ok(Some(format!("only the first seed, {first}, is restored, and this node joins it")));
    }

    if !others.is_empty() {
        note(format!("waiting for the other seeds: {}", others.join(", ")));
    }
    let member = find_member(others, peer_tls(config)?).await.map_err(|error| error.to_string())?;
    Ok(member.map(|Member { address, cluster_id }| {
        format!("{address} belongs to cluster {cluster_id}, and this node joins it")
    }))
}
