//! Detects that a restored cluster has taken the archive over, and handles the consequences.
//!
//! The restored cluster has the same ID as this one, and raises the *generation* in the marker, the object that
//! identifies the archive. A node that reads the later generation, or hears of it in a peer's heartbeat, is
//! *superseded*. An operator can then `detach` this cluster: it gets a new ID, and continues as a *clone*, which only
//! reads the archive.
//!
//! A superseded node rejects writes. It keeps that state in a file, because it may have neither a controller nor, after a
//! restart, the bucket.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use log_store::{LogStoreError, data_directory::TAKEN_OVER, disk::write_file_atomically};

use crate::{
    NodeId, ReplicationError,
    archive::store::Archive,
    context::NodeContext,
    controller::Controller,
    membership::Membership,
    metadata::{MetadataError, MetadataImage, MetadataRecord, cluster_id},
    tasks,
};

/// Why a superseded cluster rejects a write, and is not ready.
pub const SUPERSEDED: &str = "a restored cluster has taken the archive over, so this one rejects writes: stop it, or see 'alluvium tier detach --help'";

/// How long a start waits for the marker.
const START_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct TakeOverMonitor {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    /// Whether the file `TAKEN_OVER` exists. Locked while it is written or removed.
    has_file: tokio::sync::Mutex<bool>,
    /// Whether this process has written the new cluster ID into the data directory.
    has_stored_cluster_id: AtomicBool,
}

