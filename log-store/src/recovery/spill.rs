//! Batches that are durable in the WAL, but cannot be written to their partition, are saved in `<data>/<replica>.rescued`.
//! After the next checkpoint the WAL may be overwritten, and this file is their only copy.
//!
//! ```text
//!   records, encoded as in the WAL | CRC-32 of the records (4 bytes)
//! ```

use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};

use crate::{
    LogStoreError, ReplicaId, WalRecord,
    disk::{Access, Disk, write_file_atomically},
    log::QueuedWrite,
    partition_files::remove_file,
    unclaimed::set_aside,
};

const SUFFIX: &str = ".rescued";

/// The path of a replica's `.rescued` file.
pub(crate) fn path(data: &Path, replica: ReplicaId) -> PathBuf {
    data.join(format!("{replica}{SUFFIX}"))
}

/// Parses the replica ID from a `.rescued` file name.
pub(crate) fn replica_of(name: &str) -> Option<ReplicaId> {
    name.strip_suffix(SUFFIX)?.parse().ok().map(ReplicaId)
}

pub(crate) fn write(disk: &dyn Disk, path: &Path, records: &[WalRecord]) -> Result<(), LogStoreError> {
    let mut bytes = Vec::new();
    for record in records {
        record.encode(&mut bytes);
    }
    let crc = crc32fast::hash(&bytes);
    bytes.put_u32(crc);

    write_file_atomically(disk, path, &bytes).map_err(LogStoreError::io("write", path))
}

pub(crate) fn read(disk: &dyn Disk, path: &Path) -> Result<Vec<WalRecord>, LogStoreError> {
    let file = disk.open(path, Access::Read).map_err(LogStoreError::io("open", path))?;
    let mut bytes = Bytes::from(file.read_all().map_err(LogStoreError::io("read", path))?);
    let corrupt = |position: usize, reason: &str| LogStoreError::Corrupt {
        path: path.to_owned(),
        position: position as u64,
        reason: reason.to_owned(),
    };

    let mut crc = bytes.split_off(bytes.len().saturating_sub(size_of::<u32>()));
    if crc.try_get_u32().ok() != Some(crc32fast::hash(&bytes)) {
        return Err(corrupt(bytes.len(), "the checksum does not match"));
    }

    let len = bytes.len();
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let position = len - bytes.len();
        let record = WalRecord::decode(&mut bytes).ok_or_else(|| corrupt(position, "invalid record"))?;
        records.push(record);
    }
    Ok(records)
}

/// Deletes the `.rescued` file of a dropped replica.
pub fn forget(disk: &dyn Disk, data: &Path, replica: ReplicaId) {
    if let Err(error) = remove_file(disk, &path(data, replica)) {
        tracing::warn!(%error, "failed to delete the .rescued file of a deleted partition");
    }
}

/// Moves the `.rescued` file of a replica whose files are kept, if it has one, to the unclaimed files.
pub fn keep(disk: &dyn Disk, data: &Path, replica: ReplicaId) -> Result<(), LogStoreError> {
    let path = path(data, replica);
    if disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        set_aside(disk, data, &format!("{replica}{SUFFIX}"))?;
    }
    Ok(())
}

/// Saves the writes that a running node cannot make. The replica must not change its log until [`end_rescue`].
pub fn rescue(
    disk: &dyn Disk,
    data: &Path,
    replica: ReplicaId,
    writes: &[QueuedWrite],
) -> Result<(), LogStoreError> {
    // Recovery restores these batches only to a file that reaches them.
    sync_segments(writes)?;

    let batches = writes.iter().filter(|queued| queued.segment().is_some());
    let records: Vec<_> = batches.map(|queued| queued.wal_record(replica)).collect();
    write(disk, &path(data, replica), &records)
}

/// Makes rescued writes durable after they have succeeded, and durably deletes their copy. An error is fatal.
pub fn end_rescue(
    disk: &dyn Disk,
    data: &Path,
    replica: ReplicaId,
    writes: &[QueuedWrite],
) -> Result<(), LogStoreError> {
    sync_segments(writes)?;
    remove_file(disk, &path(data, replica))?;
    disk.sync_dir(data).map_err(LogStoreError::io("sync", data))
}

fn sync_segments(writes: &[QueuedWrite]) -> Result<(), LogStoreError> {
    for segment in writes.iter().filter_map(QueuedWrite::segment) {
        // The record that removes a segment may not be durable yet.
        if !segment.sync_placed()? {
            segment.sync()?;
        }
    }
    Ok(())
}
