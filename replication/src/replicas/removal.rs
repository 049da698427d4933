//! Removes local replicas, and deletes or preserves their files.
//!
//! ```text
//!  reject requests -> stop the Raft task -> Dropped record durable -> rename directory -> delete files, one directory at a time
//!   (immediately)                                 the name can be reused from here on ^
//! ```
//! Deleting files needs two independent reasons: a committed record that removed their replica, and an image that the
//! controller has confirmed. All other files move to `<data>/unclaimed`. A replaced replica's
//! files stay there until its replacement is a voter, or needs the space while other nodes have a majority of intact replicas.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared, join_all},
};
use log_store::{
    LogStoreError, ReplicaId,
    disk::Disk,
    recovery::{forget_rescued, keep_rescued, remove_partition_directory},
    unclaimed::{self, Replaced, holds_records, protect, set_aside, unprotect},
    wal::WalRecord,
};
use tokio::{sync::oneshot, task::JoinHandle};
use uuid::Uuid;

use crate::{
    NodeOptions, Partition, ReplicationError, lock,
    metadata::{METADATA_TOPIC_ID, MetadataImage},
    partition::{PartitionKey, raft_task::stop_raft_tasks},
    storage::{
        background::{DiskWork, Job},
        flusher::{AfterDurable, Flusher, Work},
    },
    tasks,
};

/// Longest file name that file systems allow, bytes.
const NAME_MAX: usize = 255;

/// A replica removal, which completes once the directory has been renamed.
pub(crate) type Removal = Shared<BoxFuture<'static, Result<(), ReplicationError>>>;

/// What happens to a removed replica's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FileDisposition {
    /// The replica was deleted, so its files are deleted too.
    Removed,
    /// The files stay in `<data>/unclaimed` until the controller has confirmed the removal, and any new replica is a voter.
    Replaced,
    /// The files may hold the only copy of some records. They stay in `<data>/unclaimed` until an operator removes
    /// them.
    Kept,
}

/// Whether the controller vouches for an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Confirmation {
    /// The image is the controller's own, or reaches a commit offset that the controller has just reported.
    Confirmed,
    Unconfirmed,
}

impl FileDisposition {
    /// Decides what to do with the files of a replica that `image` does not assign to this node.
    pub(crate) fn of(image: &MetadataImage, confirmation: Confirmation, partition: &Partition) -> Self {
        let topic_id = partition.topic_id();
        let replica = partition.replica();

        let is_removed = image.has_removed(topic_id, partition.index(), replica);
        if !is_removed {
            tracing::warn!(
                ?partition,
                "the metadata lacks this replica, but has no record that deleted it, so its files are kept"
            );
            return Self::Kept;
        }

        let topic = image.topics_by_id.get(&topic_id);
        let is_abandoned = topic.is_some_and(|topic| topic.moves.abandoned.contains(&replica));
        if is_abandoned || partition.has_diverged() {
            return Self::Kept;
        }

        if confirmation == Confirmation::Confirmed && is_obsolete(image, topic_id, partition.index(), replica)
        {
            Self::Removed
        } else {
            Self::Replaced
        }
    }
}

/// Whether a replica's topic was deleted, or a completed reassignment removed the replica. A reassignment completes only
/// after the new replicas have caught up and become voters.
fn is_obsolete(image: &MetadataImage, topic: Uuid, partition: i32, replica: ReplicaId) -> bool {
    image.has_removed(topic, partition, replica)
        && image.topics_by_id.get(&topic).is_none_or(|topic| !topic.is_moving(partition))
}

/// A removal that has not renamed its directory: it is still running, or has failed.
#[derive(Clone)]
struct Unfinished {
    removal: Removal,
    disposition: FileDisposition,
}

/// Replica removals in progress.
pub(super) struct Removals {
    options: NodeOptions,
    flusher: Arc<Flusher>,
    /// By the [`key`] of the directory name.
    unfinished: Mutex<HashMap<String, Unfinished>>,
    /// The topic and replica IDs of the replicas that were set aside rather than deleted.
    set_aside: Mutex<HashSet<(Uuid, ReplicaId)>>,
    trash: Arc<Trash>,
}

