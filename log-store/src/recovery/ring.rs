//! Finds the WAL files that recovery can resume or reuse.

use std::{collections::BTreeSet, path::PathBuf};

use crate::{
    LogStoreError,
    disk::{Access, Disk},
    wal::{NewWalFile, WalFile, WalOptions, WalReader},
};

/// The WAL files, as found before recovery writes its checkpoint.
pub(super) struct Ring {
    /// WAL files of the expected size. They can be reused once the next checkpoint is durable.
    usable: Vec<(u32, PathBuf)>,
    /// Files with the wrong size or beyond the maximum file count.
    surplus: Vec<PathBuf>,
}

impl Ring {
    /// Makes sure that at least one WAL file exists durably, before a checkpoint refers to it.
    pub(super) fn prepare(disk: &dyn Disk, options: &mut WalOptions) -> Result<Self, LogStoreError> {
        let mut ring = Self { usable: Vec::new(), surplus: Vec::new() };
        let mut next = 0;
        for entry in disk.list(&options.dir).map_err(LogStoreError::io("list", &options.dir))? {
            let path = options.dir.join(&entry.name);
            if entry.name.to_string_lossy().ends_with(".wal.tmp") {
                disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
                continue;
            }
            let Some(number) = crate::wal::file_number(&entry.name).filter(|_| !entry.is_dir) else {
                continue;
            };
            next = next.max(number + 1);
            let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
            if file.len().map_err(LogStoreError::io("measure", &path))? == options.file_bytes {
                ring.usable.push((number, path));
            } else {
                ring.surplus.push(path);
            }
        }
        ring.usable.sort();
        // Existing files already have their disk space, so keep them even if free space is low.
        options.files = options.files.max(ring.usable.len()).min(options.max_files());
        if ring.usable.len() > options.files {
            ring.surplus.extend(ring.usable.drain(options.files..).map(|(_, path)| path));
        }
        if ring.usable.is_empty() {
            let file = NewWalFile::new(options, next);
            let path = file.path().to_owned();
            file.make(disk, &|| true)?;
            ring.usable.push((next, path));
        }
        disk.sync_dir(&options.dir).map_err(LogStoreError::io("sync", &options.dir))?;
        Ok(ring)
    }

    pub(super) fn first(&self) -> u32 {
        self.usable[0].0
    }

    /// Whether the node can keep appending to the existing WAL. All of these must hold:
    /// - There are no surplus files.
    /// - Every file that has records written since the checkpoint is usable.
    /// - There is room for another group commit.
    /// - If there is only one file, it is at most half full. Otherwise the node would soon need a second file, which
    ///   cannot be created on a full disk.
    pub(super) fn can_resume(&self, rounds: &WalReader, options: &WalOptions) -> bool {
        let used: BTreeSet<u32> = rounds.used_files().collect();
        let position = rounds.end().position;
        self.surplus.is_empty()
            && (self.usable.len() > 1 || 2 * position <= options.file_bytes)
            && (used.len() < self.usable.len() || position < options.file_bytes)
            && used.iter().all(|number| self.usable.iter().any(|(usable, _)| usable == number))
    }

    /// Opens the usable files, and removes the surplus ones.
    pub(super) fn open(self, disk: &dyn Disk) -> Result<Vec<WalFile>, LogStoreError> {
        for path in &self.surplus {
            disk.remove_file(path).map_err(LogStoreError::io("remove", path))?;
        }
        self.usable.into_iter().map(|(number, path)| WalFile::open(disk, number, path)).collect()
    }
}
