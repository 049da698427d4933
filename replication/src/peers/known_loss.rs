//! When a peer reports that this node has lost records or votes, this module persists the report. After a restart, the
//! node might reach only peers that are unaware of the loss. The node must not form a majority with those peers.
//!
//! ```text
//!  <data>/rejoining   the node's metadata replica at the time, a space, and the reason, as text
//! ```
//! A rejoin gives the node another metadata replica, so a file that outlives the rejoin has no effect.

use log_store::{
    LogStoreError, ReplicaId,
    data_directory::REJOINING,
    disk::{Access, write_file_atomically},
};

use crate::NodeOptions;

/// Reads the stored reason why this node must rejoin the cluster. Returns `None` if no reason is stored, or if it was
/// stored for a metadata replica other than `own`.
pub(crate) fn read(options: &NodeOptions, own: ReplicaId) -> Result<Option<String>, LogStoreError> {
    let path = options.data_dir.join(REJOINING);
    if !options.disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        return Ok(None);
    }

    let bytes = options
        .disk
        .open(&path, Access::Read)
        .and_then(|file| file.read_all())
        .map_err(LogStoreError::io("read", &path))?;

    let contents = String::from_utf8_lossy(&bytes);
    let own_prefix = format!("{} ", own.0);
    Ok(contents.strip_prefix(&own_prefix).map(str::to_owned))
}

/// Persists the reason why this node must rejoin the cluster. A write error is only logged, because the node can rejoin
/// without the file, and rejoining may free disk space.
pub(crate) fn write(options: &NodeOptions, own: ReplicaId, reason: &str) {
    let path = options.data_dir.join(REJOINING);
    let contents = format!("{} {reason}", own.0);

    if let Err(error) = write_file_atomically(&*options.disk, &path, contents.as_bytes()) {
        tracing::warn!(%error, "failed to write {}: a restart may forget that this node has to rejoin", path.display());
    }
}