impl TakeOverMonitor {
    pub(super) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        controller: &Arc<Controller>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            controller: Arc::clone(controller),
            has_file: tokio::sync::Mutex::new(context.knows_take_over.load(Ordering::Relaxed)),
            has_stored_cluster_id: AtomicBool::new(false),
        })
    }

    /// Fails if this node knows of a take-over, or cannot read the marker. A take-over that the marker shows makes this
    /// node superseded.
    pub(super) async fn require_no_take_over(&self, archive: &Archive) -> Result<(), ReplicationError> {
        if !self.knows_take_over() {
            let generation = archive.marker_generation().await?;
            let image = self.context.metadata();
            let is_taken_over =
                image.owns_archive() && image.archive.as_ref().is_some_and(|own| generation > own.generation);
            if !is_taken_over {
                return Ok(());
            }
            self.note_take_over().await;
        }
        Err(ReplicationError::Bucket(SUPERSEDED.to_owned()))
    }

    /// Finds a take-over before the first write, unless the bucket is slow or unreachable.
    pub(super) async fn check_at_start(&self) {
        if self.context.is_superseded() {
            tracing::error!("{SUPERSEDED}");
        } else if self.context.metadata().owns_archive()
            && let Ok(archive) = self.context.archive()
        {
            // The archive supervisor repeats the check, and reports its failure.
            let _ = tokio::time::timeout(START_TIMEOUT, self.require_no_take_over(&archive)).await;
        }
    }

    /// Learns of a take-over from the other nodes, and of a detachment from the metadata. `drop_sessions` discards the
    /// uploaders' state. It is called before this node acts as part of a clone.
    pub(super) async fn update(&self, drop_sessions: impl FnOnce()) {
        let image = self.context.metadata();
        if image.owns_archive() {
            if self.knows_take_over()
                || self.other_nodes(&image).any(|node| self.membership.reports_take_over(node))
            {
                self.note_take_over().await;
            }
        } else if image.archive.is_some() {
            if self.knows_take_over() {
                drop_sessions();
                self.context.knows_take_over.store(false, Ordering::Relaxed);
            }
            if let Err(error) = self.store_new_cluster_id(&image).await {
                tracing::warn!(%error, "failed to store the cluster's new ID; will retry");
            }
        }
    }

    /// On the controller: gives a superseded cluster a new ID, which makes it a clone. Does nothing if it has one.
    pub(super) async fn detach(&self) -> Result<(), MetadataError> {
        let change_lock = self.controller.change_lock().await?;
        let image = self.context.metadata();
        if image.is_detached() {
            return Ok(());
        }

        // Every live node must know of the take-over.
        let is_unaware =
            |node: &NodeId| self.membership.is_alive(*node) && !self.membership.reports_take_over(*node);
        let unaware = if self.context.is_superseded() {
            self.other_nodes(&image).find(is_unaware)
        } else {
            Some(self.context.node_id())
        };
        if let Some(node) = unaware {
            return Err(MetadataError::Feature(format!(
                "node {node} does not report the take-over: try again"
            )));
        }

        let entropy = &self.context.options.entropy;
        let random = u128::from(entropy()) << 64 | u128::from(entropy());
        let id = cluster_id::following(&image.cluster_id, random);
        let record = MetadataRecord::Cluster { id: id.clone() };
        self.controller.commit_and_reconcile(&change_lock, &[record]).await?;
        tracing::warn!(
            former = image.cluster_id,
            id,
            "the cluster continues under a new ID, and uploads nothing"
        );
        Ok(())
    }

    fn knows_take_over(&self) -> bool {
        self.context.knows_take_over.load(Ordering::Relaxed)
    }

    fn other_nodes(&self, image: &MetadataImage) -> impl Iterator<Item = NodeId> {
        image.brokers.keys().copied().filter(|node| *node != self.context.node_id())
    }

    /// Makes this node superseded, on disk and then in memory. The next call retries a failed write.
    async fn note_take_over(&self) {
        // The file comes first, so that a node which has reported the take-over still knows of it after a crash.
        let mut has_file = self.has_file.lock().await;
        if !*has_file {
            let written = self.run_blocking(write_take_over_file).await;
            *has_file = written.is_ok();
            if !self.knows_take_over()
                && let Err(error) = written
            {
                tracing::warn!(%error, "failed to store that the cluster is superseded; will retry");
            }
        }

        let is_first_notice = !self.context.knows_take_over.swap(true, Ordering::Relaxed);
        if is_first_notice {
            tracing::error!("{SUPERSEDED}");
            self.context.note("a restored cluster has superseded this one", Vec::new());
        }
    }

    /// Stores a detached cluster's new ID in the data directory, and removes the file `TAKEN_OVER`. After `alluvium
    /// recover --new-cluster`, which stores the ID itself, only the file is removed.
    async fn store_new_cluster_id(&self, image: &MetadataImage) -> Result<(), ReplicationError> {
        let is_outdated = image.is_detached() && self.context.directory.meta().cluster_id != image.cluster_id;
        if is_outdated && !self.has_stored_cluster_id.load(Ordering::Relaxed) {
            if let Some(peer_transport) = &self.context.peer_transport {
                peer_transport.registry.update_hello(|own| own.cluster.clone_from(&image.cluster_id));
            }
            let id = image.cluster_id.clone();
            self.run_blocking(move |context| context.directory.set_cluster(&id)).await?;
            self.has_stored_cluster_id.store(true, Ordering::Relaxed);
        }

        let mut has_file = self.has_file.lock().await;
        if *has_file {
            self.run_blocking(remove_take_over_file).await?;
            *has_file = false;
        }
        Ok(())
    }

    /// Runs `work` on a thread that may block.
    async fn run_blocking(
        &self,
        work: impl FnOnce(&NodeContext) -> Result<(), LogStoreError> + Send + 'static,
    ) -> Result<(), ReplicationError> {
        let context = Arc::clone(&self.context);
        let done = tasks::spawn_blocking(move || work(&context)).await;
        Ok(done.map_err(|_| ReplicationError::Stopping)??)
    }
}

fn write_take_over_file(context: &NodeContext) -> Result<(), LogStoreError> {
    let path = context.options.data_dir.join(TAKEN_OVER);
    write_file_atomically(&*context.options.disk, &path, b"").map_err(LogStoreError::io("write", &path))
}

/// This needs no sync: in a cluster with a new ID, the file has no effect.
fn remove_take_over_file(context: &NodeContext) -> Result<(), LogStoreError> {
    let path = context.options.data_dir.join(TAKEN_OVER);
    match context.options.disk.remove_file(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(LogStoreError::io("remove", &path)),
    }
}
