//! The last stage of an erasure. Any node may have had a replica once, so each clears what is outside its replicas.
//!
//! ```text
//!  removed replicas are gone -> `unclaimed/` is rewritten -> checkpoint -> the WAL is zeroed -> downloads are dropped
//! ```

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use log_store::{
    BatchHeader, LogStoreError, coverage, disk::Disk, repair::doctor::kept_by_repair, unclaimed,
};
use tokio::sync::oneshot;

use super::{Eraser, Task};
use crate::{
    ReplicationError,
    metadata::erasures::{ErasureKey, Report, Step},
    storage::{background::Job, flusher::Swept},
    tasks,
};

/// The pause after each chunk of the WAL, in which group commits are written.
const CHUNK_PAUSE: Duration = Duration::from_millis(1);
/// A round zeroes this many chunks, and then lets the node end if it wants to.
const CHUNKS_PER_ROUND: usize = 512;

/// By partition, the `Progress::restarted` that a sweep is for.
type Versions = BTreeMap<ErasureKey, i64>;

#[derive(Default)]
pub(super) struct Sweep {
    running: Option<Running>,
    /// Kept until the erasures end, because a report may be lost.
    finished: Versions,
}

/// One sweep of the WAL serves all erasures that were ready when it began.
struct Running {
    versions: Versions,
    /// The group commit that a checkpoint must cover first.
    round: u64,
}

impl Sweep {
    /// Takes the next steps, and returns the reports of the erasures that this node has swept.
    pub(super) async fn advance(&mut self, eraser: &Eraser, tasks: &[Task]) -> Vec<Report> {
        let node = eraser.context.node_id();
        let version = |task: &Task| task.unfinished.progress.restarted;
        let mut reports = Vec::new();

        let earlier = std::mem::take(&mut self.finished);
        let mut left = Vec::new();
        for task in tasks {
            if task.unfinished.progress.swept_nodes.contains(&node)
                || earlier.get(&task.key) == Some(&version(task))
            {
                self.finished.insert(task.key, version(task));
            } else {
                left.push(task);
            }
        }

        if self.running.is_none() {
            let mut versions = Versions::new();
            for &task in &left {
                match clear_directories(eraser, task).await {
                    Ok(true) => {
                        versions.insert(task.key, version(task));
                    }
                    Ok(false) => {}
                    Err(error) => reports.extend(eraser.report_of(task, Err(error))),
                }
            }
            self.running = begin(eraser, versions).await;
        }
        if let Some(running) = &self.running {
            match clear_wal_and_caches(eraser, tasks, running.round).await {
                Ok(true) => {
                    self.finished.extend(self.running.take().into_iter().flat_map(|running| running.versions))
                }
                Ok(false) => {}
                Err(error) => {
                    for task in left.iter().filter(|task| running.versions.contains_key(&task.key)) {
                        reports.extend(eraser.report_of(task, Err(error.clone())));
                    }
                }
            }
        }

        // A report is repeated even if the controller has it: it ends an erasure whose other nodes have left the cluster.
        for task in tasks.iter().filter(|task| self.finished.get(&task.key) == Some(&version(task))) {
            reports.extend(eraser.report_of(task, Ok(Step::Sweep)));
        }
        reports
    }
}

async fn begin(eraser: &Eraser, versions: Versions) -> Option<Running> {
    if versions.is_empty() {
        return None;
    }
    let flusher = Arc::clone(&eraser.context.flusher);
    let round = tasks::spawn_blocking(move || flusher.begin_sweep()).await.ok()?;
    Some(Running { versions, round })
}

fn wal_directory(eraser: &Eraser) -> PathBuf {
    let options = &eraser.context.options;
    options.wal_dir.clone().unwrap_or_else(|| options.data_dir.join("wal"))
}

fn directory_name(task: &Task) -> String {
    format!("{}-{}", task.unfinished.progress.topic, task.key.partition)
}

