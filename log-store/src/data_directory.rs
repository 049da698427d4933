//! The data directory's identity: which cluster and node it belongs to, which process uses it now, and whether this version
//! can read it.
//!
//! ```text
//!   <data>/.lock       locked (flock) while a process uses the directory
//!   <data>/meta.toml   format_version, cluster_id, node_id, directory_id: written at the end of the first start. In a
//!                      multi-node cluster, cluster_id is added once the node has contacted its peers
//!   <wal.dir>/owner    the directory_id, so that no node uses the WAL of another data directory
//!   <data>/<topic>-<n>/partition.metadata   the topic ID, in Kafka's format
//!   <data>/<topic>-<n>/producers.raft       cached producer state as of a checkpoint
//!   <data>/last-round  the WAL round that recovery must reach, see `last_round`
//!   <data>/promises    in a cluster: the write progress that peers have reported, and what was committed
//!   <data>/recovering  exists while `alluvium recover` runs, or if it was interrupted
//!   <data>/rejoining   exists while a node that lost records or votes waits for new replicas
//!   <data>/taken-over  exists while the node rejects writes, because a restored cluster has replaced its own
//!   <data>/scrub-progress   how far the periodic check of closed segments has come
//!   <data>/last-admin-password   a hash by which the node notices that `admin.password` has changed
//!   <data>/unclaimed/  directories that no durable record refers to, see `unclaimed`
//! ```
//! The first start writes `meta.toml` last, so a directory without it holds no acknowledged data. An interrupted first
//! start is simply repeated; a directory with other files but no `meta.toml` is rejected.

mod restoring;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use uuid::Uuid;

pub use self::restoring::{begin_restore, check_restorable};
pub use crate::partition_files::{SAVED_PRODUCERS, kafka_uuid};
use crate::{
    LogStoreError,
    disk::{Access, DirEntry, Disk, DiskFile, write_file_atomically},
    error::doctor,
    partition_files::remove_file,
    wal::{
        self,
        checkpoint::{CHECKPOINT, CHECKPOINT_COPY},
        last_round::LAST_ROUND,
    },
};

/// The on-disk format version written. Older versions can also be read.
pub const FORMAT_VERSION: u32 = 1;
/// The identity file.
pub const META: &str = "meta.toml";
pub const LOCK: &str = ".lock";
/// The file that stores the write progress that each peer has reported. It is used to detect that a peer has lost
/// writes.
pub const PEER_PROGRESS_FILE: &str = "promises";
/// Marks a directory that `alluvium recover` has not finished.
pub const RECOVERING: &str = "recovering";
/// Marks a directory that `alluvium restore` has not finished. It is written first and removed last.
pub const RESTORING: &str = "restoring";
/// Marker file written by disaster recovery: at its next start, this node replaces its cluster metadata with that of
/// another surviving node.
pub const SUPERSEDED: &str = "metadata-superseded";
/// Marks a node known to have lost records or votes, until it has rejoined its cluster.
pub const REJOINING: &str = "rejoining";
/// Marks a node that knows that a restored cluster has taken its cluster's archive over.
pub const TAKEN_OVER: &str = "taken-over";
/// A directory in which the broker caches the public keys of token issuers.
pub const ISSUER_KEYS: &str = "issuer-keys";
/// A cache of how far the periodic check of closed segments has come.
pub const SCRUB_PROGRESS: &str = "scrub-progress";
/// A hash of the setting `admin.password` at the node's last start.
pub const LAST_ADMIN_PASSWORD: &str = "last-admin-password";
/// The advertised addresses at which clients have reached the node, although other nodes could not.
pub const REACHED_ADDRESSES: &str = "reached-addresses";
/// The file that names the data directory to which a write-ahead log belongs.
const OWNER: &str = "owner";

/// The cluster and the node that a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The cluster ID, in Kafka's format.
    pub cluster_id: String,
    pub node_id: i32,
    pub directory_id: Uuid,
}

/// Parameters for opening a data directory.
#[derive(Clone, Debug)]
pub struct Opener {
    pub node_id: i32,
    /// The cluster ID to use if the directory is new.
    pub new_cluster_id: String,
    /// The directory ID to use if the directory is new.
    pub new_directory_id: Uuid,
    /// Overrides the default WAL directory, `<data>/wal`.
    pub wal_dir: Option<PathBuf>,
}

