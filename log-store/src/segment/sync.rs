//! Makes a segment durable: fsync, incremental writeback, and rewriting the unsynced bytes that recovery found.

use std::{
    io::{self, IoSlice},
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use super::{Segment, lock, mapped::OpenSegment, walk::HeaderWalk};
use crate::{LogStoreError, disk::Access, mutation::planted, partition_files::is_missing};

/// Bytes of such batches to write again at a time.
const FOUND_PIECE: usize = 1 << 20;

impl Segment {
    /// Makes its bytes and the names of its files durable. Everything written before the call is then durable, and the
    /// segment is clean until it is written again. A segment whose files were removed (purged or dropped) has nothing to
    /// sync.
    ///
    /// # Errors
    /// The system's; final (durability rule 6).
    pub fn sync(&self) -> Result<(), LogStoreError> {
        // cleared before the sync: bytes that are written meanwhile make the segment dirty again
        self.dirty.store(false, Ordering::SeqCst);
        let names = self.names.swap(false, Ordering::SeqCst);
        // also where its files are being removed: until the record of that is durable, their batches are still promised
        match self.opened() {
            Ok(open) => self.sync_bytes(&open)?,
            Err(error) if is_missing(&error) => {}
            Err(error) => return Err(error),
        }
        if names {
            match self.pool.disk.sync_dir(&self.dir) {
                // the partition was dropped meanwhile
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                other => other.map_err(LogStoreError::io("sync", &self.dir))?,
            }
        }
        Ok(())
    }

    /// Makes the bytes written before the call durable in the segment, together with all names from the data directory down
    /// to its file. The next round can then refer to these batches instead of containing them. `false`: the files are being
    /// removed, and the round has to contain the batches.
    ///
    /// # Errors
    /// The system's; final (durability rule 6).
    pub fn sync_placed(&self) -> Result<bool, LogStoreError> {
        let open = match self.handle() {
            Ok(open) => open,
            Err(error) if is_missing(&error) => return Ok(false),
            Err(error) => return Err(error),
        };
        self.sync_bytes(&open)?;
        if self.unnamed.load(Ordering::SeqCst) && !planted!(self.pool.mutation(), PlacedNamesNotSynced) {
            for dir in [Some(&*self.dir), self.dir.parent()].into_iter().flatten() {
                match self.pool.disk.sync_dir(dir) {
                    // the partition was dropped meanwhile
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
                    other => other.map_err(LogStoreError::io("sync", dir))?,
                }
            }
            self.unnamed.store(false, Ordering::SeqCst);
        }
        Ok(true)
    }

    /// Syncs the bytes, unless another thread did since they were written.
    fn sync_bytes(&self, open: &OpenSegment) -> Result<(), LogStoreError> {
        self.unless_failed(|| {
            let unsynced = std::mem::take(&mut *lock(&self.unsynced));
            // cleared before the sync, as `dirty`
            if !self.changed.swap(false, Ordering::SeqCst) {
                return Ok(());
            }
            self.write_found(u64::MAX)?;
            open.file.write_back(unsynced).map_err(LogStoreError::io("write back", self.path()))?;
            open.file.sync().map_err(LogStoreError::io("sync", self.path()))
        })
    }

    /// Runs `work` on one thread at a time; after a failure every call fails.
    fn unless_failed(&self, work: impl FnOnce() -> Result<(), LogStoreError>) -> Result<(), LogStoreError> {
        let mut failed = lock(&self.failed);
        if *failed {
            return Err(LogStoreError::Poisoned);
        }
        let done = work();
        *failed = done.is_err();
        done
    }

    /// Has the system start to write the unsynced bytes to the disk; [`Self::sync_placed`] follows.
    ///
    /// # Errors
    /// The system's; final (durability rule 6).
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

    /// Reserves space for bytes after the written ones, see [`DiskFile::reserve`](crate::disk::DiskFile::reserve).
    ///
    /// # Errors
    /// The system's; no data is lost by them.
    pub fn reserve(&self, range: Range<u64>) -> Result<(), LogStoreError> {
        self.handle()?.file.reserve(range).map_err(LogStoreError::io("reserve space for", self.path()))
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
    /// The system's; as final as those of [`Self::sync`], because the system reports such an error only once.
    pub fn write_back(&self, bytes: u64) -> Result<(), LogStoreError> {
        let piece = {
            let mut unsynced = lock(&self.unsynced);
            let piece = unsynced.start..unsynced.end.min(unsynced.start + bytes);
            unsynced.start = piece.end;
            piece
        };
        if piece.is_empty() {
            return Ok(());
        }
        match self.opened() {
            Ok(open) => self.unless_failed(|| {
                self.write_found(piece.end)?;
                open.file.write_back(piece).map_err(LogStoreError::io("write back", self.path()))
            }),
            Err(error) if is_missing(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Marks batches that recovery found in the file as unsynced.
    pub(crate) fn mark_found(&self, bytes: Range<u64>) {
        *lock(&self.unsynced) = bytes.clone();
        *lock(&self.found) = bytes;
        self.names.store(true, Ordering::SeqCst);
        self.make_dirty();
    }

    /// Whether there are batches from recovery that still have to be written again before a sync.
    pub fn has_found(&self) -> bool {
        !lock(&self.found).is_empty()
    }

    /// Drops the batches that recovery found: they are no longer promised, and another segment may get the file's name.
    pub(crate) fn give_up_found(&self) {
        *lock(&self.found) = 0..0;
    }

    /// Writes all batches that recovery found again. The caller then syncs the file system.
    ///
    /// # Errors
    /// The system's, and [`LogStoreError::Corrupt`] where a batch is no longer there: final (durability rule 6).
    pub(crate) fn write_all_found(&self) -> Result<(), LogStoreError> {
        self.write_found(u64::MAX)
    }

    /// Writes the batches again that recovery found and that begin before `end`.
    fn write_found(&self, end: u64) -> Result<(), LogStoreError> {
        while self.write_found_piece(end)? {}
        Ok(())
    }

    /// Writes some of the batches again that recovery found; `false` if there were none left that begin before `end`.
    fn write_found_piece(&self, end: u64) -> Result<bool, LogStoreError> {
        let mut found = lock(&self.found);
        if found.start >= found.end.min(end) || planted!(self.pool.mutation(), EqualBytesSkipped) {
            return Ok(false);
        }
        let path = self.path();
        // Also where the files are being removed, as in `sync`. If another segment has the name by now, its own bytes are
        // written to it again, which changes nothing.
        let file = match self.pool.disk.open(&path, Access::Existing) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(LogStoreError::io("open", &path)(error)),
        };
        let open = OpenSegment::new(Arc::clone(&file));
        // the page cache may have dropped pages since recovery, and the disk may return other bytes for them: check every
        // batch
        let mut walk = HeaderWalk::new(path.clone(), &open, found.start, 0, found.end).reading(FOUND_PIECE);
        let mut piece = Vec::new();
        while piece.len() < FOUND_PIECE {
            let batch = match walk.next_waiting() {
                Ok(Some(batch)) => batch,
                Ok(None) => break,
                // the file is another segment's by now
                Err(_) if self.is_gone() => return Ok(false),
                Err(error) => return Err(error),
            };
            match walk.body(&batch) {
                Ok(bytes) => piece.extend_from_slice(bytes),
                Err(_) if self.is_gone() => return Ok(false),
                Err(error) => return Err(error),
            }
        }
        if piece.is_empty() {
            return Err(LogStoreError::Corrupt {
                path,
                position: found.start,
                reason: format!("no batch, although there were some up to {}", found.end),
            });
        }
        file.write_all_at(&[IoSlice::new(&piece)], found.start).map_err(LogStoreError::io("write", &path))?;
        found.start += piece.len() as u64;
        Ok(true)
    }

    /// Marks the segment as clean. The caller then syncs the whole file system, which covers everything written before this
    /// call.
    pub(crate) fn mark_clean(&self) {
        // cleared before that sync, as in `sync`: bytes that are written meanwhile make the segment dirty again
        self.dirty.store(false, Ordering::SeqCst);
        self.names.store(false, Ordering::SeqCst);
        std::mem::take(&mut *lock(&self.unsynced));
    }

    /// Marks it as unsynced; returns whether it was clean before.
    pub(crate) fn make_dirty(&self) -> bool {
        self.changed.store(true, Ordering::SeqCst);
        !self.dirty.swap(true, Ordering::SeqCst)
    }
}
