//! The files with which `alluvium recover`, a restore and a rejoin tell the next start what is left to do.

use log_store::{
    LogStoreError,
    data_directory::{RECOVERING, RESTORING, SUPERSEDED, TAKEN_OVER},
    disk::{Access, write_file_atomically},
};

use crate::NodeOptions;

/// Whether a recovery of the directory was begun and not finished.
pub(crate) fn is_interrupted(options: &NodeOptions) -> bool {
    exists(options, RECOVERING)
}

/// Whether a restore into the directory was begun and not finished.
pub(crate) fn is_restoring(options: &NodeOptions) -> bool {
    exists(options, RESTORING)
}

/// Whether this node's metadata replica must be replaced with that of another surviving node.
pub(crate) fn is_superseded(options: &NodeOptions) -> bool {
    exists(options, SUPERSEDED)
}

/// Whether an earlier run has found that a restored cluster has taken the archive over.
pub(crate) fn is_taken_over(options: &NodeOptions) -> bool {
    exists(options, TAKEN_OVER)
}

/// A file counts as absent if the check fails.
fn exists(options: &NodeOptions, name: &str) -> bool {
    options.disk.exists(&options.data_dir.join(name)).unwrap_or(false)
}

/// The text of a file of the data directory, if it exists.
pub(crate) fn read(options: &NodeOptions, name: &str) -> Result<Option<String>, LogStoreError> {
    let disk = &*options.disk;
    let path = options.data_dir.join(name);
    if !disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        return Ok(None);
    }

    let bytes = disk.open(&path, Access::Read).and_then(|file| file.read_all());
    let bytes = bytes.map_err(LogStoreError::io("read", &path))?;
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}

/// Durably writes a file of the data directory.
pub(crate) fn write(options: &NodeOptions, name: &str, text: &str) -> Result<(), LogStoreError> {
    let path = options.data_dir.join(name);
    write_file_atomically(&*options.disk, &path, text.as_bytes()).map_err(LogStoreError::io("write", &path))
}

/// Durably removes a file of the data directory, if it exists.
pub(crate) fn remove(options: &NodeOptions, name: &str) -> Result<(), LogStoreError> {
    let disk = &*options.disk;
    let path = options.data_dir.join(name);
    if disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
    }
    disk.sync_dir(&options.data_dir).map_err(LogStoreError::io("sync", &options.data_dir))
}
