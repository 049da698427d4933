//! The disk of a running node, which passes the files that it removes or replaces to `Freeing`.

use std::{fmt, io, path::Path, sync::Arc};

use log_store::disk::{Access, DirEntry, Disk, DiskFile, held::HeldFile};

use super::Freeing;

pub(crate) struct PacedDisk {
    disk: Arc<dyn Disk>,
    freeing: Arc<Freeing>,
}

impl fmt::Debug for PacedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PacedDisk").field("disk", &self.disk).finish_non_exhaustive()
    }
}

impl PacedDisk {
    pub(crate) fn new(disk: Arc<dyn Disk>, freeing: Arc<Freeing>) -> Self {
        Self { disk, freeing }
    }

    /// Runs `unlink`, which takes the name `path` from its file.
    fn unlink_held(&self, path: &Path, unlink: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let held = HeldFile::open(path);
        unlink()?;

        if let Some(file) = held {
            self.freeing.add(file);
        }
        Ok(())
    }
}

#[warn(clippy::missing_trait_methods)]
impl Disk for PacedDisk {
    fn page_cache_id(&self, dir: &Path) -> uuid::Uuid {
        self.disk.page_cache_id(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.unlink_held(to, || self.disk.rename(from, to))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.unlink_held(path, || self.disk.remove_file(path))
    }

    /// Counts the waiting files as free, so that no records are released or moved because of them.
    fn used_percent(&self, path: &Path) -> io::Result<u8> {
        let waiting_bytes = self.freeing.bytes();
        if waiting_bytes == 0 {
            return self.disk.used_percent(path);
        }

        let used = self.disk.used_bytes(path)?;
        let total = u128::from(used) + u128::from(self.disk.free_bytes(path)?);
        Ok((u128::from(used.saturating_sub(waiting_bytes)) * 100).div_ceil(total.max(1)) as u8)
    }

    fn used_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.used_bytes(path)
    }

    /// Leaves out the waiting files, because a write cannot use their space yet.
    fn free_bytes(&self, path: &Path) -> io::Result<u64> {
        self.disk.free_bytes(path)
    }

    fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(path, access)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.remove_dir(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.disk.create_dir(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
        self.disk.list(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn sync_file_system(&self, path: &Path) -> io::Result<()> {
        self.disk.sync_file_system(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.lock(path)
    }
}
