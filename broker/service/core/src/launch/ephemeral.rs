//! Temporary data directories for `--ephemeral`. A server removes its directory on shutdown. If it is killed, the next
//! ephemeral server cleans up.
//!
//! ```text
//! <tmp>/alluvium-ephemeral-<random>/lock    locked (flock) while the server runs; a process that gets the lock may remove the directory
//!                                   data/   the data directory
//! ```

use std::{
    fs::File,
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use alluvium_clock::entropy;
use rustix::fs::{FlockOperation, flock};

const PREFIX: &str = "alluvium-ephemeral-";

/// A temporary data directory that is removed on drop.
#[derive(Debug)]
pub struct Ephemeral {
    directory: PathBuf,
    _lock: File,
}

impl Ephemeral {
    /// Creates a directory in `parent`, after removing any left by servers that are no longer running.
    pub fn create(parent: &Path) -> io::Result<Self> {
        remove_leftovers(parent);
        loop {
            let directory = parent.join(format!("{PREFIX}{:016x}", entropy()));
            std::fs::create_dir_all(&directory)?;
            let path = directory.join("lock");
            let lock = File::create(&path)?;

            // Another process's cleanup may have locked the file or removed the directory first.
            let is_locked = flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok();
            if is_locked && is_file_at(&lock, &path) {
                std::fs::create_dir(directory.join("data"))?;
                return Ok(Self { directory, _lock: lock });
            }
        }
    }

    pub fn data_dir(&self) -> PathBuf {
        self.directory.join("data")
    }
}

impl Drop for Ephemeral {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.directory) {
            tracing::warn!(target: "alluvium::ephemeral", directory = %self.directory.display(), "could not remove the temporary directory: {error}");
        }
    }
}

/// Whether `path` still names the open `file`.
fn is_file_at(file: &File, path: &Path) -> bool {
    let Ok(named) = std::fs::metadata(path) else { return false };
    let Ok(held) = file.metadata() else { return false };
    held.dev() == named.dev() && held.ino() == named.ino()
}

/// Removes the directories that killed servers left behind. Skips a directory that is in use or cannot be removed, and
/// leaves it for the next startup.
fn remove_leftovers(parent: &Path) {
    let Ok(entries) = std::fs::read_dir(parent) else { return };
    for entry in entries.flatten() {
        if !entry.file_name().to_string_lossy().starts_with(PREFIX) {
            continue;
        }
        let Ok(lock) = File::open(entry.path().join("lock")) else { continue };
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            continue;
        }

        // Removing `data` can fail if the brokers of a killed `alluvium demo` are still writing to it. Keep the lock
        // file in that case, because later cleanups skip a directory without a lock file.
        let data = entry.path().join("data");
        if std::fs::remove_dir_all(&data).is_ok() || !data.exists() {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_abandoned_directories_are_removed() {
        let parent = tempfile::tempdir().unwrap();
        let living = Ephemeral::create(parent.path()).unwrap();
        std::fs::write(living.data_dir().join("x"), "x").unwrap();
        let abandoned = parent.path().join(format!("{PREFIX}0"));
        std::fs::create_dir(&abandoned).unwrap();
        std::fs::write(abandoned.join("lock"), "").unwrap();
        let foreign = parent.path().join("something-else");
        std::fs::create_dir(&foreign).unwrap();
        let second = Ephemeral::create(parent.path()).unwrap();
        assert!(!abandoned.exists() && foreign.exists() && living.data_dir().join("x").exists());
        let directory = second.directory.clone();
        drop(second);
        assert!(!directory.exists());
    }
}