/// A data directory, locked and checked. Dropping it releases the lock.
#[derive(Debug)]
pub struct DataDirectory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    wal_dir: PathBuf,
    meta: Meta,
    fresh: bool,
    /// The WAL directory and the data directory before they were opened. The list is filled only on the first start,
    /// for use by `undo_first_start`.
    initial_dirs: Vec<InitialDir>,
    _locks: Vec<Arc<dyn DiskFile>>,
}

/// What a directory contained before it was opened.
#[derive(Debug)]
struct InitialDir {
    path: PathBuf,
    /// `None` if the directory did not exist.
    entries: Option<Vec<DirEntry>>,
}

impl InitialDir {
    /// Fails if the directory exists but cannot be listed, because `undo_first_start` removes every file that is missing
    /// from the listing.
    fn list(disk: &dyn Disk, path: &Path) -> Result<Self, LogStoreError> {
        let mut entries = None;
        if disk.exists(path).map_err(LogStoreError::io("look for", path))? {
            entries = Some(disk.list(path).map_err(LogStoreError::io("list", path))?);
        }
        Ok(Self { path: path.to_owned(), entries })
    }

    fn contains(&self, entry: &DirEntry) -> bool {
        self.entries.iter().flatten().any(|initial| initial.name == entry.name)
    }
}

impl DataDirectory {
    /// Validates and locks a data directory, and creates the directory if it is missing. Creating and locking are the
    /// only writes. If the directory's contents are rejected, nothing is written.
    ///
    /// # Errors
    /// [`LogStoreError::Rejected`] if the directory is in use, belongs to another node, or has a newer format;
    /// [`LogStoreError::Io`].
    pub fn open(disk: Arc<dyn Disk>, path: &Path, opener: &Opener) -> Result<Self, LogStoreError> {
        let wal_dir = opener.wal_dir.clone().unwrap_or_else(|| path.join("wal"));

        // Check the directory before locking it, so that a rejected directory gets no lock file. Another process may
        // use the directory between this check and the locking, so the check is repeated below.
        let seems_fresh = check(&*disk, path, &wal_dir, opener)?.is_none();
        let mut initial_dirs = if seems_fresh {
            vec![InitialDir::list(&*disk, &wal_dir)?, InitialDir::list(&*disk, path)?]
        } else {
            Vec::new()
        };

        make_dirs(&*disk, path)?;
        let mut locks = vec![lock(&*disk, path)?];
        make_dirs(&*disk, &wal_dir)?;
        if opener.wal_dir.is_some() {
            locks.push(lock(&*disk, &wal_dir)?);
        }

        let known = check(&*disk, path, &wal_dir, opener)?;
        let fresh = known.is_none();
        if !fresh {
            initial_dirs.clear();
        }
        let meta = known.unwrap_or_else(|| Meta {
            cluster_id: opener.new_cluster_id.clone(),
            node_id: opener.node_id,
            directory_id: opener.new_directory_id,
        });
        Ok(Self { disk, path: path.to_owned(), wal_dir, meta, fresh, initial_dirs, _locks: locks })
    }

    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The write-ahead log's directory.
    pub fn wal_dir(&self) -> &Path {
        &self.wal_dir
    }

    /// The cluster and node that own this directory.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Whether the first start is still incomplete. If so, the directory holds no acknowledged data.
    pub fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Completes the first start: from now on, a missing checkpoint or WAL counts as corruption. The caller must have
    /// made everything else durable.
    pub(crate) fn finish_first_start(&mut self) -> Result<(), LogStoreError> {
        if !self.fresh {
            return Ok(());
        }

        write_owner(&*self.disk, &self.wal_dir, self.meta.directory_id)?;
        self.write_meta(&self.meta)?;
        self.fresh = false;
        Ok(())
    }

