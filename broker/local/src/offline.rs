//! What `doctor`, `recover` and `restore` share: they load a stopped broker's configuration, open its node without
//! serving, and leave its files to their owner.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, lchown},
    path::{Path, PathBuf},
    sync::Arc,
};

use alluvium_client::failure::Failure;
use alluvium_config::{Config, ConfigError, Sources};
use alluvium_security::tls::Tls;
use alluvium_service::{
    broker::node_options,
    clock::Clock,
    limits::Limits,
    metrics,
    startup::{peer_encryption, tier_options},
};
use clap::Args;
use log_store::disk::Disk;
use prometheus::IntGauge;
use replication::{NodeId, NodeOptions, PeerEncryption, metadata::BrokerInfo};

use crate::server::parse_settings;

// Flags that locate a stopped broker's data directory.
#[derive(Args)]
pub(crate) struct DirectoryArgs {
    /// The data directory of a stopped broker [default: the server's setting log.dir, ./alluvium-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// The server's configuration file [default: those that `alluvium server` reads]
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Loads the configuration the same way as `alluvium server`. `flags` are a command's further flags, as (flag, setting,
/// value), and `pairs` are the arguments of `--set`.
pub(crate) fn load_config(
    directory: &DirectoryArgs,
    flags: &[(&'static str, &'static str, &Option<String>)],
    pairs: &[String],
) -> Result<Config, Failure> {
    let reject = |error: ConfigError| Failure::usage("configuration", error.to_string());

    let mut sources = Sources::from_environment().map_err(reject)?;
    sources.file.clone_from(&directory.config);
    for &(flag, setting, value) in [("--data-dir", "log.dir", &directory.data_dir)].iter().chain(flags) {
        if let Some(value) = value {
            sources.flags.push((flag, setting, value.clone()));
        }
    }
    sources.set = parse_settings(pairs)?;

    // Clear the administrator's password, which only a server needs. The environment may have it while `--secure`, which it
    // requires, is only on the server's command line.
    for setting in ["admin.password", "admin.password.file"] {
        sources.set.push((setting.to_owned(), String::new()));
    }
    Config::load(&sources).map_err(reject)
}

pub(crate) fn not_a_data_directory(config: &Config) -> Failure {
    let message = format!("{} is not a data directory: it has no meta.toml", config.data_dir.display());
    Failure::usage("--data-dir", message)
}

/// Options for opening a node only for recovery, with no listeners or peer connections.
pub(crate) fn offline_options(
    config: &Config,
    node_id: NodeId,
    disk: Arc<dyn Disk>,
    uses_bucket: bool,
) -> Result<NodeOptions, String> {
    let fsync_seconds = metrics::fsync_seconds().map_err(|error| error.to_string())?;
    let limits = Limits::raise();
    let tier = if uses_bucket { tier_options(config, &limits)? } else { None };

    let no_endpoints = &[];
    let options =
        node_options(config, disk, &Clock::system(), no_endpoints, |_progress| {}, &limits, fsync_seconds);
    Ok(NodeOptions {
        broker: BrokerInfo { id: node_id, ..options.broker },
        cluster_id: None,
        tier,
        ..options
    })
}

/// The TLS with which the node would connect to other nodes.
pub(crate) fn peer_tls(config: &Config) -> Result<Option<Arc<dyn PeerEncryption>>, String> {
    let Some(settings) = &config.security.peer_tls else { return Ok(None) };

    // `Tls` reports the certificate's expiry to a gauge, which nothing reads here.
    let expiry = IntGauge::new("expiry", "unused").map_err(|error| error.to_string())?;
    let tls = Tls::start(settings, config.peer_audience(), expiry, &tokio::runtime::Handle::current())?;
    Ok(Some(peer_encryption(tls, config.security.is_peer_tls_required)))
}

/// The data directory, and that of the write-ahead log if it is separate.
pub(crate) fn directories(config: &Config) -> impl Iterator<Item = &PathBuf> {
    std::iter::once(&config.data_dir).chain(&config.wal_dir)
}

/// Recursively chowns a directory's contents to the directory's owner, who runs the broker. The repair may have run as
/// another user, often root.
pub(crate) fn restore_ownership(folder: &Path) -> io::Result<()> {
    let owner = fs::metadata(folder)?;
    let mut folders = vec![folder.to_owned()];

    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            let path = entry.path();
            let found = entry.metadata()?;
            if found.uid() != owner.uid() {
                lchown(&path, Some(owner.uid()), Some(owner.gid()))?;
            }
            if found.is_dir() {
                folders.push(path);
            }
        }
    }
    Ok(())
}
