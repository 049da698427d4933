//! Ends replicas of this node, and removes or keeps their files.
//!
//! ```text
//!  answers "deleted" -> core ends -> Dropped record durable -> directory renamed -> files removed, one directory after the other
//!       at once                       the name is free for another partition ^
//! ```
//! Only files of replicas that a durable record deleted are removed. All others are kept ([`log_store::unclaimed`]), those of a replaced
//! replica until its successor is a voter, or needs the space while a majority of intact replicas is elsewhere.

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
    recovery::{forget_rescued, remove_partition_directory},
    unclaimed::{self, Replaced, holds_records, protect, set_aside, unprotect},
    wal::WalRecord,
};
use tokio::{sync::oneshot, task::JoinHandle};
use uuid::Uuid;

use super::raft_task::end_cores;
use crate::{
    NodeOptions, Partition, ReplicationError, lock,
    metadata::{METADATA_TOPIC_ID, MetadataImage},
    storage::{
        background::{DiskWork, Job},
        flusher::{AfterDurable, Flusher, Work},
        lane::Lane,
    },
};

/// Longest file name that file systems allow, bytes.
const NAME_MAX: usize = 255;

/// The end of a replica: ready once its directory was renamed.
pub(crate) type End = Shared<BoxFuture<'static, Result<(), ReplicationError>>>;

/// What happens to the files of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The replica was deleted: they are removed.
    Removed,
    /// A new replica takes its place: they stay in `<data>/unclaimed` until that one is a voter.
    Replaced,
    /// They may hold the only copy of records: they stay in `<data>/unclaimed` until an operator removes them.
    Kept,
}

impl Fate {
    /// The fate of a replica that `image` does not place on this node.
    pub(crate) fn of(image: &MetadataImage, partition: &Partition) -> Self {
        let topic = image.topics_by_id.get(&partition.topic_id());
        let is_abandoned = topic.is_some_and(|it| it.moves.abandoned.contains(&partition.replica()));
        if is_abandoned || partition.has_diverged() || !image.has_given_out(partition.replica()) {
            Self::Kept
        } else if is_obsolete(image, partition.topic_id(), partition.index(), partition.replica()) {
            Self::Removed
        } else {
            Self::Replaced
        }
    }
}

/// Whether a replica's files may be deleted: the image knew it, and has since deleted its topic or completed the partition's moves without
/// it. A move completes only when the new replicas have caught up and vote.
fn is_obsolete(image: &MetadataImage, topic: Uuid, partition: i32, replica: ReplicaId) -> bool {
    let topic = image.topics_by_id.get(&topic);
    image.has_given_out(replica)
        && topic.is_none_or(|it| !it.is_moving(partition) && it.node_of(partition, replica).is_none())
}

/// Replicas that are being ended.
pub(super) struct Leaving {
    options: NodeOptions,
    flusher: Arc<Flusher>,
    /// By directory: replicas whose directory was not renamed yet, or could not be.
    ends: Mutex<HashMap<String, (End, Fate)>>,
    trash: Arc<Trash>,
}

impl Leaving {
    pub(super) fn new(options: NodeOptions, flusher: Arc<Flusher>) -> Arc<Self> {
        let trash = Arc::new(Trash { disk: Arc::clone(&options.disk), state: Mutex::default() });
        Arc::new(Self { options, flusher, ends: Mutex::default(), trash })
    }

    /// Ends a replica. It answers "deleted" from now on; the rest is done in the background.
    pub(super) fn give_up(self: &Arc<Self>, partition: Arc<Partition>, fate: Fate) -> End {
        partition.delete();
        let runtime = partition.lane().runtime().clone();
        let name = format!("{}-{}", partition.topic(), partition.index());
        let (leaving, directory) = (Arc::downgrade(self), name.clone());
        let end = async move {
            let Some(leaving) = leaving.upgrade() else { return Err(ReplicationError::Stopping) };
            // the group may queue nothing after the record that ends its replica
            end_cores(std::slice::from_ref(&partition)).await;
            let renamed = leaving.drop_replica(partition, &directory, fate).await;
            match &renamed {
                Ok(()) => _ = lock(&leaving.ends).remove(&key(&directory)),
                Err(error) => {
                    tracing::warn!(%error, "files of a deleted partition stay until the next start")
                }
            }
            renamed
        };
        let end = end.boxed().shared();
        lock(&self.ends).insert(key(&name), (end.clone(), fate));
        runtime.spawn(end.clone());
        end
    }

