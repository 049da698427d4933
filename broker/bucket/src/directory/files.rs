//! The file operations of one request.
//!
//! An object is written to a temporary file in the root, and synced. A hard link then creates it, which fails if it
//! exists. Whoever replaces or deletes an object holds a lock on its file. Its version is a digest of its contents.

use std::{
    fs::{self, File, Metadata, TryLockError},
    io::{self, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write},
    ops::Range,
    os::unix::fs::DirBuilderExt,
    os::unix::fs::MetadataExt,
    path::Path,
    time::Duration,
};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use replication::bucket::{Condition, Listing, Version};
use rustix::{
    fs::{AtFlags, Dir, FileType, Mode, OFlags, linkat, mkdirat, openat, renameat, statat, unlinkat},
    io::Errno,
};
use uuid::Uuid;

use crate::{
    deadline::Deadline,
    store::{MAX_READ_BYTES, TEMPORARY},
};

/// Other users get no access: the objects have records and password verifiers.
const FILE_MODE: Mode = Mode::from_raw_mode(0o660);
const DIRECTORY_MODE: Mode = Mode::from_raw_mode(0o770);
const LOCK_RETRY: Duration = Duration::from_millis(2);
/// Reads and writes report their progress after this many bytes.
const STEP_BYTES: usize = 256 << 10;

pub(super) struct Files<'a> {
    /// All paths are relative to it, so a root that is away for a moment does not look like a missing object.
    root: File,
    deadline: &'a Deadline,
}

pub(super) fn create_root(root: &Path) -> io::Result<()> {
    let missing = root.ancestors().take_while(|it| !it.exists()).count();
    fs::DirBuilder::new().recursive(true).mode(log_store::disk::DIRECTORY_MODE).create(root)?;
    root.ancestors().skip(1).take(missing).try_for_each(|parent| File::open(parent)?.sync_all())
}

impl<'a> Files<'a> {
    pub(super) fn open(root: &Path, deadline: &'a Deadline) -> io::Result<Self> {
        let root = rustix::fs::open(root, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { root: root.into(), deadline })
    }

    /// Fails if the root was removed or replaced during the request.
    pub(super) fn require_at(&self, root: &Path) -> io::Result<()> {
        if !is_same(&self.root.metadata()?, &root.metadata()?) {
            return Err(io::Error::other("the directory was replaced"));
        }
        Ok(())
    }

    /// `None` if the condition does not hold.
    pub(super) fn put(
        &self,
        key: &Path,
        parts: &[Bytes],
        condition: &Condition,
    ) -> io::Result<Option<Version>> {
        let name = format!("{TEMPORARY}upload-{}", Uuid::new_v4());
        let temporary = Path::new(&name);
        let is_stored = self.write(temporary, parts).and_then(|()| self.publish(temporary, key, condition));
        // It is gone after a rename. After any other failure, the sweeper removes it.
        _ = unlinkat(&self.root, temporary, AtFlags::empty());
        if !is_stored? {
            return Ok(None);
        }
        self.sync_parents(key)?;
        Ok(Some(if *condition == Condition::None { Version(String::new()) } else { version(parts) }))
    }

    pub(super) fn get(&self, key: &Path) -> io::Result<Option<(Bytes, Version)>> {
        let Some(contents) = self.get_range(key, 0..u64::MAX)? else { return Ok(None) };
        // A manifest's writer may have crashed before its sync, and the reader is about to release records.
        match self.sync_parents(key) {
            Err(error) if matches!(error.kind(), ErrorKind::ReadOnlyFilesystem | ErrorKind::InvalidInput) => {
            }
            result => result?,
        }
        Ok(Some((contents.clone(), version(&[contents]))))
    }

    pub(super) fn get_range(&self, key: &Path, range: Range<u64>) -> io::Result<Option<Bytes>> {
        self.find(key, OFlags::RDONLY)?.map(|file| self.read(&file, range)).transpose()
    }

    pub(super) fn list(&self, directory: &Path) -> io::Result<Listing> {
        let mut listing = Listing::default();
        let Some(directory) = self.find(directory, OFlags::DIRECTORY)? else { return Ok(listing) };
        for entry in Dir::new(directory.try_clone()?)? {
            let entry = entry?;
            let kind = match entry.file_type() {
                FileType::Unknown | FileType::Symlink => {
                    match statat(&directory, entry.file_name(), AtFlags::empty()) {
                        Err(Errno::NOENT) => continue,
                        status => FileType::from_raw_mode(status?.st_mode),
                    }
                }
                known => known,
            };
            match entry.file_name().to_str() {
                Ok("." | ".." | "lost+found") | Err(_) => {}
                Ok(name) if kind == FileType::Directory => listing.directories.push(name.to_owned()),
                Ok(name) => listing.objects.push(name.to_owned()),
            }
        }
        Ok(listing)
    }