impl Removals {
    pub(super) fn new(options: NodeOptions, flusher: Arc<Flusher>) -> Arc<Self> {
        let trash = Arc::new(Trash { disk: Arc::clone(&options.disk), state: Mutex::default() });
        let set_aside =
            Mutex::new(unclaimed::owners(&*options.disk, &options.data_dir).into_iter().collect());
        Arc::new(Self { options, flusher, unfinished: Mutex::default(), set_aside, trash })
    }

    pub(super) fn was_set_aside(&self, topic: Uuid, replica: ReplicaId) -> bool {
        lock(&self.set_aside).contains(&(topic, replica))
    }

    /// Removes a replica. Requests fail with `TopicDeleted` immediately; cleanup runs in the background.
    pub(super) fn remove_replica(
        self: &Arc<Self>,
        partition: Arc<Partition>,
        disposition: FileDisposition,
    ) -> Removal {
        partition.delete();
        if disposition != FileDisposition::Removed {
            lock(&self.set_aside).insert((partition.topic_id(), partition.replica()));
        }

        let runtime = partition.lane().runtime().clone();
        let directory = partition.directory();
        let directory_key = key(&directory);
        let this = Arc::downgrade(self);
        let removal = async move {
            let Some(this) = this.upgrade() else { return Err(ReplicationError::Stopping) };

            // Stop the Raft task first: nothing may follow the `Dropped` record in the WAL.
            stop_raft_tasks(std::slice::from_ref(&partition)).await;
            // If this fails, nothing is cached, or the node is stopping.
            let _ = partition.end_caching().await;

            let renamed = this.drop_replica(partition, &directory, disposition).await;
            match &renamed {
                Ok(()) => _ = lock(&this.unfinished).remove(&key(&directory)),
                Err(error) => {
                    tracing::warn!(%error, "failed to remove the files of a deleted partition; they stay until the next start")
                }
            }
            renamed
        };

        let removal = removal.boxed().shared();
        lock(&self.unfinished).insert(directory_key, Unfinished { removal: removal.clone(), disposition });
        runtime.spawn(tasks::boxed(removal.clone()));
        removal
    }

    /// Makes a replica's removal durable, then renames its directory.
    async fn drop_replica(
        &self,
        partition: Arc<Partition>,
        directory: &str,
        disposition: FileDisposition,
    ) -> Result<(), ReplicationError> {
        let replica = partition.replica();
        let is_placeholder = partition.open_log().is_none() && self.flusher.durable_state(replica).is_none();
        self.flusher.remove_partition(replica);
        let lane = Arc::clone(partition.lane());
        if disposition != FileDisposition::Removed {
            self.protect(&partition, directory, disposition).await?;
        }

        let replaced = (disposition == FileDisposition::Replaced).then_some(Replaced {
            topic_id: partition.topic_id(),
            partition: partition.index(),
            replica,
        });
        let trash_path = self.trash_path(directory);
        let data_dir = self.options.data_dir.clone();
        let name = directory.to_owned();
        let to = trash_path.clone();
        let (sender, renamed) = oneshot::channel();
        let rename: DiskWork = Box::new(move |disk: &dyn Disk| {
            partition.leave_directory();
            forget_rescued(disk, &data_dir, replica);
            let moved = move_away(disk, &data_dir, &name, &to, disposition, replaced);
            // The receiver may have been dropped.
            let _ = sender.send(moved);
        });

        let was_corrupt = self.flusher.files().forget_corrupt(replica);
        if was_corrupt || is_placeholder {
            // Skip the `Dropped` record: the WAL has no records for a replica whose state is unreadable or gone.
            self.flusher.files().add(Job::Run(rename));
        } else {
            lane.push(Work::record(WalRecord::Dropped { replica }, AfterDurable::Then(rename)));
        }

        let moved = renamed.await.map_err(|_| ReplicationError::Stopping)??;
        if moved == Moved::ToTrash {
            self.trash.add(trash_path);
        }
        Ok(())
    }

