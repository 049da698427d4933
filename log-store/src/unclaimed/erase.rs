//! Erases records from the quarantined files of a partition.

use std::{
    io::IoSlice,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use uuid::Uuid;

use super::{Replaced, SEGMENTS, UNCLAIMED, names, owner_of};
use crate::{
    BatchHeader, LogStoreError, RecordBatch, ReplicaId, WalRecord,
    batch::HEADER_BYTES,
    disk::{Access, Disk, DiskFile, temporary_name},
    erasure::Erasure,
    partition_files::{is_directory_of, parse_name, remove_file},
    recovery::spill,
};

/// What to erase from quarantined batches.
#[derive(Clone, Copy)]
pub struct Search<'a> {
    pub erasure: &'a Erasure,
    /// Whether a batch is also in the log that was searched. The offsets say nothing about another batch.
    pub has_seen: &'a dyn Fn(&BatchHeader) -> bool,
}

impl Search<'_> {
    /// Like [`Erasure::apply`].
    fn apply(self, batch: &RecordBatch) -> Result<Option<RecordBatch>, String> {
        let header = batch.header();
        if header.record_count > 0 && !header.is_control() && !(self.has_seen)(&header) {
            return Err("it has records that the partition's log lacks, so they were not searched".to_owned());
        }
        self.erasure.apply(batch).map_err(|error| error.to_string())
    }
}

/// Rewrites the quarantined files of a partition that have erased records. `directory` is the name of the partition's
/// own directory.
///
/// # Errors
/// I/O errors, or [`LogStoreError::Corrupt`] for a file whose records cannot be told apart, or were not searched.
pub fn erase(
    disk: &dyn Disk,
    data: &Path,
    topic_id: Uuid,
    directory: &str,
    search: Search<'_>,
) -> Result<(), LogStoreError> {
    let folder = data.join(UNCLAIMED);
    for name in names(disk, data) {
        let dir = folder.join(&name);
        let (is_of_partition, replica) = match Replaced::parse(&name) {
            Some(replaced) => {
                let has_index = directory.ends_with(&format!("-{}", replaced.partition));
                (replaced.topic_id == topic_id && has_index, Some(replaced.replica))
            }
            None => {
                let owner = owner_of(disk, &dir);
                let is_of_topic =
                    owner.map_or_else(|| is_directory_of(disk, &dir, topic_id), |(id, _)| id == topic_id);
                (is_of_topic && is_numbered(&name, directory), owner.map(|(_, replica)| replica))
            }
        };
        if !is_of_partition {
            continue;
        }

        erase_directory(disk, &dir, search)?;
        if let Some(replica) = replica {
            erase_rescued(disk, &folder, replica, search)?;
        }
    }

    let strays = folder.join(SEGMENTS).join(directory);
    if exists(disk, &strays)? {
        erase_directory(disk, &strays, search)?;
    }
    Ok(())
}

/// Whether `name` is `original`, perhaps with the number that a name gets if it is taken.
fn is_numbered(name: &str, original: &str) -> bool {
    let Some(suffix) = name.strip_prefix(original) else { return false };
    suffix.is_empty() || suffix.strip_prefix('.').is_some_and(|number| number.parse::<u32>().is_ok())
}

fn exists(disk: &dyn Disk, path: &Path) -> Result<bool, LogStoreError> {
    disk.exists(path).map_err(LogStoreError::io("look for", path))
}

fn erase_directory(disk: &dyn Disk, dir: &Path, search: Search<'_>) -> Result<(), LogStoreError> {
    for entry in disk.list(dir).map_err(LogStoreError::io("list", dir))? {
        let name = entry.name.to_string_lossy();
        let path = dir.join(&entry.name);
        if name.ends_with(".tmp") || matches!(parse_name(&name), Some((_, "keys"))) {
            remove_file(disk, &path)?;
        } else if name.split('.').nth(1) == Some("log") {
            erase_segment(disk, path, search)?;
        }
    }
    disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))
}

fn erase_segment(disk: &dyn Disk, path: PathBuf, search: Search<'_>) -> Result<(), LogStoreError> {
    let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
    let mut has_erased = false;
    each_batch(&*file, &path, search, &mut |_, is_changed| {
        has_erased |= is_changed;
        Ok(())
    })?;
    if !has_erased {
        return Ok(());
    }

    let temporary = temporary_name(&path);
    let copy = disk.open(&temporary, Access::Replace).map_err(LogStoreError::io("open", &temporary))?;
    let mut position = 0;
    each_batch(&*file, &path, search, &mut |batch, _| {
        let parts = [IoSlice::new(&batch.head), IoSlice::new(&batch.records)];
        copy.write_all_at(&parts, position).map_err(LogStoreError::io("write", &temporary))?;
        position += batch.size() as u64;
        Ok(())
    })?;
    copy.sync().map_err(LogStoreError::io("sync", &temporary))?;

    // The indexes have the old positions.
    for extension in ["index", "timeindex"] {
        remove_file(disk, &path.with_extension(extension))?;
    }
    disk.rename(&temporary, &path).map_err(LogStoreError::io("rename", &temporary))
}

/// Visits what is left of each batch of a file, and says whether a record was erased from it.
fn each_batch(
    file: &dyn DiskFile,
    path: &Path,
    search: Search<'_>,
    visit: &mut dyn FnMut(&RecordBatch, bool) -> Result<(), LogStoreError>,
) -> Result<(), LogStoreError> {
    let len = file.len().map_err(LogStoreError::io("measure", path))?;
    let mut position = 0;
    while position < len {
        let corrupt = |reason: String| LogStoreError::Corrupt { path: path.to_owned(), position, reason };
        let mut head = [0; HEADER_BYTES];
        file.read_exact_at(&mut head, position).map_err(|error| corrupt(error.to_string()))?;
        let header = BatchHeader::parse(&head).map_err(|error| corrupt(error.to_string()))?;
        let end = position + header.size() as u64;
        if end > len {
            return Err(corrupt("the batch is cut short".to_owned()));
        }

        let mut records = vec![0; header.size() - HEADER_BYTES];
        file.read_exact_at(&mut records, position + HEADER_BYTES as u64)
            .map_err(LogStoreError::io("read", path))?;
        let batch = RecordBatch { head, records: Bytes::from(records) };
        let rest = search.apply(&batch).map_err(corrupt)?;
        visit(rest.as_ref().unwrap_or(&batch), rest.is_some())?;
        position = end;
    }
    Ok(())
}

fn erase_rescued(
    disk: &dyn Disk,
    folder: &Path,
    replica: ReplicaId,
    search: Search<'_>,
) -> Result<(), LogStoreError> {
    let path = spill::path(folder, replica);
    if !exists(disk, &path)? {
        return Ok(());
    }

    let mut records = spill::read(disk, &path)?;
    for record in &mut records {
        let WalRecord::Batch { batch, position, .. } = record else { continue };
        let corrupt =
            |reason: String| LogStoreError::Corrupt { path: path.clone(), position: *position, reason };
        if let Some(rest) = search.apply(batch).map_err(corrupt)? {
            *batch = rest;
        }
    }
    spill::write(disk, &path, &records)
}