    pub(super) fn delete(&self, key: &Path) -> io::Result<()> {
        if let Some(_lock) = self.lock(key)? {
            unlinkat(&self.root, key, AtFlags::empty())?;
        }
        let is_kept =
            |it: &&Path| !matches!(unlinkat(&self.root, *it, AtFlags::REMOVEDIR), Ok(()) | Err(Errno::NOENT));
        self.sync(parents(key).find(is_kept).unwrap_or(Path::new("")))
    }

    fn write(&self, path: &Path, parts: &[Bytes]) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = BufWriter::new(File::from(openat(&self.root, path, flags, FILE_MODE)?));
        for step in parts.iter().flat_map(|part| part.chunks(STEP_BYTES)) {
            file.write_all(step)?;
            self.deadline.note_progress();
        }
        file.into_inner()?.sync_all()
    }

    /// Returns whether the condition held.
    fn publish(&self, temporary: &Path, key: &Path, condition: &Condition) -> io::Result<bool> {
        loop {
            match (self.lock(key)?, condition) {
                (Some(_), Condition::Absent) | (None, Condition::Matches(_)) => return Ok(false),
                (Some(file), Condition::Matches(expected))
                    if version(&[self.read(&file, 0..u64::MAX)?]) != *expected =>
                {
                    return Ok(false);
                }
                (Some(_lock), _) => {
                    renameat(&self.root, temporary, &self.root, key)?;
                    return Ok(true);
                }
                (None, _) => match self.link(temporary, key) {
                    Ok(()) => return Ok(true),
                    // Another writer has created the object or removed an empty parent, unless the file itself is gone.
                    Err(Errno::EXIST | Errno::NOENT) => {
                        statat(&self.root, temporary, AtFlags::empty())?;
                        std::thread::sleep(LOCK_RETRY);
                    }
                    Err(error) => {
                        return Err(io::Error::other(format!("could not create a hard link: {error}")));
                    }
                },
            }
        }
    }

    fn link(&self, temporary: &Path, key: &Path) -> Result<(), Errno> {
        let parents: Vec<_> = parents(key).collect();
        for parent in parents.into_iter().rev() {
            match mkdirat(&self.root, parent, DIRECTORY_MODE) {
                Err(Errno::EXIST) => {}
                result => result?,
            }
        }
        linkat(&self.root, temporary, &self.root, key, AtFlags::empty())
    }

    /// Locks the object's file until it is closed. `None` if there is no such object.
    fn lock(&self, key: &Path) -> io::Result<Option<File>> {
        while !self.deadline.has_passed() {
            // NFS locks only a file that is open for writing.
            let Some(file) = self.find(key, OFlags::RDWR)? else { return Ok(None) };
            match file.try_lock() {
                Ok(()) => {
                    // The previous holder may have replaced it.
                    if let Some(current) = self.find(key, OFlags::RDONLY)?
                        && is_same(&file.metadata()?, &current.metadata()?)
                    {
                        return Ok(Some(file));
                    }
                }
                Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(ErrorKind::TimedOut.into())
    }

    fn find(&self, path: &Path, flags: OFlags) -> io::Result<Option<File>> {
        match openat(&self.root, Path::new(".").join(path), flags | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::NOENT) => Ok(None),
            file => Ok(Some(file?.into())),
        }
    }

    fn read(&self, mut file: &File, range: Range<u64>) -> io::Result<Bytes> {
        let end = range.end.min(file.metadata()?.len());
        let len = end.saturating_sub(range.start);
        if len > MAX_READ_BYTES {
            return Err(ErrorKind::FileTooLarge.into());
        }
        self.deadline.allow_bytes(len as usize);
        let mut contents = Vec::new();
        contents.try_reserve_exact(len as usize)?;
        file.seek(SeekFrom::Start(end - len))?;
        let mut rest = file.take(len);
        while (&mut rest).take(STEP_BYTES as u64).read_to_end(&mut contents)? > 0 {
            self.deadline.note_progress();
        }
        Ok(contents.into())
    }

    /// Includes the directories that existed, because their creator may not have synced them yet.
    fn sync_parents(&self, key: &Path) -> io::Result<()> {
        key.ancestors().skip(1).try_for_each(|it| self.sync(it))
    }

    fn sync(&self, directory: &Path) -> io::Result<()> {
        self.find(directory, OFlags::DIRECTORY)?.map_or(Ok(()), |it| it.sync_all())
    }
}

/// The innermost first, and without the root.
fn parents(key: &Path) -> impl Iterator<Item = &Path> {
    key.ancestors().skip(1).filter(|it| !it.as_os_str().is_empty())
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    one.dev() == other.dev() && one.ino() == other.ino()
}

fn version(parts: &[Bytes]) -> Version {
    let mut digest = Context::new(&SHA256);
    for part in parts {
        digest.update(part);
    }
    Version(format!("{:x}", Bytes::copy_from_slice(digest.finish().as_ref())))
}