    /// Persists the cluster ID if the directory does not have one yet.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub fn join(&self, cluster_id: &str) -> Result<(), LogStoreError> {
        if self.meta.cluster_id.is_empty() {
            self.set_cluster(cluster_id)?;
        }
        Ok(())
    }

    /// Overwrites the cluster ID on disk. `DataDirectory::meta` still returns the ID read at startup.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub fn set_cluster(&self, cluster_id: &str) -> Result<(), LogStoreError> {
        self.write_meta(&Meta { cluster_id: cluster_id.to_owned(), ..self.meta.clone() })
    }

    /// Removes the files that the node's first start created. Must be called before any replica is created. Does
    /// nothing if the directory was already initialized when it was opened.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub fn undo_first_start(self) -> Result<(), LogStoreError> {
        if self.initial_dirs.is_empty() {
            return Ok(());
        }

        // The order of these removals matters. After a crash at any step, the data directory is either still valid or
        // treated as new.
        let disk = &*self.disk;
        for name in [LAST_ROUND, META] {
            remove_file(disk, &self.path.join(name))?;
            disk.sync_dir(&self.path).map_err(LogStoreError::io("sync", &self.path))?;
        }

        for before in &self.initial_dirs {
            let dir = &before.path;
            for entry in list_if_exists(disk, dir)? {
                if !entry.is_dir && !before.contains(&entry) {
                    remove_file(disk, &dir.join(entry.name))?;
                }
            }
            disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;

            if before.entries.is_none() {
                disk.remove_dir(dir).map_err(LogStoreError::io("remove", dir))?;
            }
        }
        Ok(())
    }

    fn write_meta(&self, meta: &Meta) -> Result<(), LogStoreError> {
        let path = self.path.join(META);
        let Meta { cluster_id, node_id, directory_id } = meta;
        let text = format!(
            "# The identity of this data directory. Written once; a copy with another identity is refused.\n\
             format_version = {FORMAT_VERSION}\ncluster_id = \"{cluster_id}\"\nnode_id = {node_id}\n\
             directory_id = \"{directory_id}\"\n"
        );
        write_file_atomically(&*self.disk, &path, text.as_bytes()).map_err(LogStoreError::io("write", &path))
    }
}

/// Durably creates a directory and its missing parents.
fn make_dirs(disk: &dyn Disk, path: &Path) -> Result<(), LogStoreError> {
    let mut missing = Vec::new();
    let mut dir = path;
    while !disk.exists(dir).map_err(LogStoreError::io("look for", dir))? {
        missing.push(dir);
        let Some(parent) = named_parent(dir) else { break };
        dir = parent;
    }

    for dir in missing.iter().rev() {
        disk.create_dir(dir).map_err(LogStoreError::io("make", *dir))?;
        let parent = parent_of(dir);
        disk.sync_dir(parent).map_err(LogStoreError::io("sync", parent))?;
    }

    if missing.is_empty() {
        // An earlier process may have created the directory and then been killed. The directory entry may then exist
        // only in the page cache, so sync the parent. Ignore errors: if the parent is unreadable, that process did not
        // create it.
        let _ = disk.sync_dir(parent_of(path));
    }
    Ok(())
}

fn parent_of(path: &Path) -> &Path {
    named_parent(path).unwrap_or(Path::new("."))
}

/// Like `Path::parent`, but `None` instead of an empty path if `path` is a single name.
fn named_parent(path: &Path) -> Option<&Path> {
    path.parent().filter(|parent| !parent.as_os_str().is_empty())
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<Arc<dyn DiskFile>, LogStoreError> {
    let path = dir.join(LOCK);
    disk.lock(&path).map_err(|error| {
        if error.kind() == std::io::ErrorKind::WouldBlock {
            LogStoreError::Rejected(format!(
                "{} is in use by another process: stop that process, or choose another data directory",
                dir.display()
            ))
        } else {
            LogStoreError::io("lock", &path)(error)
        }
    })
}

/// Reads the cluster and node that own a data directory; `None` if its first start never completed. Read-only.
///
/// # Errors
/// [`LogStoreError::Rejected`] if the identity file is unreadable or has a newer format; [`LogStoreError::Io`].
pub fn identity(disk: &dyn Disk, dir: &Path) -> Result<Option<Meta>, LogStoreError> {
    read_meta(disk, dir)
}

/// Recreates a lost WAL directory. A WAL directory owned by another data directory is left untouched, and opening it
/// later fails.
///
/// # Errors
/// [`LogStoreError::Io`].
pub fn own_wal_dir(disk: &dyn Disk, wal_dir: &Path, directory_id: Uuid) -> Result<(), LogStoreError> {
    make_dirs(disk, wal_dir)?;
    let owner = wal_dir.join(OWNER);
    if disk.exists(&owner).map_err(LogStoreError::io("look for", &owner))? {
        return Ok(());
    }
    write_owner(disk, wal_dir, directory_id)
}

fn write_owner(disk: &dyn Disk, wal_dir: &Path, directory_id: Uuid) -> Result<(), LogStoreError> {
    let owner = wal_dir.join(OWNER);
    write_file_atomically(disk, &owner, format!("{directory_id}\n").as_bytes())
        .map_err(LogStoreError::io("write", &owner))
}

fn read_meta(disk: &dyn Disk, dir: &Path) -> Result<Option<Meta>, LogStoreError> {
    let path = dir.join(META);
    if !disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        return Ok(None);
    }
    let text = read_text(disk, &path)?.unwrap_or_default();

    let version = meta_number(&text, "format_version");
    if let Some(version) = version
        && version > i64::from(FORMAT_VERSION)
    {
        return Err(LogStoreError::Rejected(format!(
            "{} has format {version}, but this version of Alluvium supports formats up to {FORMAT_VERSION}: start the \
             version that wrote it, or a later one",
            dir.display()
        )));
    }

    match parse_meta(&text) {
        Some(meta) if version.is_some() => Ok(Some(meta)),
        _ => Err(LogStoreError::Rejected(format!(
            "{} cannot be read: it needs format_version, cluster_id, node_id and directory_id. Restore it from a copy of \
             the data directory",
            path.display()
        ))),
    }
}

