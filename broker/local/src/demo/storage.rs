//! The demo's directory, and the file system that holds it.

use std::path::PathBuf;

#[derive(Clone)]
pub(super) struct Storage {
    /// The `--keep` directory, or a temporary one.
    pub(super) root: PathBuf,
    /// Each broker's data directory. That of a single broker is `root`.
    pub(super) brokers: Vec<PathBuf>,
}

impl Storage {
    pub(super) fn new(root: PathBuf, brokers: u16) -> Self {
        let brokers = match brokers {
            1 => vec![root.clone()],
            _ => (1..=brokers).map(|node_id| root.join(format!("broker-{node_id}"))).collect(),
        };
        Self { root, brokers }
    }

    /// Whether the data is on tmpfs or ramfs, where fsync does nothing. Many distributions mount `/tmp` that way.
    #[cfg(target_os = "linux")]
    pub(super) fn is_in_memory(&self) -> bool {
        const TMPFS_MAGIC: u32 = 0x0102_1994;
        const RAMFS_MAGIC: u32 = 0x8584_58f6;
        rustix::fs::statfs(&self.root)
            .is_ok_and(|stats| matches!(stats.f_type as u32, TMPFS_MAGIC | RAMFS_MAGIC))
    }

    #[cfg(not(target_os = "linux"))]
    pub(super) fn is_in_memory(&self) -> bool {
        false
    }

    pub(super) fn free_bytes(&self) -> Option<u64> {
        rustix::fs::statvfs(&self.root).ok().map(|stats| stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    /// Whether any broker has a directory for a partition of `topic`.
    pub(super) fn has_files_of(&self, topic: &str) -> bool {
        let mut entries = self.brokers.iter().flat_map(std::fs::read_dir).flatten().flatten();
        entries.any(|entry| entry.file_name().to_string_lossy().starts_with(topic))
    }
}
