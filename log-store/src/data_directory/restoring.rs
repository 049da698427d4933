//! Prepares a directory for `alluvium restore`.

use std::path::Path;

use super::{
    CHECKPOINT, CHECKPOINT_COPY, LAST_ROUND, LOCK, META, Meta, OWNER, RESTORING, check_new,
    check_new_wal_dir, check_wal_dir, list_if_exists, lock, make_dirs, read_meta,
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
    let was_interrupted = list_if_exists(disk, dir)?.iter().any(|entry| entry.name == RESTORING);
    if was_interrupted {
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

    let was_interrupted = check_restorable(disk, dir, wal_dir)?;
    if !was_interrupted {
        let path = dir.join(RESTORING);
        return write_file_atomically(disk, &path, b"").map_err(LogStoreError::io("write", &path));
    }

    let Some(meta) = read_meta(disk, dir)? else { return Ok(()) };
    remove_wal_files(disk, dir, wal_dir, &meta)?;
    remove_partition_directories(disk, dir)?;
    // `meta.toml` goes last: without it, the next attempt would remove nothing.
    for name in [CHECKPOINT, CHECKPOINT_COPY, LAST_ROUND, META] {
        remove_file(disk, &dir.join(name))?;
    }
    Ok(())
}

/// Removes the files of the WAL, except its lock. Fails if they belong to another data directory.
fn remove_wal_files(disk: &dyn Disk, dir: &Path, wal_dir: &Path, meta: &Meta) -> Result<(), LogStoreError> {
    let mut files = list_if_exists(disk, wal_dir)?;
    files.retain(|entry| !entry.is_dir && entry.name != LOCK);
    if files.is_empty() {
        return Ok(());
    }
    check_wal_dir(disk, dir, wal_dir, meta)?;

    // The `owner` file goes last, so that the check above passes again after an interruption.
    files.sort_by_key(|file| file.name == OWNER);
    for file in &files {
        remove_file(disk, &wal_dir.join(&file.name))?;
    }
    Ok(())
}

/// Removes the directories whose names end in `-<partition>`.
fn remove_partition_directories(disk: &dyn Disk, dir: &Path) -> Result<(), LogStoreError> {
    for entry in list_if_exists(disk, dir)? {
        let Some(name) = entry.name.to_str() else { continue };
        let Some((_, partition)) = name.rsplit_once('-') else { continue };
        if entry.is_dir && partition.parse::<u32>().is_ok() {
            remove_partition_directory(disk, &dir.join(name))?;
        }
    }
    Ok(())
}