    /// Prepares a replica's directory before the replica's `Dropped` WAL record is written. If the node crashes after
    /// that record, the directory and all its batches still survive.
    async fn protect(
        &self,
        partition: &Arc<Partition>,
        directory: &str,
        disposition: FileDisposition,
    ) -> Result<(), ReplicationError> {
        if !partition.flushed().await {
            return Err(ReplicationError::Stopping);
        }

        let data_dir = self.options.data_dir.clone();
        let dir = data_dir.join(directory);
        let replica = partition.replica();
        let work = move |disk: &dyn Disk| {
            // The second step runs even if the first has failed.
            let protected = protect(disk, &dir);
            let kept = if disposition == FileDisposition::Kept {
                keep_rescued(disk, &data_dir, replica)
            } else {
                Ok(())
            };
            protected.and(kept)
        };
        if let Err(error) = self.on_worker(work).await? {
            tracing::warn!(%error, "failed to sync a replica's files; setting them aside anyway");
        }
        Ok(())
    }

    pub(super) async fn has_replaced(&self) -> bool {
        let data_dir = self.options.data_dir.clone();
        self.on_worker(move |disk| !unclaimed::replaced(disk, &data_dir).is_empty()).await.unwrap_or(false)
    }

    /// Deletes the kept files of replaced replicas. A replica's files are deleted if its topic was deleted, if its
    /// replacement is complete, or if its partition is in `dispensable`. The files of a replaced metadata replica are
    /// always deleted. The controller must have confirmed `image`.
    pub(super) async fn delete_replaced(
        &self,
        image: Arc<MetadataImage>,
        dispensable: HashSet<PartitionKey>,
    ) {
        let data_dir = self.options.data_dir.clone();
        let released = self.on_worker(move |disk| {
            unclaimed::release(disk, &data_dir, |old| {
                old.topic_id == METADATA_TOPIC_ID
                    || dispensable.contains(&(old.topic_id, old.partition))
                    || is_obsolete(&image, old.topic_id, old.partition, old.replica)
            })
        });

        for directory in released.await.unwrap_or_default() {
            self.trash.add(directory);
        }
    }

    /// Whether any files in the `unclaimed/` directory need an operator's attention. That directory keeps the files of
    /// removed replicas.
    pub(super) async fn has_unclaimed(&self) -> bool {
        let data_dir = self.options.data_dir.clone();
        self.on_worker(move |disk| !unclaimed::unclaimed(disk, &data_dir).is_empty()).await.unwrap_or(false)
    }

    /// Runs `work` on a background thread that may wait for the disk.
    pub(super) async fn on_worker<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk) -> T + Send + 'static,
    ) -> Result<T, ReplicationError> {
        let (sender, result) = oneshot::channel();
        self.flusher.files().add(Job::Run(Box::new(move |disk| drop(sender.send(work(disk))))));
        result.await.map_err(|_| ReplicationError::Stopping)
    }

    /// The unfinished removals for these directories.
    pub(super) fn unfinished_in(&self, directories: impl Iterator<Item = String>) -> Vec<Removal> {
        let unfinished = lock(&self.unfinished);
        directories
            .filter_map(|directory| unfinished.get(&key(&directory)))
            .map(|found| found.removal.clone())
            .collect()
    }

    /// Frees a directory name, so that a new replica does not use another replica's files. First waits for any pending
    /// removal to rename the previous replica's directory. Then moves aside any directory that still has the name.
    pub(super) async fn free_directory_name(&self, directory: &str) -> Result<(), ReplicationError> {
        let previous = lock(&self.unfinished).get(&key(directory)).cloned();
        // Nothing is known about a directory without a removal, so its files are kept.
        let mut disposition = FileDisposition::Kept;
        if let Some(previous) = previous {
            disposition = previous.disposition;
            if previous.removal.await.is_ok() {
                return Ok(());
            }
        }

        let trash_path = self.trash_path(directory);
        let moved = move_away(
            &*self.options.disk,
            &self.options.data_dir,
            directory,
            &trash_path,
            disposition,
            None,
        )?;
        if moved == Moved::ToTrash {
            self.trash.add(trash_path);
        }

        lock(&self.unfinished).remove(&key(directory));
        Ok(())
    }

    /// The new name for a directory that will be removed: `<topic>-<n>.<unique>-delete`, as in Kafka. The topic is
    /// shortened if the name would be too long.
    fn trash_path(&self, directory: &str) -> PathBuf {
        let (topic, partition) = directory.rsplit_once('-').unwrap_or((directory, "0"));
        let unique = Uuid::from_u64_pair((self.options.entropy)(), (self.options.entropy)()).simple();
        let rest = format!("-{partition}.{unique}-delete");
        // Topic names are ASCII, so they can be cut at any byte.
        let topic = topic.get(..NAME_MAX - rest.len()).unwrap_or(topic);
        self.options.data_dir.join(format!("{topic}{rest}"))
    }

    /// Waits for all removals to finish, including file deletion.
    pub(super) async fn finish(&self) {
        let removals: Vec<_> =
            lock(&self.unfinished).values().map(|unfinished| unfinished.removal.clone()).collect();
        join_all(removals).await;

        let removing = lock(&self.trash.state).removing.take();
        if let Some(removing) = removing {
            // A panic was logged where it happened.
            let _ = removing.await;
        }
    }
}

