//! Quarantine for partition directories that neither the checkpoint nor the WAL refers to.
//!
//! Recovery deletes a partition's files only when a durable record for that replica says so. The checkpoint or WAL may
//! be a stale copy, so a partition directory that they do not mention may still hold acknowledged records. Recovery
//! therefore moves such directories to `<data>/unclaimed`, and reports them at every startup until the operator removes
//! them.
//!
//! While a replica is being replaced, its old files are also kept in `<data>/unclaimed` (see `Replaced`). These files
//! are not reported to the operator. They are deleted once the new replica has caught up.
//!
//! Segments that do not belong to their partition's log are moved to `<data>/unclaimed` too. After a power failure,
//! such segments may hold nothing but unacknowledged records, so they are reported only once.

mod erase;

use std::path::{Path, PathBuf};

use uuid::Uuid;

pub use self::erase::{Search, erase};
use crate::{
    LogStoreError, ReplicaId,
    disk::{Access, Disk},
    partition_files::remove_file,
    segment::raft_file::RaftHead,
};

/// Name of the quarantine directory within the data directory.
pub const UNCLAIMED: &str = "unclaimed";

/// If a partition directory contains this marker file, recovery quarantines the directory even if its replica was
/// dropped. No version deletes a directory that contains an unknown file, so this name is deliberately not among the
/// known partition files.
const KEEP: &str = "keep";
/// Directory name suffix of a `Replaced` replica.
const REPLACED: &str = "-replaced";
/// Subdirectory of the quarantine directory for segments that are not part of their partition's log. It has one
/// directory per partition.
const SEGMENTS: &str = "segments";

/// Lists the quarantined entries that need an operator's attention.
pub fn unclaimed(disk: &dyn Disk, data: &Path) -> Vec<String> {
    let mut names = names(disk, data);
    names.retain(|name| Replaced::parse(name).is_none() && name != SEGMENTS);
    names
}

fn names(disk: &dyn Disk, data: &Path) -> Vec<String> {
    // A missing folder, or one that cannot be listed, counts as empty.
    let entries = disk.list(&data.join(UNCLAIMED)).unwrap_or_default();
    entries.iter().map(|entry| entry.name.to_string_lossy().into_owned()).collect()
}

/// A replica whose files are kept until its replacement has caught up. Its directory is named
/// `<topic>-<partition>.<topic id>.<replica>-replaced`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replaced {
    pub topic_id: Uuid,
    pub partition: i32,
    pub replica: ReplicaId,
}

impl Replaced {
    /// Durably moves the replica's directory to `<data>/unclaimed`.
    pub fn set_aside(self, disk: &dyn Disk, data: &Path, directory: &str) -> Result<PathBuf, LogStoreError> {
        let to = move_in(disk, data, directory, &self.name(directory))?;
        tracing::warn!(to = %to.display(), "replacing a replica: its files are kept until the new one has caught up");
        Ok(to)
    }

    fn name(self, directory: &str) -> String {
        const MAX_TOPIC_BYTES: usize = 160;

        let topic = directory.rsplit_once('-').map_or(directory, |(topic, _)| topic);
        // Truncate the topic name to fit the 255-byte limit on file names. It is ASCII, so this cannot split a
        // character.
        let topic = topic.get(..MAX_TOPIC_BYTES).unwrap_or(topic);
        format!("{topic}-{}.{}.{}{REPLACED}", self.partition, self.topic_id.simple(), self.replica.0)
    }

    fn parse(name: &str) -> Option<Self> {
        // Read from the right, because the topic name may contain both separators.
        let mut fields = name.strip_suffix(REPLACED)?.rsplit(['.', '-']);
        let replica = ReplicaId(fields.next()?.parse().ok()?);
        let topic_id = Uuid::parse_str(fields.next()?).ok()?;
        let partition = fields.next()?.parse().ok()?;
        Some(Self { topic_id, partition, replica })
    }
}

/// The replaced replicas whose files are still kept.
pub fn replaced(disk: &dyn Disk, data: &Path) -> Vec<Replaced> {
    names(disk, data).iter().filter_map(|name| Replaced::parse(name)).collect()
}

/// The topic and replica IDs of the quarantined partition directories, as far as their names or files tell.
pub fn owners(disk: &dyn Disk, data: &Path) -> Vec<(Uuid, ReplicaId)> {
    let mut owners: Vec<_> =
        replaced(disk, data).into_iter().map(|replaced| (replaced.topic_id, replaced.replica)).collect();

    for name in unclaimed(disk, data) {
        if let Some(owner) = owner_of(disk, &data.join(UNCLAIMED).join(name)) {
            owners.push(owner);
        }
    }
    owners
}

