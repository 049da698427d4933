//! Loops that maintain the local replicas: they apply metadata changes, hibernate idle followers and restart stopped replicas.
use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::ReplicaId;
use tokio::sync::mpsc;

use crate::{FetchWaiter, ReplicationError, context::NodeContext};

/// When so many have gone to rest, their memory is given back to the system.
const MANY_RESTED: usize = 100;

/// How soon a replica is created again that could not be.
const CREATED_AGAIN: Duration = Duration::from_secs(10);

/// Applies changes of the metadata that other nodes decide, as long as the node exists.
pub(crate) async fn follow(context: Weak<NodeContext>) {
    let waiter = Arc::new(FetchWaiter::default());
    let Some(metadata) = context.upgrade().map(|context| Arc::clone(&context.metadata)) else { return };
    metadata.wait(&waiter);
    loop {
        let lacks_replicas = {
            let Some(context) = context.upgrade() else { return };
            let _turn = context.store.turn().await;
            let caught_up = match context.store.advance() {
                Ok(image) => context.replicas.reconcile(&image).await.serve().await,
                Err(error) => Err(error),
            };
            match caught_up {
                Ok(()) if context.metadata().gone.contains_key(&context.directory.meta().directory_id) => {
                    if let Some(wire) = &context.wire {
                        wire.book.leaves();
                    }
                }
                Ok(()) => {}
                Err(ReplicationError::Stopping) => return,
                Err(error) => {
                    tracing::error!(%error, "a change of the cluster's metadata could not be followed")
                }
            }
            context.replicas.lacks_replicas()
        };
        let again = if lacks_replicas { CREATED_AGAIN } else { Duration::MAX };
        let _ = tokio::time::timeout(again, waiter.wake.notified()).await;
    }
}

/// Lets idle followers rest, as long as the node exists.
pub(crate) async fn rest_followers(context: Weak<NodeContext>) {
    let Some(interval) = context.upgrade().map(|context| context.options.tuning.hibernate_after) else {
        return;
    };
    loop {
        tokio::time::sleep(interval).await;
        let Some(replicas) = context.upgrade().map(|context| Arc::clone(&context.replicas)) else { return };
        if replicas.rest_idle().await >= MANY_RESTED {
            tokio::task::spawn_blocking(log_store::sys::return_free_memory);
        }
    }
}

/// Restarts the groups that ask for it, as long as the node exists.
pub(crate) async fn revive_groups(
    context: Weak<NodeContext>,
    requests: Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<ReplicaId>>>,
) {
    let mut requests = requests.lock().await;
    while let Some(replica) = requests.recv().await {
        let Some(context) = context.upgrade() else { return };
        revive(&context, replica).await;
    }
}

/// Restarts a group that has stopped. Takes the turn to change the metadata, so that its topic is not deleted meanwhile.
async fn revive(context: &NodeContext, replica: ReplicaId) {
    let _turn = context.store.turn().await;
    let partition = match replica == context.metadata.replica() {
        true => Some(Arc::clone(&context.metadata)),
        false => context.replicas.by_replica(replica),
    };
    if let Some(partition) = partition {
        context.replicas.revive(partition, &context.metadata()).await;
    }
}
