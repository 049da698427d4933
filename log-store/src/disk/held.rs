//! Frees the blocks of a removed file in steps.
//!
//! A file system frees a file when its last name and its last descriptor are gone. Holding one more descriptor
//! postpones that, and allows the file to be truncated piece by piece. A truncation would be visible to anything else
//! that still refers to the file, so each step requires that:
//!
//! - the file has no name, such as a hard link in a backup;
//! - no other descriptor or memory map of it exists, in any process;
//! - its removal is durable, so that a power cut cannot bring back a part of it;
//! - the new length divides no page. `sendfile` leaves pages queued in sockets after the file is closed, and the
//!   kernel zeroes the rest of a page that it cuts.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use crate::{LogStoreError, sys};

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The result of [`HeldFile::shrink`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shrink {
    /// The file is shorter, and has blocks left.
    Shortened,
    /// Nothing was freed, because the file is open or mapped elsewhere.
    InUse,
    /// The file is empty, or cannot be freed in steps. Dropping it does the rest.
    Finished,
}

/// A file that is kept open beyond its removal. Dropping it frees the remaining blocks at once.
#[derive(Debug)]
pub struct HeldFile {
    file: File,
    path: PathBuf,
    bytes: u64,
    is_removal_durable: bool,
}

impl HeldFile {
    /// Opens a file that is about to be removed or replaced. Returns `None` if it takes no more than one step, or if
    /// its file system does not allow steps.
    pub fn open(path: &Path) -> Option<Self> {
        let metadata = fs::symlink_metadata(path).ok()?;
        let bytes = metadata.blocks() * BLOCK_BYTES;
        if !metadata.is_file() || bytes <= Self::min_step_bytes() {
            return None;
        }

        let file = File::options().read(true).write(true).open(path).ok()?;
        if !sys::has_exact_leases(&file) {
            return None;
        }

        Some(Self { file, path: path.to_owned(), bytes, is_removal_durable: false })
    }

    /// The size of the largest page in the page cache: 2 MiB with base pages of 4 KiB.
    pub fn min_step_bytes() -> u64 {
        sys::largest_page_bytes()
    }

    /// The disk space that the file still takes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn is_unlinked(&self) -> bool {
        self.file.metadata().is_ok_and(|metadata| metadata.nlink() == 0)
    }

    /// Available bytes on the file's file system, or 0 if they are unknown.
    pub fn free_bytes(&self) -> u64 {
        rustix::fs::fstatvfs(&self.file).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    /// Frees about `step_bytes` at the end of the file, if that is safe.
    ///
    /// # Errors
    /// A directory could not be synced, which is fatal (durability rule 6).
    pub fn shrink(&mut self, step_bytes: u64) -> Result<Shrink, LogStoreError> {
        if !self.is_unlinked() {
            return Ok(Shrink::Finished);
        }

        match sys::is_open_elsewhere(&self.file) {
            Ok(false) => {}
            Ok(true) => return Ok(Shrink::InUse),
            Err(_) => return Ok(Shrink::Finished),
        }

        if !self.is_removal_durable && !self.sync_removal()? {
            return Ok(Shrink::Finished);
        }
        self.is_removal_durable = true;

        match self.truncate(step_bytes) {
            Ok(len) if len > 0 => Ok(Shrink::Shortened),
            Ok(_) | Err(_) => Ok(Shrink::Finished),
        }
    }

    /// Syncs the file's directory, and its parent, because the directory may have been renamed or removed too. Returns
    /// `false` if the removal cannot be made durable.
    fn sync_removal(&self) -> Result<bool, LogStoreError> {
        let mut is_synced = false;

        for dir in self.path.ancestors().skip(1).take(2) {
            let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
            match File::open(dir) {
                // Only the parent of the data directory or of the WAL's can be a different file system, or be closed to
                // the broker. Those two directories are never renamed.
                Ok(opened) if !self.shares_file_system(&opened) => {}
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(_) => return Ok(false),
                Ok(opened) => {
                    opened.sync_all().map_err(LogStoreError::io("sync", dir))?;
                    is_synced = true;
                }
            }
        }

        Ok(is_synced)
    }

    fn shares_file_system(&self, other: &File) -> bool {
        let device = |file: &File| file.metadata().map(|metadata| metadata.dev()).ok();
        device(&self.file) == device(other)
    }

    /// Returns the new length.
    fn truncate(&mut self, step_bytes: u64) -> io::Result<u64> {
        let page_bytes = Self::min_step_bytes();
        let old_len = self.file.metadata()?.len();
        let len = old_len.saturating_sub(step_bytes.max(page_bytes)).next_multiple_of(page_bytes);

        self.file.set_len(len)?;
        self.bytes = self.bytes.min(self.file.metadata()?.blocks() * BLOCK_BYTES);

        Ok(len)
    }
}