/// The topic and replica ID in the first readable `.raft` file of a partition directory.
fn owner_of(disk: &dyn Disk, dir: &Path) -> Option<(Uuid, ReplicaId)> {
    for entry in disk.list(dir).ok()? {
        let path = dir.join(entry.name);
        if path.extension().is_some_and(|extension| extension == "raft")
            && let Ok(bytes) = disk.open(&path, Access::Read).and_then(|file| file.read_all())
            && let Ok(head) = RaftHead::decode(&bytes)
        {
            return Some((head.owner.topic_id, head.owner.replica));
        }
    }
    None
}

/// Prepares the directories of replaced replicas for deletion. Each directory that `is_obsolete` selects gets a new
/// name ending in `-delete`. Returns the new paths for the caller to delete.
pub fn release(disk: &dyn Disk, data: &Path, is_obsolete: impl Fn(Replaced) -> bool) -> Vec<PathBuf> {
    let mut released = Vec::new();
    for name in names(disk, data) {
        let Some(replaced) = Replaced::parse(&name) else { continue };
        if !is_obsolete(replaced) {
            continue;
        }

        match rename_for_deletion(disk, data, &name, replaced) {
            Ok(path) => released.push(path),
            Err(error) => tracing::warn!(%error, "failed to delete a replaced replica; will retry"),
        }
    }
    released
}

fn rename_for_deletion(
    disk: &dyn Disk,
    data: &Path,
    name: &str,
    replaced: Replaced,
) -> Result<PathBuf, LogStoreError> {
    let from = data.join(UNCLAIMED).join(name);
    let to = data.join(format!("replaced-{}.{}-delete", replaced.partition, replaced.replica.0));

    unprotect(disk, &from)?;
    disk.rename(&from, &to).map_err(LogStoreError::io("rename", &from))?;
    Ok(to)
}

/// Prepares a partition directory that will be quarantined once its replica is dropped. Adds a marker file, so that
/// recovery does not delete the directory. The WAL will no longer restore the replica's batches, so this also syncs the
/// segments, and the `.raft` files that name their owner.
pub fn protect(disk: &dyn Disk, dir: &Path) -> Result<(), LogStoreError> {
    let open_and_sync = |path: &Path| disk.open(path, Access::Write)?.sync();

    let keep = dir.join(KEEP);
    open_and_sync(&keep).map_err(LogStoreError::io("write", &keep))?;
    disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;

    for entry in disk.list(dir).map_err(LogStoreError::io("list", dir))? {
        let path = dir.join(&entry.name);
        let is_log_or_raft =
            path.extension().is_some_and(|extension| extension == "log" || extension == "raft");
        if !entry.is_dir && is_log_or_raft {
            open_and_sync(&path).map_err(LogStoreError::io("sync", &path))?;
        }
    }
    Ok(())
}

/// Undoes [`protect`], so that the directory can be removed.
pub fn unprotect(disk: &dyn Disk, dir: &Path) -> Result<(), LogStoreError> {
    if is_protected(disk, dir)? {
        remove_file(disk, &dir.join(KEEP))?;
    }
    Ok(())
}

pub(crate) fn is_protected(disk: &dyn Disk, dir: &Path) -> Result<bool, LogStoreError> {
    let keep = dir.join(KEEP);
    disk.exists(&keep).map_err(LogStoreError::io("look for", &keep))
}

/// Durably moves an entry of the data directory to `<data>/unclaimed`. Its old name can be reused immediately.
pub fn set_aside(disk: &dyn Disk, data: &Path, name: &str) -> Result<PathBuf, LogStoreError> {
    let to = move_in(disk, data, name, name)?;
    tracing::error!(
        from = %data.join(name).display(),
        to = %to.display(),
        "these files may hold records that no replica serves: they were moved, not deleted. If records are missing, \
         restore the data directory from a backup; otherwise remove them from the unclaimed directory"
    );
    Ok(to)
}

/// Durably moves a segment from its partition directory to `<data>/unclaimed`.
pub(crate) fn set_segment_aside(disk: &dyn Disk, partition: &Path, name: &str) -> Result<(), LogStoreError> {
    let mut folder = partition.parent().unwrap_or(partition).to_owned();
    for part in [UNCLAIMED.as_ref(), SEGMENTS.as_ref(), partition.file_name().unwrap_or_default()] {
        let parent = folder.clone();
        folder.push(part);
        disk.create_dir(&folder).map_err(LogStoreError::io("make", &folder))?;
        disk.sync_dir(&parent).map_err(LogStoreError::io("sync", &parent))?;
    }

    let to = move_to(disk, partition, name, &folder, name)?;
    tracing::warn!(
        from = %partition.join(name).display(),
        to = %to.display(),
        "an unknown segment was set aside, and is not served; 'alluvium dump segment' reads it"
    );
    Ok(())
}