/// A directory's key in `Removals::unfinished`. On a case-insensitive file system, `orders-0` cannot be created until an old
/// `Orders-0` has been renamed. So where the file system may ignore case, both names get the same key.
fn key(directory: &str) -> String {
    if log_store::sys::MAY_IGNORE_CASE { directory.to_ascii_lowercase() } else { directory.to_owned() }
}

/// Where [`move_away`] has moved a directory.
#[derive(PartialEq, Eq)]
enum Moved {
    /// The directory did not exist.
    Nowhere,
    ToUnclaimed,
    /// The caller should delete it.
    ToTrash,
}

/// Moves a directory, if it exists, so that its name can be reused. A directory with records that must be kept is moved
/// to `<data>/unclaimed`. Any other directory is renamed to `trash_path`.
fn move_away(
    disk: &dyn Disk,
    data_dir: &Path,
    directory: &str,
    trash_path: &Path,
    disposition: FileDisposition,
    replaced: Option<Replaced>,
) -> Result<Moved, LogStoreError> {
    let dir = data_dir.join(directory);
    if !disk.exists(&dir).map_err(LogStoreError::io("look for", &dir))? {
        return Ok(Moved::Nowhere);
    }

    if disposition != FileDisposition::Removed && holds_records(disk, &dir)? {
        match replaced {
            Some(replaced) => replaced.set_aside(disk, data_dir, directory)?,
            None => set_aside(disk, data_dir, directory)?,
        };
        return Ok(Moved::ToUnclaimed);
    }

    unprotect(disk, &dir)?;
    disk.rename(&dir, trash_path).map_err(LogStoreError::io("rename", &dir))?;
    Ok(Moved::ToTrash)
}

/// The directories of deleted partitions that are waiting to be removed. A separate thread removes them one at a time,
/// so that deleting another partition does not have to wait for the removal.
struct Trash {
    disk: Arc<dyn Disk>,
    state: Mutex<TrashState>,
}

#[derive(Default)]
struct TrashState {
    directories: VecDeque<PathBuf>,
    is_removing: bool,
    removing: Option<JoinHandle<()>>,
}

impl Trash {
    fn add(self: &Arc<Self>, directory: PathBuf) {
        let mut state = lock(&self.state);
        state.directories.push_back(directory);

        if !state.is_removing {
            state.is_removing = true;
            let trash = Arc::clone(self);
            state.removing = Some(tasks::spawn_blocking(move || trash.remove_all()));
        }
    }

    fn remove_all(&self) {
        while let Some(directory) = self.next() {
            match remove_partition_directory(&*self.disk, &directory) {
                Ok(()) => {}
                // The directory did not exist.
                Err(LogStoreError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to remove the files of a deleted partition; they stay until the next start")
                }
            }
        }
    }

    fn next(&self) -> Option<PathBuf> {
        let mut state = lock(&self.state);
        let next = state.directories.pop_front();
        state.is_removing = next.is_some();
        next
    }
}
