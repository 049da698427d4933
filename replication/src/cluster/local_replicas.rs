//! Loops that maintain the local replicas: they apply metadata changes, hibernate idle replicas and restart stopped replicas.
use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::ReplicaId;
use tokio::sync::mpsc;

use crate::{
    FetchWaiter, ReplicationError,
    context::{NodeContext, selection::Subset},
    tasks,
};

/// When at least this many replicas hibernate (stop their idle Raft tasks) at once, free memory is returned to the OS.
const RELEASE_MEMORY_THRESHOLD: usize = 100;

/// Retry interval after a replica could not be created.
const CREATE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Applies committed metadata changes until the node is dropped.
pub(crate) async fn follow(context: Weak<NodeContext>) {
    let waiter = Arc::new(FetchWaiter::default());
    let Some(metadata) = context.upgrade().map(|context| Arc::clone(&context.metadata)) else { return };
    metadata.wait(&waiter);
    loop {
        let lacks_replicas = {
            let Some(context) = context.upgrade() else { return };
            let _change_lock = context.store.change_lock().await;
            let caught_up = match context.store.advance() {
                Ok(image) => context.replicas.reconcile(&image).await.serve().await,
                Err(error) => Err(error),
            };
            match caught_up {
                Ok(()) if context.metadata().gone.contains_key(&context.directory.meta().directory_id) => {
                    if let Some(peer_transport) = &context.peer_transport {
                        peer_transport.registry.leaves();
                    }
                }
                Ok(()) => {}
                Err(ReplicationError::Stopping) => return,
                Err(error) => {
                    tracing::error!(%error, "failed to apply a metadata change")
                }
            }
            context.replicas.lacks_replicas()
        };
        let again = if lacks_replicas { CREATE_RETRY_INTERVAL } else { Duration::MAX };
        let _ = tokio::time::timeout(again, waiter.wake.notified()).await;
    }
}

/// Hibernates idle replicas (stops their Raft tasks). Runs until the node is dropped.
pub(crate) async fn hibernate_replicas(context: Weak<NodeContext>) {
    let Some(interval) = context.upgrade().map(|context| context.options.tuning.hibernate_after) else {
        return;
    };
    let mut awake = Subset::awake();
    loop {
        tokio::time::sleep(interval).await;
        let Some(context) = context.upgrade() else { return };
        let (replicas, awake) = (Arc::clone(&context.replicas), awake.members(&context));
        drop(context);
        if replicas.hibernate_idle(awake).await >= RELEASE_MEMORY_THRESHOLD {
            tasks::spawn_blocking(log_store::sys::return_free_memory);
        }
    }
}

/// Handles Raft group restart requests until the node is dropped.
pub(crate) async fn restart_groups(
    context: Weak<NodeContext>,
    requests: Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<ReplicaId>>>,
) {
    let mut requests = requests.lock().await;
    while let Some(replica) = requests.recv().await {
        let Some(context) = context.upgrade() else { return };
        restart_replica(&context, replica).await;
    }
}

/// Restarts a stopped Raft group. Holds the metadata change lock, so that the topic cannot be deleted meanwhile.
async fn restart_replica(context: &NodeContext, replica: ReplicaId) {
    let _change_lock = context.store.change_lock().await;
    let partition = match replica == context.metadata.replica() {
        true => Some(Arc::clone(&context.metadata)),
        false => context.replicas.by_replica(replica),
    };
    if let Some(partition) = partition {
        context.replicas.restart_replica(partition, &context.metadata()).await;
    }
}