/// Durably moves the entry `name` of the data directory to `<data>/unclaimed`.
fn move_in(disk: &dyn Disk, data: &Path, name: &str, new_name: &str) -> Result<PathBuf, LogStoreError> {
    let folder = data.join(UNCLAIMED);
    disk.create_dir(&folder).map_err(LogStoreError::io("make", &folder))?;
    move_to(disk, data, name, &folder, new_name)
}

/// Durably moves `dir/name` to `folder/new_name`, and returns the new path. If that name is taken, appends a number.
fn move_to(
    disk: &dyn Disk,
    dir: &Path,
    name: &str,
    folder: &Path,
    new_name: &str,
) -> Result<PathBuf, LogStoreError> {
    let mut to = folder.join(new_name);
    let mut number = 1;
    while disk.exists(&to).map_err(LogStoreError::io("look for", &to))? {
        number += 1;
        to = folder.join(format!("{new_name}.{number}"));
    }

    let from = dir.join(name);
    disk.rename(&from, &to).map_err(LogStoreError::io("rename", &from))?;
    for dir in [folder, dir] {
        disk.sync_dir(dir).map_err(LogStoreError::io("sync", dir))?;
    }
    Ok(to)
}

/// Whether a directory has a `.log` file that is not empty.
pub fn holds_records(disk: &dyn Disk, dir: &Path) -> Result<bool, LogStoreError> {
    for entry in disk.list(dir).map_err(LogStoreError::io("list", dir))? {
        if !entry.is_dir && entry.name.to_string_lossy().ends_with(".log") {
            let path = dir.join(&entry.name);
            let file = disk.open(&path, Access::Read).map_err(LogStoreError::io("open", &path))?;
            if file.len().map_err(LogStoreError::io("measure", &path))? > 0 {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{
        disk::RealDisk,
        partition_files::{is_partition_name, remove_partition_directory},
    };

    #[test]
    fn what_is_set_aside_keeps_its_name_and_replaces_nothing() {
        let data = tempfile::tempdir().unwrap();
        assert!(unclaimed(&RealDisk, data.path()).is_empty());
        for content in ["one", "two"] {
            let dir = data.path().join("a-0");
            fs::create_dir(&dir).unwrap();
            assert!(!holds_records(&RealDisk, &dir).unwrap());
            fs::write(dir.join("00000000000000000000.log"), content).unwrap();
            assert!(holds_records(&RealDisk, &dir).unwrap());
            let to = set_aside(&RealDisk, data.path(), "a-0").unwrap();
            assert_eq!(fs::read_to_string(to.join("00000000000000000000.log")).unwrap(), content);
            assert!(!dir.exists());
        }
        assert_eq!(unclaimed(&RealDisk, data.path()), ["a-0", "a-0.2"]);
    }

    #[test]
    fn a_replaced_replica_is_kept_until_it_is_obsolete() {
        let data = tempfile::tempdir().unwrap();
        let replaced = Replaced { topic_id: Uuid::from_u128(7), partition: 12, replica: ReplicaId(u64::MAX) };
        for topic in ["a.b-c".to_owned(), "x".repeat(249)] {
            let directory = format!("{topic}-12");
            let dir = data.path().join(&directory);
            fs::create_dir(&dir).unwrap();
            fs::write(dir.join("00000000000000000000.log"), "records").unwrap();
            protect(&RealDisk, &dir).unwrap();
            assert!(remove_partition_directory(&RealDisk, &dir).is_err());
            let kept = replaced.set_aside(&RealDisk, data.path(), &directory).unwrap();
            assert!(unclaimed(&RealDisk, data.path()).is_empty(), "no operator is needed");
            assert!(release(&RealDisk, data.path(), |it| it != replaced).is_empty());
            assert!(holds_records(&RealDisk, &kept).unwrap());
            let released = release(&RealDisk, data.path(), |it| it == replaced);
            assert!(!kept.exists() && is_partition_name(released[0].file_name().unwrap().to_str().unwrap()));
            remove_partition_directory(&RealDisk, &released[0]).unwrap();
        }
    }

    proptest::proptest! {
        #[test]
        fn other_names_are_not_taken_for_replaced_replicas(name in "[a-z0-9.-]{0,30}(-replaced)?") {
            assert_eq!(Replaced::parse(&name), None);
        }
    }
}