fn parse_meta(text: &str) -> Option<Meta> {
    Some(Meta {
        cluster_id: meta_value(text, "cluster_id")?.to_owned(),
        node_id: meta_number(text, "node_id")?.try_into().ok()?,
        directory_id: meta_value(text, "directory_id")?.parse().ok()?,
    })
}

/// The value of the first line `name = value` in the text of `meta.toml`, without quotes.
fn meta_value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut assignments = text.lines().filter_map(|line| line.split_once('='));
    let (_, value) = assignments.find(|(key, _)| key.trim() == name)?;
    Some(value.trim().trim_matches('"'))
}

fn meta_number(text: &str, name: &str) -> Option<i64> {
    meta_value(text, name)?.parse().ok()
}

/// Reads a whole file; `None` if it is not UTF-8.
fn read_text(disk: &dyn Disk, path: &Path) -> Result<Option<String>, LogStoreError> {
    let file = disk.open(path, Access::Read).map_err(LogStoreError::io("open", path))?;
    let bytes = file.read_all().map_err(LogStoreError::io("read", path))?;
    Ok(String::from_utf8(bytes).ok())
}

/// Returns the directory's identity, or `None` if it is new. Rejects another node's directory. Read-only.
fn check(
    disk: &dyn Disk,
    dir: &Path,
    wal_dir: &Path,
    opener: &Opener,
) -> Result<Option<Meta>, LogStoreError> {
    let known = read_meta(disk, dir)?;
    match &known {
        Some(meta) => {
            check_meta(dir, meta, opener)?;
            check_wal_dir(disk, dir, wal_dir, meta)?;
        }
        None => {
            check_new(disk, dir)?;
            check_new_wal_dir(disk, dir, wal_dir)?;
        }
    }
    Ok(known)
}

fn check_meta(dir: &Path, meta: &Meta, opener: &Opener) -> Result<(), LogStoreError> {
    let theirs = meta.node_id;
    let ours = opener.node_id;
    if theirs == ours {
        return Ok(());
    }
    Err(LogStoreError::Rejected(format!(
        "{} belongs to node {theirs}, this is node {ours}: start it with --node-id {theirs}, or choose the data directory of node {ours}",
        dir.display()
    )))
}

/// A directory without `meta.toml` may contain only the leftovers of an interrupted first start.
fn check_new(disk: &dyn Disk, dir: &Path) -> Result<(), LogStoreError> {
    const ALLOWED: [&str; 7] =
        [LOCK, CHECKPOINT, CHECKPOINT_COPY, RESTORING, ISSUER_KEYS, "wal", "lost+found"];

    for entry in list_if_exists(disk, dir)? {
        let name = entry.name.to_string_lossy();
        let is_allowed = ALLOWED.contains(&name.as_ref()) || name.ends_with(".tmp");
        if !is_allowed {
            return Err(LogStoreError::Rejected(format!(
                "{} is not a data directory: it has no {META} but holds '{name}'. Choose an empty directory, or \
                 restore {META} if this was one",
                dir.display()
            )));
        }
    }
    Ok(())
}

/// Checks that the `owner` file of the WAL names this data directory.
fn check_wal_dir(disk: &dyn Disk, data: &Path, wal_dir: &Path, meta: &Meta) -> Result<(), LogStoreError> {
    let path = wal_dir.join(OWNER);
    let owner = if disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        read_text(disk, &path)?
    } else {
        None
    };

    let is_ours = owner.is_some_and(|owner| owner.trim() == meta.directory_id.to_string());
    if !is_ours {
        return Err(LogStoreError::Rejected(format!(
            "{} does not hold the write-ahead log of {} ({} should say {}): set wal.dir to the directory used before, or \
             move its files here. {}",
            wal_dir.display(),
            data.display(),
            path.display(),
            meta.directory_id,
            doctor(data)
        )));
    }
    Ok(())
}

