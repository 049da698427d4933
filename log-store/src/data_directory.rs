//! The data directory's identity: which cluster and node it belongs to, which process uses it now, and whether this version
//! can read it.
//!
//! ```text
//!   <data>/.lock       locked (flock) while a process uses the directory
//!   <data>/meta.toml   format_version, cluster_id, node_id, directory_id: written at the end of the first start. A node of
//!                      several gets its cluster_id a moment later, when it has met the others
//!   <wal.dir>/owner    the directory_id, so that no node uses the write-ahead log of another data directory
//!   <data>/<topic>-<n>/partition.metadata   Kafka's: the topic id
//!   <data>/<topic>-<n>/producers.raft       a cache: the producers' state as of a checkpoint
//!   <data>/last-round  what the write-ahead log must reach, see `last_round`
//!   <data>/promises    in a cluster: how much other nodes have said that they wrote, and what was committed
//!   <data>/recovering  exists while `alluvium recover` runs, and after it was interrupted
//!   <data>/rejoining   exists while a node that lost records or votes waits for new replicas
//!   <data>/unclaimed/  directories that no durable record names, see `unclaimed`
//! ```
//! The first start writes `meta.toml` last. A directory without it contains nothing that was ever acknowledged: an
//! interrupted first start is simply repeated, and a directory with other files but no `meta.toml` is refused.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use uuid::Uuid;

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

/// The format that is written; this one and older ones are read.
pub const FORMAT_VERSION: u32 = 1;
/// The identity file.
pub const META: &str = "meta.toml";
/// The lock file.
pub const LOCK: &str = ".lock";
/// How much other nodes have said that they wrote.
pub const PROMISES: &str = "promises";
/// Marks a directory that `alluvium recover` has not finished.
pub const RECOVERING: &str = "recovering";
/// Marks a survivor that takes another one's metadata at its next start.
pub const SUPERSEDED: &str = "metadata-superseded";
/// Marks a node that was told that it lost records or votes, until it has rejoined its cluster.
pub const REJOINING: &str = "rejoining";
/// The file that names the data directory to which a write-ahead log belongs.
const OWNER: &str = "owner";

/// The cluster and the node that a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Meta {
    /// The cluster's id, as Kafka writes one.
    pub cluster_id: String,
    /// The node's id.
    pub node_id: i32,
    /// The directory's own id.
    pub directory_id: Uuid,
}

/// The node that opens the directory.
#[derive(Clone, Debug)]
pub struct Opener {
    /// The node's id.
    pub node_id: i32,
    /// The cluster id of a new directory.
    pub new_cluster_id: String,
    /// The id of a new directory.
    pub new_directory_id: Uuid,
    /// The write-ahead log's directory, where it is not `<data>/wal`.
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
    /// If the directory was new when it was opened: it and the write-ahead log's, each with the names that it had, if it existed.
    found_empty: Vec<(PathBuf, Option<Vec<DirEntry>>)>,
    _locks: Vec<Arc<dyn DiskFile>>,
}

impl DataDirectory {
    /// Checks and locks a directory, and creates it if it is missing. Writes nothing else, and nothing at all where the
    /// directory is refused for its content.
    ///
    /// # Errors
    /// [`LogStoreError::Refused`] where it is in use, belongs to another node, or has a newer format;
    /// [`LogStoreError::Io`].
    pub fn open(disk: Arc<dyn Disk>, path: &Path, opener: &Opener) -> Result<Self, LogStoreError> {
        let wal_dir = opener.wal_dir.clone().unwrap_or_else(|| path.join("wal"));
        // Check before locking, so that a refused directory gets no lock file. Check again below: another process may have
        // used the directory before it was locked.
        check(&*disk, path, &wal_dir, opener)?;
        let as_found = |dir: &Path| (dir.to_owned(), disk.list(dir).ok());
        let mut found_empty = vec![as_found(&wal_dir), as_found(path)];
        make_dirs(&*disk, path)?;
        let mut locks = vec![lock(&*disk, path)?];
        make_dirs(&*disk, &wal_dir)?;
        if opener.wal_dir.is_some() {
            locks.push(lock(&*disk, &wal_dir)?);
        }
        let known = check(&*disk, path, &wal_dir, opener)?;
        let fresh = known.is_none();
        found_empty.retain(|_| fresh);
        let meta = known.unwrap_or_else(|| Meta {
            cluster_id: opener.new_cluster_id.clone(),
            node_id: opener.node_id,
            directory_id: opener.new_directory_id,
        });
        Ok(Self { disk, path: path.to_owned(), wal_dir, meta, fresh, found_empty, _locks: locks })
    }

