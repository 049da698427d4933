//! The file system abstraction behind all log store I/O. Tests substitute disks that crash, tear writes, lose unsynced
//! data and fill up.
//!
//! ```text
//!   segment, wal, checkpoint, recovery
//!                │  Disk: names and directories       DiskFile: bytes
//!        ┌───────┴────────┬──────────────────┐
//!     RealDisk     recording disk       overlay disk
//!     (rustix)     (crash states)    (power cuts under load)
//! ```
//!
//! # What is durable, and when
//! An implementation that simulates crashes may lose or keep anything that these rules do not mention, in any combination:
//!
//! | operation | durable after a subsequent successful |
//! | --- | --- |
//! | bytes by [`DiskFile::write_all_at`], a length change by a write or by [`DiskFile::set_len`] | [`DiskFile::sync`] of any handle of the file |
//! | a file's name: created by [`Disk::open`], moved by [`Disk::rename`], removed | [`Disk::sync_dir`] of its directory (of both, when it moved between two) |
//! | a directory's name: [`Disk::create_dir`], [`Disk::remove_dir`] | [`Disk::sync_dir`] of its parent |
//! | anything on the file system | [`Disk::sync_file_system`] |
//!
//! A rename replaces its target atomically: the name refers to either the old or the new file, each complete as far as
//! it was synced. Writes tear only at 512-byte boundaries and do not affect surrounding bytes. After a failed sync, the
//! disk contents are unknown and the next sync may succeed without writing the data, so the first error is fatal
//! (durability rule 6 in the crate documentation). A write past the end of a file fills the gap with zeros.

pub mod held;
pub mod overlay;

use std::{
    ffi::OsString,
    fmt::Debug,
    fs::{self, DirBuilder, File, OpenOptions},
    io::{self, IoSlice},
    ops::Range,
    os::{
        fd::{AsFd, BorrowedFd},
        unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use rustix::{fs::FlockOperation, io::Errno};
use uuid::Uuid;

use crate::sys;

/// How a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read-only; the file must exist.
    Read,
    /// Read-write; creates the file if missing and keeps existing contents.
    Write,
    /// Read-write; the file must exist.
    Existing,
    /// Read-write; creates or truncates the file.
    Replace,
    /// Like `Write`, but bypasses the page cache: positions, lengths and buffers must be aligned to `DIRECT_ALIGNMENT`.
    /// Falls back to buffered I/O on macOS and on file systems without direct I/O (tmpfs).
    Direct,
}

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Waiting {
    /// Never block: if a required batch header is not in the page cache, the read reports that it would block.
    Never,
    /// The calling thread may block on disk I/O.
    ForDisk,
}

/// Alignment of positions, lengths and buffers of a file opened with [`Access::Direct`].
pub const DIRECT_ALIGNMENT: usize = 4096;

/// Access pattern hint for a file range, as in `posix_fadvise`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Advice {
    /// Prefetch the range into the page cache.
    WillNeed,
    /// Evict the range's clean pages from the page cache.
    DontNeed,
    /// Use default read-ahead for this handle. The range is ignored.
    Normal,
    /// Disable read-ahead for this handle. The range is ignored.
    Random,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DirEntry {
    pub name: OsString,
    pub is_dir: bool,
}

/// A file system; the module's documentation says what survives a crash.
pub trait Disk: Debug + Send + Sync + 'static {
    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>>;

    /// Moves a file or directory. If a file already exists at `to`, it is replaced.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Unlinks a file. Open handles and memory maps remain usable.
    fn remove_file(&self, path: &Path) -> io::Result<()>;

    /// Removes an empty directory.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;

    /// Creates one directory. Succeeds if it already exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// The entries of a directory, sorted by name.
    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>>;

    /// Whether a file or directory of that name exists.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Makes a directory's entries durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Makes everything on the file system of `path` durable.
    ///
    /// # Errors
    /// Any I/O error. If [`sys::IS_PORTABLE`] is true, the operation is unsupported.
    fn sync_file_system(&self, path: &Path) -> io::Result<()>;

    /// Available bytes on the file system that contains `path`.
    fn free_bytes(&self, path: &Path) -> io::Result<u64>;

    /// Usage of the file system that contains `path`, as `df` computes it. Simulated disks return 0.
    fn used_percent(&self, _path: &Path) -> io::Result<u8> {
        Ok(0)
    }

    /// Used bytes on the file system that contains `path`. Simulated disks return 0.
    fn used_bytes(&self, _path: &Path) -> io::Result<u64> {
        Ok(0)
    }

    /// Locks a file until the handle is dropped, creating the file if missing.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if another process (or another handle) has the lock.
    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Changes whenever unsynced writes in `dir` may have been lost, as in a reboot or a new mount. Nil if it is unknown.
    fn page_cache_id(&self, dir: &Path) -> Uuid;
}