/// Keeps a power cut from bringing back the files that were deleted.
async fn sync_directories(eraser: &Eraser, tasks: &[Task]) -> Result<(), ReplicationError> {
    let disk = Arc::clone(&eraser.context.options.disk);
    let data = &eraser.context.options.data_dir;
    let mut directories = vec![wal_directory(eraser), data.clone(), data.join(unclaimed::UNCLAIMED)];
    directories.extend(tasks.iter().map(|task| data.join(directory_name(task))));
    let sync = move || {
        let mut failures = directories.iter().filter_map(|directory| disk.sync_dir(directory).err());
        let failure = failures.find(|error| error.kind() != ErrorKind::NotFound);
        failure.map_or(Ok(()), |error| Err(ReplicationError::Storage(error.to_string())))
    };
    tasks::spawn_blocking(sync).await.map_err(|_| ReplicationError::Stopping)?
}

/// Returns `false` while a removed replica of the partition has files in the data directory.
async fn clear_directories(eraser: &Eraser, task: &Task) -> Result<bool, ReplicationError> {
    let progress = &task.unfinished.progress;
    let has_replica = match &task.partition {
        Some(partition) if !progress.erased_replicas.contains(&partition.replica()) => return Ok(false),
        partition => partition.is_some(),
    };
    let directory = directory_name(task);
    // Another topic may have taken the name of a deleted one.
    let may_exist = has_replica || task.topic.is_none();

    let disk = Arc::clone(&eraser.context.options.disk);
    let data = eraser.context.options.data_dir.clone();
    let wal = wal_directory(eraser);
    let unfinished = Arc::clone(&task.unfinished);
    let partition = task.partition.clone();
    let clear = move || {
        if is_removing(&*disk, &data, (!may_exist).then_some(&directory))? {
            return Ok(false);
        }
        if let Some(kept) = kept_by_repair(&*disk, &data, &wal)? {
            let path = kept.display();
            return Err(ReplicationError::Rejected(format!(
                "remove {path}, where a repair may have kept erased records"
            )));
        }
        let has_seen =
            |header: &BatchHeader| partition.as_ref().is_some_and(|partition| partition.has_or_had(header));
        let search = unclaimed::Search { erasure: &unfinished.erasure, has_seen: &has_seen };
        match unclaimed::erase(&*disk, &data, unfinished.progress.topic_id, &directory, search) {
            Ok(()) => Ok(true),
            Err(error @ LogStoreError::Corrupt { .. }) => Err(ReplicationError::Rejected(format!(
                "remove this file, which may have erased records: {error}"
            ))),
            Err(error) => Err(error.into()),
        }
    };
    tasks::spawn_blocking(clear).await.map_err(|_| ReplicationError::Stopping)?
}

/// Whether a directory is being deleted, or the `unwanted` one is still there. A name that is about to be deleted is
/// shortened, and so does not tell its partition.
fn is_removing(disk: &dyn Disk, data: &Path, unwanted: Option<&String>) -> Result<bool, ReplicationError> {
    let entries = disk.list(data).map_err(|error| ReplicationError::Storage(error.to_string()))?;
    Ok(entries.iter().any(|entry| {
        let name = entry.name.to_string_lossy();
        entry.is_dir && (name.ends_with("-delete") || unwanted.is_some_and(|unwanted| *unwanted == name))
    }))
}

/// Returns whether it has finished.
async fn clear_wal_and_caches(eraser: &Eraser, tasks: &[Task], round: u64) -> Result<bool, ReplicationError> {
    let context = &eraser.context;
    for _ in 0..CHUNKS_PER_ROUND {
        let flusher = Arc::clone(&context.flusher);
        let step = tasks::spawn_blocking(move || flusher.sweep(round)).await;
        match step.map_err(|_| ReplicationError::Stopping)?? {
            Swept::Chunk => tokio::time::sleep(CHUNK_PAUSE).await,
            Swept::NotCovered => {
                eraser.ask_for_checkpoint().await;
                return Ok(false);
            }
            Swept::All => {
                // Obsolete segments and WAL files are unlinked by jobs that come before this one.
                let (sender, unlinked) = oneshot::channel();
                context.flusher.files().add(Job::Run(Box::new(move |_| drop(sender))));
                let _: Result<(), _> = unlinked.await;
                sync_directories(eraser, tasks).await?;

                if let Some(store) = &context.replicas.store {
                    store.blocks.clear();
                }
                coverage::mark("a node has swept its WAL");
                return Ok(true);
            }
        }
    }
    Ok(false)
}
