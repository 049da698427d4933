//! Persists a peer's finding that this node has lost records or votes. After a restart the node might reach only peers
//! that are unaware of the loss, and it must not form a majority with them.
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

/// The stored reason why this node must rejoin, if there is one for metadata replica `own`.
pub(crate) fn read(options: &NodeOptions, own: ReplicaId) -> Result<Option<String>, LogStoreError> {
    let path = options.data_dir.join(REJOINING);
    if !options.disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        return Ok(None);
    }
    let bytes = options.disk.open(&path, Access::Read).and_then(|file| file.read_all());
    let bytes = bytes.map_err(LogStoreError::io("read", &path))?;
    Ok(String::from_utf8_lossy(&bytes).strip_prefix(&format!("{} ", own.0)).map(str::to_owned))
}

/// Stores the reason. A failure is only logged: the node can still rejoin, and rejoining may free disk space.
pub(crate) fn write(options: &NodeOptions, own: ReplicaId, reason: &str) {
    let path = options.data_dir.join(REJOINING);
    if let Err(error) = write_file_atomically(&*options.disk, &path, format!("{} {reason}", own.0).as_bytes())
    {
        tracing::warn!(%error, "failed to write {}: a restart may forget that this node has to rejoin", path.display());
    }
}