    /// Makes the end of a replica durable, then renames its directory.
    async fn drop_replica(
        &self,
        partition: Arc<Partition>,
        directory: &str,
        fate: Fate,
    ) -> Result<(), ReplicationError> {
        let replica = partition.replica();
        self.flusher.remove_partition(replica);
        let lane = Arc::clone(partition.lane());
        if fate != Fate::Removed {
            self.protect(&lane, directory).await?;
        }
        let (topic_id, index) = (partition.topic_id(), partition.index());
        let replaced = (fate == Fate::Replaced).then_some(Replaced { topic_id, partition: index, replica });
        let aside = self.aside(directory);
        let (data_dir, name, to) = (self.options.data_dir.clone(), directory.to_owned(), aside.clone());
        let (sender, renamed) = oneshot::channel();
        let rename: DiskWork = Box::new(move |disk: &dyn Disk| {
            partition.leave_directory();
            forget_rescued(disk, &data_dir, replica);
            // the caller may no longer wait
            let _ = sender.send(clear(disk, &data_dir, &name, &to, fate, replaced));
        });
        if self.flusher.files().forget_damaged(replica) {
            // the write-ahead log has no records of a replica whose state is unknown
            self.flusher.files().add(Job::Run(rename));
        } else {
            lane.push(Work::record(WalRecord::Dropped { replica }, AfterDurable::Then(rename)));
        }
        if renamed.await.map_err(|_| ReplicationError::Stopping)?? {
            self.trash.add(aside);
        }
        Ok(())
    }

    /// Makes a directory survive a crash after its replica's `Dropped` record, with all of its batches.
    async fn protect(&self, lane: &Lane, directory: &str) -> Result<(), ReplicationError> {
        let (sender, written) = oneshot::channel();
        lane.push(Work::barrier(sender));
        written.await.map_err(|_| ReplicationError::Stopping)?;
        let dir = self.options.data_dir.join(directory);
        if let Err(error) = self.on_worker(move |disk| protect(disk, &dir)).await? {
            tracing::warn!(%error, "the files of a replica are set aside without a sync");
        }
        Ok(())
    }

    /// Deletes the replaced replicas that are obsolete or `dispensable`. The node must have joined: its new replica of the metadata is complete then.
    pub(super) async fn delete_replaced(&self, image: Arc<MetadataImage>, dispensable: HashSet<(Uuid, i32)>) {
        let data_dir = self.options.data_dir.clone();
        let released = self.on_worker(move |disk| {
            unclaimed::release(disk, &data_dir, |it| {
                it.topic_id == METADATA_TOPIC_ID
                    || dispensable.contains(&(it.topic_id, it.partition))
                    || is_obsolete(&image, it.topic_id, it.partition, it.replica)
            })
        });
        for directory in released.await.unwrap_or_default() {
            self.trash.add(directory);
        }
    }

    /// Whether files that were set aside wait for an operator.
    pub(super) async fn has_unclaimed(&self) -> bool {
        let data_dir = self.options.data_dir.clone();
        self.on_worker(move |disk| !unclaimed::unclaimed(disk, &data_dir).is_empty()).await.unwrap_or(false)
    }

