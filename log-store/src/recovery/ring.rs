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
    usable: Vec<UsableFile>,
    /// Files with the wrong size or beyond the maximum file count.
    surplus: Vec<PathBuf>,
}

struct UsableFile {
    /// The `n` in `<n>.wal`.
    number: u32,
    path: PathBuf,
}

impl Ring {
    /// Makes sure that at least one WAL file exists durably, before a checkpoint refers to it.
    pub(super) fn prepare(disk: &dyn Disk, options: &mut WalOptions) -> Result<Self, LogStoreError> {
        let mut usable = Vec::new();
        let mut surplus = Vec::new();
        let mut next_number = 0;
        for entry in disk.list(&options.dir).map_err(LogStoreError::io("list", &options.dir))? {
            let path = options.dir.join(&entry.name);
            if entry.name.to_string_lossy().ends_with(".wal.tmp") {
                disk.remove_file(&path).map_err(LogStoreError::io("remove", &path))?;
                continue;
            }
            if entry.is_dir {
                continue;
            }
            let Some(number) = crate::wal::file_number(&entry.name) else { continue };
            next_number = next_number.max(number + 1);

            let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
            let len = file.len().map_err(LogStoreError::io("measure", &path))?;
            if len == options.file_bytes {
                usable.push(UsableFile { number, path });
            } else {
                surplus.push(path);
            }
        }
        usable.sort_by_key(|file| file.number);

        // Existing files already have their disk space, so keep them even if free space is low.
        options.files = options.files.max(usable.len()).min(options.max_files());
        if usable.len() > options.files {
            surplus.extend(usable.drain(options.files..).map(|file| file.path));
        }

        if usable.is_empty() {
            let file = NewWalFile::new(options, next_number);
            let path = file.path().to_owned();
            let wants_zeros = || true;
            file.make(disk, &wants_zeros)?;
            usable.push(UsableFile { number: next_number, path });
        }

        disk.sync_dir(&options.dir).map_err(LogStoreError::io("sync", &options.dir))?;
        Ok(Self { usable, surplus })
    }

    /// The number of the file in which an empty WAL begins.
    pub(super) fn first(&self) -> u32 {
        self.usable[0].number
    }

    /// Whether the node can keep appending to the existing WAL.
    pub(super) fn can_resume(&self, rounds: &WalReader, options: &WalOptions) -> bool {
        if !self.surplus.is_empty() {
            return false;
        }

        // With a single file that is more than half full, the node would soon need a second file, which cannot be
        // created on a full disk.
        let position = rounds.end().position;
        if self.usable.len() <= 1 && 2 * position > options.file_bytes {
            return false;
        }

        let used: BTreeSet<u32> = rounds.used_files().collect();
        let has_room_for_a_round = used.len() < self.usable.len() || position < options.file_bytes;
        let is_usable = |number: &u32| self.usable.iter().any(|file| file.number == *number);
        has_room_for_a_round && used.iter().all(is_usable)
    }

    /// Opens the usable files, and removes the surplus ones.
    pub(super) fn open_and_remove_surplus(self, disk: &dyn Disk) -> Result<Vec<WalFile>, LogStoreError> {
        for path in &self.surplus {
            disk.remove_file(path).map_err(LogStoreError::io("remove", path))?;
        }
        self.usable.into_iter().map(|file| WalFile::open(disk, file.number, file.path)).collect()
    }
}