/// An open file. Every method may be called from several threads at a time.
pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Reads at `position` until `buffer` is full or the file ends; returns the bytes read.
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize>;

    /// Fills `buffer` from `position` if every byte is in the page cache. `false` if the disk would have to be read, or if
    /// the file ends earlier.
    fn read_resident_at(&self, buffer: &mut [u8], position: u64) -> io::Result<bool>;

    /// Writes all slices, one after another, at `position`. After an error any part of them may be written.
    fn write_all_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<()>;

    /// Makes bytes and length durable (`fdatasync`; `F_FULLFSYNC` on macOS).
    ///
    /// # Errors
    /// Any I/O error is fatal; see the module's documentation.
    fn sync(&self) -> io::Result<()>;

    /// Writes the dirty pages of `range` to the disk, and waits until that is done. Makes nothing durable, but leaves less
    /// to do for the next sync. A simulated disk does nothing.
    ///
    /// # Errors
    /// Errors are fatal, as for `DiskFile::sync`, because the OS reports a write-back error only once.
    fn write_back(&self, range: Range<u64>) -> io::Result<()> {
        let _ = range;
        Ok(())
    }

    /// Starts write-back of the dirty pages in `range` without waiting, so several files can be written concurrently. A
    /// later sync still reports all errors.
    ///
    /// # Errors
    /// Errors are fatal, as for `DiskFile::sync`.
    fn start_write_back(&self, range: Range<u64>) -> io::Result<()> {
        let _ = range;
        Ok(())
    }

    /// Truncates the file or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Allocates `len` bytes and fills them with zeros, so that later writes in that range change no file metadata. The
    /// allocation is durable after `DiskFile::sync`. The callback `wants_zeros` runs before each chunk is written, and
    /// may block to throttle the writes. Once the callback returns `false`, the remaining bytes are only allocated.
    /// They still read as zeros.
    fn preallocate(&self, len: u64, wants_zeros: &dyn Fn() -> bool) -> io::Result<()>;

    /// Reserves disk space for bytes that are not written yet, so that they can be written even when the disk is full. The
    /// file's length does not change. A disk that cannot do this reserves nothing.
    fn reserve(&self, range: Range<u64>) -> io::Result<()> {
        let _ = range;
        Ok(())
    }

    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Memory-maps `range` read-only. Simulated disks return `None`, and the caller must then read the file instead.
    /// The mapping may extend past the end of the file. Bytes in that part must not be accessed until later writes have
    /// extended the file to include them.
    fn map(&self, range: Range<u64>) -> io::Result<Option<Bytes>>;

    /// The file descriptor for `sendfile`, if any.
    fn descriptor(&self) -> Option<BorrowedFd<'_>>;

    /// Advises the system how a range will be read.
    fn advise(&self, range: Range<u64>, advice: Advice) -> io::Result<()>;
}

impl dyn DiskFile {
    /// Reads exactly `buffer.len()` bytes.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file is too short; other I/O errors.
    pub fn read_exact_at(&self, buffer: &mut [u8], position: u64) -> io::Result<()> {
        let read = self.read_at(buffer, position)?;
        if read < buffer.len() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("{read} of {} bytes at {position}", buffer.len()),
            ));
        }
        Ok(())
    }

    /// Reads the whole file.
    pub fn read_all(&self) -> io::Result<Vec<u8>> {
        let len = usize::try_from(self.len()?).map_err(io::Error::other)?;
        let mut bytes = vec![0; len];

        let read = self.read_at(&mut bytes, 0)?;
        bytes.truncate(read);
        Ok(bytes)
    }
}

/// The name under which [`write_file_atomically`] writes before it renames.
pub fn temporary_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".tmp");
    PathBuf::from(name)
}

/// Replaces a file's content and returns once the new one is durable. A crash leaves either the old or the new content.
/// Steps: temporary file, write, sync, rename, sync of the directory.
///
/// # Errors
/// After an I/O error, the file has either the old or the new content.
pub fn write_file_atomically(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    replace_file(disk, path, content, Durability::Synced)?;

    match path.parent() {
        Some(dir) => disk.sync_dir(dir),
        None => Ok(()),
    }
}

/// Like `write_file_atomically` but without syncing, for files that can be rebuilt (indexes, derived files). After a
/// power failure the contents are undefined.
pub fn write_cache_file(disk: &dyn Disk, path: &Path, content: &[u8]) -> io::Result<()> {
    replace_file(disk, path, content, Durability::Unsynced)
}