/// Checks that the WAL of a new data directory is empty. A node writes nothing to the WAL until its data directory is
/// initialized, so a non-empty WAL must belong to a different data directory.
fn check_new_wal_dir(disk: &dyn Disk, data: &Path, wal_dir: &Path) -> Result<(), LogStoreError> {
    for entry in list_if_exists(disk, wal_dir)? {
        if wal::file_number(&entry.name).is_none() {
            continue;
        }

        let path = wal_dir.join(&entry.name);
        let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        let mut head = [0; 32];
        let read = file.read_at(&mut head, 0).map_err(LogStoreError::io("read", &path))?;
        let was_written = head[..read].iter().any(|byte| *byte != 0);
        if was_written {
            return Err(LogStoreError::Rejected(format!(
                "{} holds the write-ahead log of another data directory than {}: choose an empty directory for wal.dir",
                wal_dir.display(),
                data.display()
            )));
        }
    }
    Ok(())
}

fn list_if_exists(disk: &dyn Disk, dir: &Path) -> Result<Vec<DirEntry>, LogStoreError> {
    if !disk.exists(dir).map_err(LogStoreError::io("look for", dir))? {
        return Ok(Vec::new());
    }
    disk.list(dir).map_err(LogStoreError::io("list", dir))
}

#[cfg(test)]
mod tests {
    use std::{
        fs, io,
        sync::atomic::{AtomicUsize, Ordering},
    };

    use super::*;
    use crate::disk::RealDisk;

    /// A real disk on which one listing fails.
    #[derive(Debug)]
    struct FlakyDisk {
        /// The number of the listing that fails, counting from 0.
        failing: usize,
        listings: AtomicUsize,
    }

    impl Disk for FlakyDisk {
        fn list(&self, dir: &Path) -> io::Result<Vec<DirEntry>> {
            let number = self.listings.fetch_add(1, Ordering::Relaxed);
            if number == self.failing {
                return Err(io::Error::other("simulated failure of a listing"));
            }
            RealDisk.list(dir)
        }
        fn open(&self, path: &Path, access: Access) -> io::Result<Arc<dyn DiskFile>> {
            RealDisk.open(path, access)
        }
        fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
            RealDisk.rename(from, to)
        }
        fn remove_file(&self, path: &Path) -> io::Result<()> {
            RealDisk.remove_file(path)
        }
        fn remove_dir(&self, path: &Path) -> io::Result<()> {
            RealDisk.remove_dir(path)
        }
        fn create_dir(&self, path: &Path) -> io::Result<()> {
            RealDisk.create_dir(path)
        }
        fn exists(&self, path: &Path) -> io::Result<bool> {
            RealDisk.exists(path)
        }
        fn sync_dir(&self, dir: &Path) -> io::Result<()> {
            RealDisk.sync_dir(dir)
        }
        fn sync_file_system(&self, path: &Path) -> io::Result<()> {
            RealDisk.sync_file_system(path)
        }
        fn free_bytes(&self, path: &Path) -> io::Result<u64> {
            RealDisk.free_bytes(path)
        }
        fn lock(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
            RealDisk.lock(path)
        }
        fn page_cache_id(&self, dir: &Path) -> Uuid {
            RealDisk.page_cache_id(dir)
        }
    }

    #[test]
    fn undoing_a_first_start_keeps_earlier_files_whichever_listing_fails() {
        for failing in 0..100 {
            let root = tempfile::tempdir().unwrap();
            let data = root.path().join("data");
            let wal_dir = root.path().join("shared");
            let earlier_file = wal_dir.join("notes.txt");
            fs::create_dir(&wal_dir).unwrap();
            fs::write(&earlier_file, "not ours").unwrap();

            let disk = Arc::new(FlakyDisk { failing, listings: AtomicUsize::new(0) });
            let opener = Opener {
                node_id: 1,
                new_cluster_id: String::new(),
                new_directory_id: Uuid::nil(),
                wal_dir: Some(wal_dir),
            };
            let undone = DataDirectory::open(disk, &data, &opener).and_then(DataDirectory::undo_first_start);
            assert!(earlier_file.exists(), "listing {failing} failed");

            if undone.is_ok() {
                // This run needed fewer listings, so each of them has failed once.
                assert!(failing > 0 && !data.exists());
                return;
            }
        }
        panic!("the first start was never undone");
    }
}
