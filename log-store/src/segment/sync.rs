//! Makes a segment durable, with fsync and incremental writeback. Unsynced bytes that recovery found in the file are
//! first written again.

use std::{
    io::{self, IoSlice},
    ops::Range,
    path::Path,
    sync::{Arc, atomic::Ordering},
};

use super::{Segment, lock, mapped::OpenSegment, walk::HeaderWalk};
use crate::{LogStoreError, disk::Access, mutation::planted, partition_files::is_missing};

/// Chunk size for rewriting recovered batches.
const REWRITE_CHUNK_BYTES: usize = 1 << 20;

// Space for delayed writes is reserved in steps of half the segment's size, within these bounds.
const MIN_RESERVE_STEP_BYTES: u64 = 64 << 10;
const MAX_RESERVE_STEP_BYTES: u64 = 4 << 20;

impl Segment {
    /// Makes everything written so far durable, including the segment's directory entries, and marks the segment clean.
    /// A segment whose files were deleted (purged or dropped) has nothing to sync.
    ///
    /// # Errors
    /// I/O errors are fatal (durability rule 6).
    pub fn sync(&self) -> Result<(), LogStoreError> {
        // Take the file first. Once the segment counts as clean, a file that nothing uses may be closed.
        let opened = self.opened();

        // Clear the flag before syncing, so that a concurrent write marks the segment dirty again.
        self.dirty.store(false, Ordering::SeqCst);
        let dir_dirty = self.dir_dirty.swap(false, Ordering::SeqCst);

        // Sync even if the segment is being deleted: its batches must survive until the deletion's WAL record is
        // durable.
        match opened {
            Ok(open) => self.sync_bytes(&open)?,
            Err(error) if is_missing(&error) => {}
            Err(error) => return Err(error),
        }

        if dir_dirty {
            self.sync_dir_if_exists(&self.dir)?;
        }
        Ok(())
    }

    /// Syncs the data written so far, and every directory entry on the path from the data directory to the file. The
    /// WAL can then store pointers to the synced batches instead of copies. Returns `false` if the segment is being
    /// deleted. In that case, the batches must be copied into the WAL.
    ///
    /// # Errors
    /// I/O errors are fatal (durability rule 6).
    pub fn sync_placed(&self) -> Result<bool, LogStoreError> {
        let open = match self.handle() {
            Ok(open) => open,
            Err(error) if is_missing(&error) => return Ok(false),
            Err(error) => return Err(error),
        };
        self.sync_bytes(&open)?;

        if self.path_unsynced.load(Ordering::SeqCst) && !planted!(self.pool.mutation(), PlacedNamesNotSynced)
        {
            // The partition's directory, then its parent.
            for dir in self.dir.ancestors().take(2) {
                let exists = self.sync_dir_if_exists(dir)?;
                if !exists {
                    return Ok(false);
                }
            }
            self.path_unsynced.store(false, Ordering::SeqCst);
        }
        Ok(true)
    }