/// Whether a file's new content is synced before it takes the file's name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Durability {
    Synced,
    Unsynced,
}

fn replace_file(disk: &dyn Disk, path: &Path, content: &[u8], durability: Durability) -> io::Result<()> {
    let temporary = temporary_name(path);
    let file = disk.open(&temporary, Access::Replace)?;
    file.write_all_at(&[IoSlice::new(content)], 0)?;
    if durability == Durability::Synced {
        file.sync()?;
    }

    disk.rename(&temporary, path)
}

/// The modes of new files and directories, before the umask. They hold records and secrets, so others get no access.
const FILE_MODE: u32 = 0o660;
pub const DIRECTORY_MODE: u32 = 0o770;

/// Takes the access of others away from a directory that somebody else, or an earlier release, has created.
pub fn close_to_others(dir: &Path) -> io::Result<()> {
    const OTHERS: u32 = 0o007;
    let mode = fs::metadata(dir)?.mode();
    if mode & OTHERS == 0 {
        return Ok(());
    }
    fs::set_permissions(dir, fs::Permissions::from_mode(mode & !OTHERS))
}

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl Disk for RealDisk {
    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).mode(FILE_MODE);
        match access {
            Access::Read => {}
            Access::Existing => {
                options.write(true);
            }
            Access::Write | Access::Direct => {
                options.write(true).create(true).truncate(false);
            }
            Access::Replace => {
                options.write(true).create(true).truncate(true);
            }
        }

        let is_direct = access == Access::Direct;
        let mut file = sys::open(options.clone(), path, is_direct)?;
        if file.metadata()?.nlink() == 0 {
            // The file was removed during the call, so `HeldFile` may have found it unused and truncated it.
            file = sys::open(options, path, is_direct)?;
        }

        Ok(Arc::new(RealFile { file, is_locked: false }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        fs::remove_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        match DirBuilder::new().mode(DIRECTORY_MODE).create(path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
            other => other,
        }
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            entries.push(DirEntry { is_dir: entry.file_type()?.is_dir(), name: entry.file_name() });
        }

        entries.sort_unstable();
        Ok(entries)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        File::open(dir)?.sync_all()
    }

    fn sync_file_system(&self, path: &Path) -> io::Result<()> {
        sys::sync_file_system(path)
    }

    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    fn used_bytes(&self, path: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(stat.f_blocks.saturating_sub(stat.f_bfree).saturating_mul(stat.f_frsize))
    }

    fn used_percent(&self, path: &Path) -> io::Result<u8> {
        let stat = rustix::fs::statvfs(path)?;
        let used = u128::from(stat.f_blocks.saturating_sub(stat.f_bfree));
        // Free blocks that are reserved for root count neither as used nor as available.
        let usable = used + u128::from(stat.f_bavail);

        Ok((used * 100).div_ceil(usable.max(1)) as u8)
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(path)?;
        rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive)?;
        Ok(Arc::new(RealFile { file, is_locked: true }))
    }

    fn page_cache_id(&self, dir: &Path) -> Uuid {
        let Some(boot) = sys::boot_id().and_then(|text| Uuid::try_parse(text.trim()).ok()) else {
            return Uuid::nil();
        };
        let mount = sys::mount_id(dir).unwrap_or(0);

        Uuid::from_u128(boot.as_u128() ^ u128::from(mount))
    }
}

/// A file of a real file system.
#[derive(Debug)]
struct RealFile {
    file: File,
    is_locked: bool,
}

impl Drop for RealFile {
    fn drop(&mut self) {
        // Closing the file may not release the lock: if another thread is spawning a child process, the child shares
        // the descriptor, and so the lock, until it calls `exec`.
        if self.is_locked {
            _ = rustix::fs::flock(&self.file, FlockOperation::Unlock);
        }
    }
}

impl RealFile {
    /// Starts write-back of the dirty pages in `range`; with `waits`, waits for it to finish. Where `sync_file_range`
    /// is unsupported, the next sync writes the pages instead.
    fn write_back_range(&self, range: &Range<u64>, waits: bool) -> io::Result<()> {
        if range.is_empty() {
            // The system call treats a length of 0 as the whole file.
            return Ok(());
        }
        sys::write_back(&self.file, range, waits)
    }
}

impl DiskFile for RealFile {
    fn read_at(&self, buffer: &mut [u8], position: u64) -> io::Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match self.file.read_at(&mut buffer[filled..], position + filled as u64) {
                Ok(0) => break,
                Ok(read) => filled += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(filled)
    }