    /// The disk it is on.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.disk
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The write-ahead log's directory.
    pub fn wal_dir(&self) -> &Path {
        &self.wal_dir
    }

    /// The cluster and the node that it belongs to.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Whether its first start is not finished: then nothing in it was ever acknowledged.
    pub fn is_fresh(&self) -> bool {
        self.fresh
    }

    /// Ends the first start: from now on a missing checkpoint or write-ahead log counts as damage. The caller has made
    /// everything else durable.
    pub(crate) fn finish_first_start(&mut self) -> Result<(), LogStoreError> {
        if !self.fresh {
            return Ok(());
        }
        write_owner(&*self.disk, &self.wal_dir, self.meta.directory_id)?;
        self.write_meta(&self.meta)?;
        self.fresh = false;
        Ok(())
    }

    /// Notes the cluster that the node has joined, if the directory belongs to none yet.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub fn join(&self, cluster_id: &str) -> Result<(), LogStoreError> {
        match self.meta.cluster_id.is_empty() {
            true => self.set_cluster(cluster_id),
            false => Ok(()),
        }
    }

    /// Writes another cluster ID. [`DataDirectory::meta`] keeps the one from the start.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub fn set_cluster(&self, cluster_id: &str) -> Result<(), LogStoreError> {
        self.write_meta(&Meta { cluster_id: cluster_id.to_owned(), ..self.meta.clone() })
    }

    /// Removes the files of a first start that has created no replica. Does nothing to a directory that was in use before.
    ///
    /// # Errors
    /// [`LogStoreError::Io`].
    pub fn undo_first_start(self) -> Result<(), LogStoreError> {
        if self.found_empty.is_empty() {
            return Ok(());
        }
        // In this order every step leaves a directory that is valid, or new.
        let disk = &*self.disk;
        for name in [LAST_ROUND, META] {
            remove_file(disk, &self.path.join(name))?;
            disk.sync_dir(&self.path).map_err(LogStoreError::io("sync", &self.path))?;
        }
        for (dir, before) in &self.found_empty {
            let is_new =
                |entry: &DirEntry| !entry.is_dir && before.iter().flatten().all(|it| it.name != entry.name);
            for entry in list_if_there(disk, dir)?.into_iter().filter(is_new) {
                remove_file(disk, &dir.join(entry.name))?;
            }
            disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;
            if before.is_none() {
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

/// Makes a directory and its parents. Each new name is durable when it returns.
fn make_dirs(disk: &dyn Disk, path: &Path) -> Result<(), LogStoreError> {
    let mut missing = Vec::new();
    let mut dir = path;
    while !disk.exists(dir).map_err(LogStoreError::io("look for", dir))? {
        missing.push(dir);
        match dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            Some(parent) => dir = parent,
            None => break,
        }
    }
    for dir in missing.iter().rev() {
        disk.create_dir(dir).map_err(LogStoreError::io("make", *dir))?;
        let parent = parent_of(dir);
        disk.sync_dir(parent).map_err(LogStoreError::io("sync", parent))?;
    }
    if missing.is_empty() {
        // After a kill -9 the directory's name may be in the page cache only. A parent that cannot be read existed before
        // that.
        _ = disk.sync_dir(parent_of(path));
    }
    Ok(())
}

fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<Arc<dyn DiskFile>, LogStoreError> {
    let path = dir.join(LOCK);
    disk.lock(&path).map_err(|error| {
        if error.kind() == std::io::ErrorKind::WouldBlock {
            LogStoreError::Refused(format!(
                "{} is in use by another process: stop that one, or choose another data directory",
                dir.display()
            ))
        } else {
            LogStoreError::io("lock", &path)(error)
        }
    })
}

/// The cluster and the node that a data directory belongs to; `None` if its first start was never finished. Changes
/// nothing.
///
/// # Errors
/// [`LogStoreError::Refused`] where its identity cannot be read or is of a newer format; [`LogStoreError::Io`].
pub fn identity(disk: &dyn Disk, dir: &Path) -> Result<Option<Meta>, LogStoreError> {
    read_meta(disk, dir)
}

/// Creates a directory for the write-ahead log of a data directory that lost its own. A directory that belongs to another
/// data directory is left as it is; opening it is refused.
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
    let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
    let text =
        String::from_utf8(file.read_all().map_err(LogStoreError::io("read", &path))?).unwrap_or_default();
    let value = |name: &str| {
        let lines = text.lines().filter_map(|line| line.split_once('='));
        lines.map(|(key, value)| (key.trim(), value.trim().trim_matches('"'))).find(|(key, _)| *key == name)
    };
    let number = |name| value(name).and_then(|(_, value)| value.parse::<i64>().ok());
    let version = number("format_version");
    if let Some(version) = version
        && version > i64::from(FORMAT_VERSION)
    {
        return Err(LogStoreError::Refused(format!(
            "{} has format {version}, this version of Alluvium knows formats up to {FORMAT_VERSION}: start the version \
             that wrote it, or a later one",
            dir.display()
        )));
    }
    let meta = (|| {
        version?;
        Some(Meta {
            cluster_id: value("cluster_id")?.1.to_owned(),
            node_id: number("node_id")?.try_into().ok()?,
            directory_id: value("directory_id")?.1.parse().ok()?,
        })
    })();
    meta.map(Some).ok_or_else(|| {
        LogStoreError::Refused(format!(
            "{} cannot be read: it needs format_version, cluster_id, node_id and directory_id. Restore it from a copy of \
             the data directory",
            path.display()
        ))
    })
}

/// The directory's identity; `None` if it is a new one. Refuses a directory of another node. Changes nothing.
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
    let (theirs, ours) = (meta.node_id, opener.node_id);
    if theirs == ours {
        return Ok(());
    }
    Err(LogStoreError::Refused(format!(
        "{} belongs to node {theirs}, this is node {ours}: start it with --node-id {theirs}, or choose the data directory of node {ours}",
        dir.display()
    )))
}

