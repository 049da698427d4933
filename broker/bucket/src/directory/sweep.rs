//! Removes the temporary files and empty directories that a crashed writer has left. The next sweep retries what fails.

use std::{
    fs::{self, DirEntry},
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use uuid::Uuid;

use crate::store::TEMPORARY;

/// Also the age at which a temporary file is abandoned. Removing one too early only fails its request.
const INTERVAL: Duration = Duration::from_secs(600);
/// An archive has directories for topics, and those for partitions.
const ARCHIVE_DEPTH: usize = 2;

pub(super) struct Sweeper {
    root: Arc<Path>,
    /// `None` during a sweep.
    due: Mutex<Option<Instant>>,
}

impl Sweeper {
    pub(super) fn new(root: Arc<Path>) -> Self {
        Self { root, due: Mutex::new(Some(Instant::now())) }
    }

    /// Whether the caller must call `run`.
    pub(super) fn claim_if_due(&self) -> bool {
        self.due
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .take_if(|due| *due <= Instant::now())
            .is_some()
    }

    pub(super) fn run(&self) {
        for entry in entries(&self.root) {
            let Ok(name) = entry.file_name().into_string() else { continue };
            if name.starts_with(TEMPORARY) && age(&entry) > Some(INTERVAL) {
                _ = fs::remove_file(entry.path());
            } else if Uuid::try_parse(&name).is_ok() {
                remove_empty(&entry, ARCHIVE_DEPTH);
            }
        }
        *self.due.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now() + INTERVAL);
    }
}

fn remove_empty(entry: &DirEntry, depth: usize) {
    if entry.file_type().is_ok_and(|it| it.is_dir()) {
        if depth > 0 {
            for child in entries(&entry.path()) {
                remove_empty(&child, depth - 1);
            }
        }
        _ = fs::remove_dir(entry.path());
    }
}

fn entries(directory: &Path) -> impl Iterator<Item = DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn age(entry: &DirEntry) -> Option<Duration> {
    entry.metadata().ok()?.modified().ok()?.elapsed().ok()
}