    fn read_resident_at(&self, buffer: &mut [u8], position: u64) -> io::Result<bool> {
        sys::read_resident_at(&self.file, buffer, position)
    }

    fn write_all_at(&self, slices: &[IoSlice<'_>], position: u64) -> io::Result<()> {
        write_all(slices, position, |slices, position| rustix::io::pwritev(&self.file, slices, position))
    }

    fn sync(&self) -> io::Result<()> {
        sys::sync_data(&self.file)
    }

    fn write_back(&self, range: Range<u64>) -> io::Result<()> {
        self.write_back_range(&range, true)
    }

    fn start_write_back(&self, range: Range<u64>) -> io::Result<()> {
        self.write_back_range(&range, false)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn preallocate(&self, len: u64, wants_zeros: &dyn Fn() -> bool) -> io::Result<()> {
        const CHUNK_BYTES: usize = 256 << 10;

        // If the file system cannot preallocate, writing the zeros below reserves the space instead.
        let is_reserved = sys::allocate(&self.file, len)?;

        // O_DIRECT needs an aligned buffer, so over-allocate and take an aligned slice.
        let zeros = vec![0_u8; CHUNK_BYTES + DIRECT_ALIGNMENT];
        let start = zeros.as_ptr().align_offset(DIRECT_ALIGNMENT);
        let zeros = &zeros[start..start + CHUNK_BYTES];

        let mut position = 0;
        while position < len && (wants_zeros() || !is_reserved) {
            let count = usize::try_from(len - position).map_or(CHUNK_BYTES, |left| left.min(CHUNK_BYTES));
            self.write_all_at(&[IoSlice::new(&zeros[..count])], position)?;
            position += count as u64;
        }
        Ok(())
    }

    fn reserve(&self, range: Range<u64>) -> io::Result<()> {
        sys::reserve(&self.file, range)
    }

    fn len(&self) -> io::Result<u64> {
        sys::file_len(&self.file)
    }

    fn map(&self, range: Range<u64>) -> io::Result<Option<Bytes>> {
        sys::map(&self.file, range).map(Some)
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.file.as_fd())
    }

    fn advise(&self, range: Range<u64>, advice: Advice) -> io::Result<()> {
        sys::advise(&self.file, range, advice)
    }
}

/// Largest number of slices in one call (`IOV_MAX` on Linux and macOS).
const MAX_SLICES: usize = 1024;

/// Calls `write` until all of `slices` is written, continuing after short writes.
fn write_all(
    slices: &[IoSlice<'_>],
    mut position: u64,
    mut write: impl FnMut(&[IoSlice<'_>], u64) -> rustix::io::Result<usize>,
) -> io::Result<()> {
    let mut left = slices;
    loop {
        // Skip empty slices, so that a write of 0 bytes always means a failure.
        let Some(first) = left.iter().position(|slice| !slice.is_empty()) else { return Ok(()) };
        left = &left[first..];

        let mut written = match write(&left[..left.len().min(MAX_SLICES)], position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => written,
            Err(Errno::INTR) => continue,
            Err(error) => return Err(error.into()),
        };
        position += written as u64;

        // Skip the slices that were written completely.
        while let [slice, rest @ ..] = left
            && written >= slice.len()
        {
            written -= slice.len();
            left = rest;
        }

        // Only a write that ended inside a slice needs a copy of the list, in which that slice can be shortened.
        if written > 0 {
            let mut copy = left.to_vec();
            let mut rest = &mut copy[..];
            IoSlice::advance_slices(&mut rest, written);
            return write_rest(rest, position, write);
        }
    }
}

/// Continues [`write_all`] after a short write. `slices` is a copy of the original slice list, so this function may
/// advance the slices in place.
fn write_rest(
    mut slices: &mut [IoSlice<'_>],
    mut position: u64,
    mut write: impl FnMut(&[IoSlice<'_>], u64) -> rustix::io::Result<usize>,
) -> io::Result<()> {
    // Advancing by 0 skips leading empty slices.
    IoSlice::advance_slices(&mut slices, 0);

    while !slices.is_empty() {
        match write(&slices[..slices.len().min(MAX_SLICES)], position) {
            Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
            Ok(written) => {
                position += written as u64;
                IoSlice::advance_slices(&mut slices, written);
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_is_released_although_its_descriptor_was_inherited() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let lock = RealDisk.lock(&path).unwrap();
        let _inherited = lock.descriptor().unwrap().try_clone_to_owned().unwrap();
        assert_eq!(RealDisk.lock(&path).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        RealDisk.lock(&path).unwrap();
    }

    /// Writes `slices` to a simulated file and returns the bytes written. Each write call accepts at most `limit`
    /// bytes, and every second call fails with `EINTR`.
    fn write_in_pieces(slices: &[IoSlice<'_>], limit: usize) -> Vec<u8> {
        let mut file = vec![0xAA; 7];
        let mut calls = 0;
        write_all(slices, 7, |slices, position| {
            calls += 1;
            if calls % 2 == 1 {
                return Err(Errno::INTR);
            }
            assert!(slices.len() <= MAX_SLICES);
            assert_eq!(position, file.len() as u64);
            let bytes: Vec<u8> = slices.iter().flat_map(|slice| slice.iter().copied()).take(limit).collect();
            file.extend_from_slice(&bytes);
            Ok(bytes.len())
        })
        .unwrap();
        file.split_off(7)
    }

    #[test]
    fn short_and_interrupted_writes_are_continued() {
        let parts: Vec<Vec<u8>> = (0_u8..40).map(|i| vec![i; usize::from(i) % 7]).collect();
        let slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
        let expected = parts.concat();
        for limit in 1..=expected.len() + 1 {
            assert_eq!(write_in_pieces(&slices, limit), expected, "at most {limit} bytes a call");
        }
    }

    #[test]
    fn more_slices_than_one_call_takes() {
        let parts: Vec<[u8; 2]> = (0..2 * MAX_SLICES + 3).map(|i| [(i % 251) as u8, (i % 7) as u8]).collect();
        let slices: Vec<IoSlice<'_>> = parts.iter().map(|part| IoSlice::new(part)).collect();
        for limit in [3, 1000, usize::MAX] {
            assert_eq!(write_in_pieces(&slices, limit), parts.concat());
        }
    }

    #[test]
    fn a_full_disk_is_an_error_and_no_endless_loop() {
        let error = write_all(&[IoSlice::new(b"abc")], 0, |_, _| Ok(0)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WriteZero);
        let error = write_all(&[IoSlice::new(b"abc")], 0, |_, _| Err(Errno::NOSPC)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn a_file_is_replaced_whole() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        write_file_atomically(&RealDisk, &path, b"a longer content").unwrap();
        fs::write(temporary_name(&path), b"left over from a crash, and longer than the next content")
            .unwrap();
        write_file_atomically(&RealDisk, &path, b"short").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"short");
        assert_eq!(RealDisk.list(dir.path()).unwrap().len(), 1);
    }

    #[test]
    fn direct_files_take_aligned_writes_and_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("0.wal");
        let file = RealDisk.open(&path, Access::Direct).unwrap();
        // Only the first chunk is zero-filled; the rest must still read as zeros.
        let is_first = std::cell::Cell::new(true);
        file.preallocate((3 << 20) + 4096, &|| is_first.replace(false)).unwrap();
        file.sync().unwrap();
        assert_eq!(file.len().unwrap(), (3 << 20) + 4096);
        let buffer = vec![7_u8; 2 * DIRECT_ALIGNMENT];
        let start = buffer.as_ptr().align_offset(DIRECT_ALIGNMENT);
        file.write_all_at(&[IoSlice::new(&buffer[start..start + DIRECT_ALIGNMENT])], 8192).unwrap();
        file.sync().unwrap();
        let all = RealDisk.open(&path, Access::Read).unwrap().read_all().unwrap();
        assert_eq!(all.len(), (3 << 20) + 4096);
        assert_eq!(all.iter().filter(|byte| **byte != 0).count(), DIRECT_ALIGNMENT);
        assert!(all[8192..8192 + DIRECT_ALIGNMENT].iter().all(|byte| *byte == 7));
    }

    #[test]
    fn a_lock_is_held_until_its_handle_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("meta.toml");
        let lock = RealDisk.lock(&path).unwrap();
        assert_eq!(RealDisk.lock(&path).unwrap_err().kind(), io::ErrorKind::WouldBlock);
        drop(lock);
        RealDisk.lock(&path).unwrap();
    }

    #[test]
    fn what_was_just_written_is_resident() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk.open(&dir.path().join("a"), Access::Write).unwrap();
        file.write_all_at(&[IoSlice::new(b"0123456789")], 0).unwrap();
        let mut buffer = [0; 4];
        // A file system that cannot report page cache residency must return `false`, not an error.
        if file.read_resident_at(&mut buffer, 3).unwrap() {
            assert_eq!(&buffer, b"3456");
        }
        assert!(!file.read_resident_at(&mut buffer, 8).unwrap(), "the file ends inside");
    }
}