    async fn on_worker<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Disk) -> T + Send + 'static,
    ) -> Result<T, ReplicationError> {
        let (sender, result) = oneshot::channel();
        self.flusher.files().add(Job::Run(Box::new(move |disk| drop(sender.send(work(disk))))));
        result.await.map_err(|_| ReplicationError::Stopping)
    }

    /// The ends of the replicas in these directories, as far as the directories were not renamed yet.
    pub(super) fn of(&self, directories: impl Iterator<Item = String>) -> Vec<End> {
        let ends = lock(&self.ends);
        directories.filter_map(|directory| Some(ends.get(&key(&directory))?.0.clone())).collect()
    }

    /// Frees a directory name for a new replica, which must not use another replica's files: waits until the previous
    /// replica's directory was renamed, and moves aside whatever is still there.
    pub(super) async fn make_way(&self, directory: &str) -> Result<(), ReplicationError> {
        let before = lock(&self.ends).get(&key(directory)).cloned();
        let fate = before.as_ref().map_or(Fate::Kept, |(_, fate)| *fate);
        if let Some((end, _)) = before
            && end.await.is_ok()
        {
            return Ok(());
        }
        let aside = self.aside(directory);
        if clear(&*self.options.disk, &self.options.data_dir, directory, &aside, fate, None)? {
            self.trash.add(aside);
        }
        lock(&self.ends).remove(&key(directory));
        Ok(())
    }

    /// The new name for a directory that will be removed: `<topic>-<n>.<unique>-delete`, as in Kafka. The topic is
    /// shortened if the name would be too long.
    fn aside(&self, directory: &str) -> PathBuf {
        let (topic, partition) = directory.rsplit_once('-').unwrap_or((directory, "0"));
        let unique = Uuid::from_u64_pair((self.options.entropy)(), (self.options.entropy)()).simple();
        let rest = format!("-{partition}.{unique}-delete");
        // names of topics are ASCII
        let topic = topic.get(..NAME_MAX - rest.len()).unwrap_or(topic);
        self.options.data_dir.join(format!("{topic}{rest}"))
    }

    /// Waits until all replicas have ended and their files are removed.
    pub(super) async fn finish(&self) {
        let ends: Vec<_> = lock(&self.ends).values().map(|(end, _)| end.clone()).collect();
        join_all(ends).await;
        let removing = lock(&self.trash.state).removing.take();
        if let Some(removing) = removing {
            // a panic was logged where it happened
            let _ = removing.await;
        }
    }
}

/// A directory's key in `Leaving::ends`. On a case-insensitive file system, `orders-0` must wait until `Orders-0` is renamed.
fn key(directory: &str) -> String {
    if log_store::sys::MAY_IGNORE_CASE { directory.to_ascii_lowercase() } else { directory.to_owned() }
}

/// Frees the name of a directory, if it exists: renames it to `aside`, or moves it to `<data>/unclaimed`. Returns whether
/// the caller should remove `aside` now; this includes directories without records.
fn clear(
    disk: &dyn Disk,
    data_dir: &Path,
    directory: &str,
    aside: &Path,
    fate: Fate,
    replaced: Option<Replaced>,
) -> Result<bool, LogStoreError> {
    let dir = data_dir.join(directory);
    if !disk.exists(&dir).map_err(LogStoreError::io("look for", &dir))? {
        return Ok(false);
    }
    if fate != Fate::Removed && holds_records(disk, &dir)? {
        match replaced {
            Some(replaced) => replaced.set_aside(disk, data_dir, directory)?,
            None => set_aside(disk, data_dir, directory)?,
        };
        return Ok(false);
    }
    unprotect(disk, &dir)?;
    disk.rename(&dir, aside).map_err(LogStoreError::io("rename", &dir))?;
    Ok(true)
}

/// Directories of deleted partitions. They are removed one after another on a separate thread, so that other deletions do
/// not wait.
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
        if !std::mem::replace(&mut state.is_removing, true) {
            let trash = Arc::clone(self);
            state.removing = Some(tokio::task::spawn_blocking(move || trash.remove_all()));
        }
    }

    fn remove_all(&self) {
        while let Some(directory) = self.next() {
            match remove_partition_directory(&*self.disk, &directory) {
                Ok(()) => {}
                // the directory did not exist
                Err(LogStoreError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {}
                Err(error) => {
                    tracing::warn!(%error, "files of a deleted partition stay until the next start")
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