/// A directory without identity may contain what an interrupted first start left, and nothing else.
fn check_new(disk: &dyn Disk, dir: &Path) -> Result<(), LogStoreError> {
    for entry in list_if_there(disk, dir)? {
        let name = entry.name.to_string_lossy();
        let ours = [LOCK, CHECKPOINT, CHECKPOINT_COPY, "wal", "lost+found"].contains(&&*name);
        if !ours && !name.ends_with(".tmp") {
            return Err(LogStoreError::Refused(format!(
                "{} is no data directory: it has no {META} but holds '{name}'. Choose an empty directory, or restore \
                 {META} if this was one",
                dir.display()
            )));
        }
    }
    Ok(())
}

fn check_wal_dir(disk: &dyn Disk, data: &Path, wal_dir: &Path, meta: &Meta) -> Result<(), LogStoreError> {
    let path = wal_dir.join(OWNER);
    let owner = if disk.exists(&path).map_err(LogStoreError::io("look for", &path))? {
        let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        String::from_utf8(file.read_all().map_err(LogStoreError::io("read", &path))?).ok()
    } else {
        None
    };
    if owner.as_deref().map(str::trim) != Some(meta.directory_id.to_string().as_str()) {
        return Err(LogStoreError::Refused(format!(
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

/// A first start writes no round: a log with rounds belongs to another data directory.
fn check_new_wal_dir(disk: &dyn Disk, data: &Path, wal_dir: &Path) -> Result<(), LogStoreError> {
    for entry in list_if_there(disk, wal_dir)? {
        if wal::file_number(&entry.name).is_none() {
            continue;
        }
        let path = wal_dir.join(&entry.name);
        let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
        let mut first = [0; 32];
        let read = file.read_at(&mut first, 0).map_err(LogStoreError::io("read", &path))?;
        if first[..read].iter().any(|byte| *byte != 0) {
            return Err(LogStoreError::Refused(format!(
                "{} holds the write-ahead log of another data directory than {}: choose an empty directory for wal.dir",
                wal_dir.display(),
                data.display()
            )));
        }
    }
    Ok(())
}

fn list_if_there(disk: &dyn Disk, dir: &Path) -> Result<Vec<DirEntry>, LogStoreError> {
    if !disk.exists(dir).map_err(LogStoreError::io("look for", dir))? {
        return Ok(Vec::new());
    }
    disk.list(dir).map_err(LogStoreError::io("list", dir))
}
