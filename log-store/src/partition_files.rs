//! The files in a partition's directory: their names, and how they are removed. Used by `log`, `segment` and `recovery`.

use std::{io, path::Path};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use uuid::Uuid;

use crate::{
    LogStoreError,
    disk::{Access, DirEntry, Disk, write_cache_file},
    log::CLEANED,
};

/// Kafka's file with the topic id.
const PARTITION_METADATA: &str = "partition.metadata";

/// The file in which the `replication` crate saves producer state at checkpoints.
pub const SAVED_PRODUCERS: &str = "producers.raft";

/// The extensions of a segment's files.
pub(crate) const EXTENSIONS: [&str; 7] =
    ["log", "index", "timeindex", "txnindex", "snapshot", "raft", "keys"];

/// The base offset in a segment file's name is padded with zeros to this length.
const BASE_OFFSET_DIGITS: usize = 20;

/// Splits a segment file name into base offset and extension.
pub(crate) fn parse_name(name: &str) -> Option<(i64, &str)> {
    let (digits, extension) = name.split_once('.')?;
    let is_base_offset = digits.len() == BASE_OFFSET_DIGITS && is_number(digits);
    if !is_base_offset || !EXTENSIONS.contains(&extension) {
        return None;
    }
    Some((digits.parse().ok()?, extension))
}

/// Whether `text` is one or more decimal digits, without a sign.
fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Whether `name` looks like the name of a partition directory, `<topic>-<n>`. The name of a directory that is being
/// deleted, which ends in `-delete`, also matches.
pub(crate) fn is_partition_name(name: &str) -> bool {
    let name = match name.strip_suffix("-delete") {
        Some(renamed) => renamed.rsplit_once('.').map_or(renamed, |(original, _)| original),
        None => name,
    };

    let Some((topic, partition)) = name.rsplit_once('-') else { return false };
    !topic.is_empty() && is_number(partition)
}

/// Whether this is the name of a file that Alluvium may have created in a partition's directory.
pub(crate) fn is_partition_file(name: &str) -> bool {
    const SUFFIXES: [&str; 9] =
        [".log", ".index", ".timeindex", ".txnindex", ".snapshot", ".raft", ".keys", ".tmp", ".deleted"];

    [PARTITION_METADATA, "leader-epoch-checkpoint", CLEANED].contains(&name)
        || SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Deletes a partition directory. Deletes nothing if it contains anything other than partition files.
///
/// # Errors
/// [`LogStoreError::Io`]; [`LogStoreError::Rejected`] if the directory contains a foreign file.
pub fn remove_partition_directory(disk: &dyn Disk, dir: &Path) -> Result<(), LogStoreError> {
    let entries = disk.list(dir).map_err(LogStoreError::io("list", dir))?;
    let is_ours = |entry: &DirEntry| !entry.is_dir && is_partition_file(&entry.name.to_string_lossy());
    if let Some(foreign) = entries.iter().find(|entry| !is_ours(entry)) {
        return Err(LogStoreError::Rejected(format!(
            "{} holds '{}', which is not a partition file",
            dir.display(),
            foreign.name.to_string_lossy()
        )));
    }

    for entry in entries {
        let path = dir.join(entry.name);
        disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
    }
    disk.remove_dir(dir).map_err(LogStoreError::io("remove", dir))
}

/// Deletes a file if it exists.
pub(crate) fn remove_file(disk: &dyn Disk, path: &Path) -> Result<(), LogStoreError> {
    match disk.remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(LogStoreError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Whether the error means that a file does not exist.
pub(crate) fn is_missing(error: &LogStoreError) -> bool {
    matches!(error, LogStoreError::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
}

/// Writes `partition.metadata` if it is missing or names another topic.
pub(crate) fn write_partition_metadata(
    disk: &dyn Disk,
    dir: &Path,
    topic_id: Uuid,
) -> Result<(), LogStoreError> {
    if is_directory_of(disk, dir, topic_id) {
        return Ok(());
    }
    let path = dir.join(PARTITION_METADATA);
    write_cache_file(disk, &path, partition_metadata(topic_id).as_bytes())
        .map_err(LogStoreError::io("write", &path))
}

/// Whether `partition.metadata` names this topic.
pub(crate) fn is_directory_of(disk: &dyn Disk, dir: &Path, topic_id: Uuid) -> bool {
    let text = partition_metadata(topic_id);
    disk.open(&dir.join(PARTITION_METADATA), Access::Read)
        .and_then(|file| file.read_all())
        .is_ok_and(|bytes| bytes == text.as_bytes())
}

/// Syncs a replica's `partition.metadata` file, the replica's directory and the parent directory. If a crash lost that
/// file, recovery would assume that the replica was deleted, and would empty the directory.
pub fn sync_directory(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.open(&dir.join(PARTITION_METADATA), Access::Existing)?.sync()?;
    disk.sync_dir(dir)?;
    if let Some(parent) = dir.parent() {
        disk.sync_dir(parent)?;
    }
    Ok(())
}

fn partition_metadata(topic_id: Uuid) -> String {
    format!("version: 0\ntopic_id: {}\n", kafka_uuid(topic_id))
}

/// A UUID as Kafka writes it: URL-safe base64 without padding.
pub fn kafka_uuid(id: Uuid) -> String {
    URL_SAFE_NO_PAD.encode(id.as_bytes())
}