    /// Syncs a directory. Returns `false` if it does not exist, because the partition was deleted concurrently.
    fn sync_dir_if_exists(&self, dir: &Path) -> Result<bool, LogStoreError> {
        match self.pool.disk.sync_dir(dir) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(LogStoreError::io("sync", dir)(error)),
        }
    }

    /// Syncs the file's data. The segment stays dirty, because its directory entries may still be unsynced.
    pub(super) fn sync_data(&self) -> Result<(), LogStoreError> {
        self.sync_bytes(&*self.opened()?)
    }

    /// Syncs the file unless it is unchanged since the last sync.
    fn sync_bytes(&self, open: &OpenSegment) -> Result<(), LogStoreError> {
        self.unless_failed(|| {
            let unsynced = std::mem::take(&mut *lock(&self.unsynced));
            // Clear the flag before syncing, so that a concurrent write sets it again.
            let was_changed = self.changed.swap(false, Ordering::SeqCst);
            if !was_changed {
                return Ok(());
            }

            self.rewrite_all_recovered()?;
            open.file.write_back(unsynced.clone()).map_err(LogStoreError::io("write back", self.path()))?;
            self.eviction.note_clean(unsynced.end);
            open.file.sync().map_err(LogStoreError::io("sync", self.path()))
        })
    }

    /// Runs `work` on one thread at a time; after a failure every call fails.
    fn unless_failed(&self, work: impl FnOnce() -> Result<(), LogStoreError>) -> Result<(), LogStoreError> {
        let mut failed = lock(&self.failed);
        if *failed {
            return Err(LogStoreError::Poisoned);
        }

        let result = work();
        *failed = result.is_err();
        result
    }

    /// Starts asynchronous write-back of the unsynced bytes, ahead of `sync_placed`.
    ///
    /// # Errors
    /// I/O errors are fatal (durability rule 6).
    pub fn start_write_back(&self) -> Result<(), LogStoreError> {
        let unsynced = lock(&self.unsynced).clone();
        match self.opened() {
            Ok(open) => {
                open.file.start_write_back(unsynced).map_err(LogStoreError::io("write back", self.path()))
            }
            Err(error) if is_missing(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Reserves disk space for `range`, which lies beyond the data written so far. See
    /// [`DiskFile::reserve`](crate::disk::DiskFile::reserve).
    ///
    /// # Errors
    /// I/O errors here do not lose data.
    pub fn reserve(&self, range: Range<u64>) -> Result<(), LogStoreError> {
        self.handle()?.file.reserve(range).map_err(LogStoreError::io("reserve space for", self.path()))
    }

    /// Makes sure that `range` has disk space. Reserves some more for later calls, up to the segment's `limit`.
    /// Returns `false` if the space cannot be reserved.
    pub(crate) fn reserve_ahead(&self, range: Range<u64>, limit: impl FnOnce() -> u64) -> bool {
        if range.end <= self.reserved.load(Ordering::Relaxed) {
            return true;
        }

        let step = (range.end / 2).clamp(MIN_RESERVE_STEP_BYTES, MAX_RESERVE_STEP_BYTES);
        let end = (range.end + step).min(limit()).max(range.end);
        if self.reserve(range.start..end).is_err() {
            return false;
        }

        self.reserved.store(end, Ordering::Relaxed);
        true
    }

    /// Gives back the reserved space of a segment that is complete at `bytes`. A failure only costs space.
    pub(crate) fn release_reserved(&self, bytes: u64) {
        let reserved_end = self.reserved.swap(0, Ordering::Relaxed);
        if reserved_end <= bytes {
            return;
        }

        // Truncating the file to its own length frees the space beyond it.
        if let Ok(open) = self.handle()
            && open.file.len().is_ok_and(|len| len == bytes)
        {
            _ = open.file.set_len(bytes);
        }
    }

    /// Number of bytes that a sync would have to write to the disk.
    pub fn unsynced_bytes(&self) -> u64 {
        let unsynced = lock(&self.unsynced);
        unsynced.end - unsynced.start
    }

    /// Writes up to `bytes` of the unsynced bytes to the disk, and waits until they are written. Makes nothing durable, but
    /// leaves less to do for the next sync.
    ///
    /// # Errors
    /// Errors are fatal, as for `sync`, because the OS reports a write-back error only once.
    pub fn write_back(&self, bytes: u64) -> Result<(), LogStoreError> {
        let chunk = self.take_unsynced(bytes);
        if chunk.is_empty() {
            return Ok(());
        }

        match self.opened() {
            Ok(open) => self.unless_failed(|| {
                self.rewrite_recovered(chunk.end)?;
                open.file.write_back(chunk.clone()).map_err(LogStoreError::io("write back", self.path()))?;
                self.eviction.note_clean(chunk.end);
                Ok(())
            }),
            Err(error) if is_missing(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Removes up to `bytes` bytes from the start of the unsynced range, and returns them.
    fn take_unsynced(&self, bytes: u64) -> Range<u64> {
        let mut unsynced = lock(&self.unsynced);
        let chunk = unsynced.start..unsynced.end.min(unsynced.start + bytes);
        unsynced.start = chunk.end;
        chunk
    }

    /// Marks batches that recovery found in the file as unsynced.
    pub(crate) fn mark_recovered(&self, bytes: Range<u64>) {
        *lock(&self.unsynced) = bytes.clone();
        *lock(&self.recovered) = bytes;
        self.dir_dirty.store(true, Ordering::SeqCst);
        self.make_dirty();
    }

    /// Whether any batches still have to be written again before a sync. This applies to batches that recovery found in
    /// the file, because those may exist only in the page cache.
    pub fn needs_rewrite(&self) -> bool {
        !lock(&self.recovered).is_empty()
    }

    /// Cancels the rewrite of recovered batches: they are no longer part of the log, and another segment may reuse the
    /// file name.
    pub(crate) fn cancel_rewrite(&self) {
        *lock(&self.recovered) = 0..0;
    }

    /// Writes all batches that recovery found in this file again. The caller must then sync the file system.
    ///
    /// # Errors
    /// I/O errors, or `LogStoreError::Corrupt` if a batch has disappeared. Both are fatal (durability rule 6).
    pub(crate) fn rewrite_all_recovered(&self) -> Result<(), LogStoreError> {
        self.rewrite_recovered(u64::MAX)
    }

    /// Rewrites the recovered batches that start before position `end`.
    fn rewrite_recovered(&self, end: u64) -> Result<(), LogStoreError> {
        while self.rewrite_recovered_chunk(end)? {}
        Ok(())
    }

    /// Rewrites the next chunk of the batches that recovery found in the file. Returns `false` if every such batch that
    /// starts before byte `end` has already been rewritten.
    fn rewrite_recovered_chunk(&self, end: u64) -> Result<bool, LogStoreError> {
        let mut recovered = lock(&self.recovered);
        if recovered.start >= recovered.end.min(end) || planted!(self.pool.mutation(), EqualBytesSkipped) {
            return Ok(false);
        }

        let path = self.path();
        // Rewrite the batches even if the segment is being deleted. Another segment may have reused the file name by
        // now. That is harmless, because only bytes read from the file are written back to it.
        let file = match self.pool.disk.open(&path, Access::Existing) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(LogStoreError::io("open", &path)(error)),
        };
        let open = OpenSegment::new(Arc::clone(&file));

        // Verify every batch: pages may have been evicted since recovery, and the disk may return different bytes.
        let mut walk = HeaderWalk::new(path.clone(), &open, recovered.start, 0, recovered.end)
            .reading(REWRITE_CHUNK_BYTES);
        let chunk = match read_verified_chunk(&mut walk) {
            Ok(chunk) => chunk,
            // This segment is being deleted, and another segment may have reused its file name.
            Err(_) if self.is_gone() => return Ok(false),
            Err(error) => return Err(error),
        };
        if chunk.is_empty() {
            return Err(LogStoreError::Corrupt {
                path,
                position: recovered.start,
                reason: format!("no batch found, but batches were expected up to byte {}", recovered.end),
            });
        }

        file.write_all_at(&[IoSlice::new(&chunk)], recovered.start)
            .map_err(LogStoreError::io("write", &path))?;
        recovered.start += chunk.len() as u64;
        Ok(true)
    }

    /// Marks the segment as clean. The caller then syncs the whole file system, which covers everything written before this
    /// call.
    pub(crate) fn mark_clean(&self) {
        // Clear the flags before the file system sync, so that a concurrent write marks the segment dirty again.
        self.dirty.store(false, Ordering::SeqCst);
        self.dir_dirty.store(false, Ordering::SeqCst);

        let mut unsynced = lock(&self.unsynced);
        self.eviction.note_clean(unsynced.end);
        *unsynced = 0..0;
    }

    /// Marks the segment as unsynced; returns whether it was clean before.
    pub(crate) fn make_dirty(&self) -> bool {
        self.changed.store(true, Ordering::SeqCst);
        let was_dirty = self.dirty.swap(true, Ordering::SeqCst);
        !was_dirty
    }
}

/// Reads whole batches until it has `REWRITE_CHUNK_BYTES` or the walk ends, and verifies their CRCs.
fn read_verified_chunk(walk: &mut HeaderWalk<'_>) -> Result<Vec<u8>, LogStoreError> {
    let mut chunk = Vec::new();
    while chunk.len() < REWRITE_CHUNK_BYTES {
        let Some(batch) = walk.next_waiting()? else { break };
        chunk.extend_from_slice(walk.body(&batch)?);
    }
    Ok(chunk)
}
