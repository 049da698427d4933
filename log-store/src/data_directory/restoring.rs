//! Prepares a directory for `alluvium restore`.

use std::path::Path;

use super::{
    CHECKPOINT, CHECKPOINT_COPY, LAST_ROUND, LOCK, META, OWNER, RESTORING, check_new, check_new_wal_dir,
    check_wal_dir, list_if_exists, lock, make_dirs, read_meta,
};
use crate::{
    LogStoreError,
    disk::{Disk, write_file_atomically},
    partition_files::{remove_file, remove_partition_directory},
};

/// Checks that a directory is unused, or left by an interrupted restore. Returns whether it is the latter.
///
/// # Errors
/// The directory has other contents, or cannot be read.
pub fn check_restorable(disk: &dyn Disk, dir: &Path, wal_dir: &Path) -> Result<bool, LogStoreError> {
    if list_if_exists(disk, dir)?.iter().any(|it| it.name == RESTORING) {
        return Ok(true);
    }
    if read_meta(disk, dir)?.is_some() {
        let reason =
            format!("{} is the data directory of a node: restore into an empty directory", dir.display());
        return Err(LogStoreError::Rejected(reason));
    }
    check_new(disk, dir)?;
    check_new_wal_dir(disk, dir, wal_dir)?;
    Ok(false)
}

/// Marks a directory as being restored, and removes what an interrupted restore has left.
///
/// # Errors
/// As [`check_restorable`], or the directory is in use or cannot be written.
pub fn begin_restore(disk: &dyn Disk, dir: &Path, wal_dir: &Path) -> Result<(), LogStoreError> {
    make_dirs(disk, dir)?;
    let _lock = lock(disk, dir)?;
    if !check_restorable(disk, dir, wal_dir)? {
        let path = dir.join(RESTORING);
        return write_file_atomically(disk, &path, b"").map_err(LogStoreError::io("write", &path));
    }
    let Some(meta) = read_meta(disk, dir)? else { return Ok(()) };
    let mut wal_files = list_if_exists(disk, wal_dir)?;
    wal_files.retain(|it| !it.is_dir && it.name != LOCK);
    if !wal_files.is_empty() {
        check_wal_dir(disk, dir, wal_dir, &meta)?;
    }
    wal_files.sort_by_key(|it| it.name == OWNER);
    wal_files.iter().try_for_each(|it| remove_file(disk, &wal_dir.join(&it.name)))?;
    for entry in list_if_exists(disk, dir)? {
        let index = entry.name.to_str().and_then(|it| it.rsplit_once('-')).map(|(_, index)| index);
        if entry.is_dir && index.is_some_and(|it| it.parse::<u32>().is_ok()) {
            remove_partition_directory(disk, &dir.join(&entry.name))?;
        }
    }
    [CHECKPOINT, CHECKPOINT_COPY, LAST_ROUND, META].iter().try_for_each(|it| remove_file(disk, &dir.join(it)))
}
