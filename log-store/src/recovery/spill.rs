//! If recovery cannot use a partition's directory, it saves the batches that it could not write there in
//! `<data>/<replica>.rescued`. Recovery then writes a checkpoint, after which the WAL may be overwritten. This file is
//! therefore the only copy of these batches.
//!
//! ```text
//!   records, encoded as in the WAL | CRC-32 of the records (4 bytes)
//! ```

use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};

use crate::{
    LogStoreError, ReplicaId, WalRecord,
    disk::{Access, Disk, write_file_atomically},
    partition_files::remove_file,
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
    records.iter().for_each(|record| record.encode(&mut bytes));
    let sum = crc32fast::hash(&bytes);
    bytes.put_u32(sum);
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
    let mut sum = bytes.split_off(bytes.len().saturating_sub(4));
    if sum.try_get_u32().ok() != Some(crc32fast::hash(&bytes)) {
        return Err(corrupt(bytes.len(), "the checksum does not match"));
    }
    let len = bytes.len();
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let position = len - bytes.len();
        records.push(WalRecord::decode(&mut bytes).ok_or_else(|| corrupt(position, "invalid record"))?);
    }
    Ok(records)
}

/// Deletes the `.rescued` file of a dropped replica.
pub fn forget(disk: &dyn Disk, data: &Path, replica: ReplicaId) {
    if let Err(error) = remove_file(disk, &path(data, replica)) {
        tracing::warn!(%error, "failed to delete the .rescued file of a deleted partition");
    }
}
