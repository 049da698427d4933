//! Loops that maintain the local replicas: they apply metadata changes, hibernate idle replicas and restart stopped replicas.
use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use log_store::{ReplicaId, coverage};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    FetchWaiter, ReplicationError,
    context::{CATCH_UP, NodeContext, selection::Subset},
    controller::client::ControllerClient,
    replicas::Confirmation,
    tasks,
};

/// When at least this many replicas hibernate (stop their idle Raft tasks) at once, free memory is returned to the OS.
const RELEASE_MEMORY_THRESHOLD: usize = 100;

/// Retry interval after a replica could not be created.
const CREATE_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Applies committed metadata changes until the node is dropped.
pub(crate) async fn follow(client: Weak<ControllerClient>) {
    let waiter = Arc::new(FetchWaiter::default());
    let Some(metadata) = client.upgrade().map(|client| Arc::clone(&client.context.metadata)) else { return };
    metadata.wait(&waiter);

    while let Some(client) = client.upgrade() {
        let outcome = apply_changes(&client).await;
        let mut retry_after =
            if client.context.replicas.lacks_replicas() { CREATE_RETRY_INTERVAL } else { Duration::MAX };
        drop(client);

        match outcome {
            Ok(ApplyOutcome::Applied) => {}
            Ok(ApplyOutcome::RemovalUnconfirmed) => retry_after = CATCH_UP,
            Err(ReplicationError::Stopping) => return,
            Err(error) => tracing::error!(%error, "failed to apply a metadata change"),
        }
        let _ = timeout(retry_after, waiter.wake.notified()).await;
    }
}

enum ApplyOutcome {
    Applied,
    /// The image lacks a local replica, and neither a record nor the controller says that it is gone. All replicas were
    /// left alone.
    RemovalUnconfirmed,
}

/// Publishes a new image, and makes the local replicas match it.
async fn apply_changes(client: &ControllerClient) -> Result<ApplyOutcome, ReplicationError> {
    let context = &client.context;
    let _change_lock = context.store.change_lock().await;
    let has_unassigned = !context.replicas.unassigned_in(&*context.store.advance()?).is_empty();

    // An outdated image can lack a replica that is still assigned, so catch up before removing any.
    let mut is_confirmed = false;
    if has_unassigned {
        is_confirmed = matches!(timeout(CATCH_UP, catch_up_with_controller(client)).await, Ok(Ok(())));
    }
    let image = context.metadata();
    if has_unassigned && !is_confirmed {
        coverage::mark("the controller does not confirm a removal");
        let mut unassigned = context.replicas.unassigned_in(&image).into_iter();
        if !unassigned.all(|local| image.has_removed(local.topic_id, local.partition, local.replica)) {
            return Ok(ApplyOutcome::RemovalUnconfirmed);
        }
    }

    let confirmation = if is_confirmed { Confirmation::Confirmed } else { Confirmation::Unconfirmed };
    context.replicas.reconcile(&image, confirmation).await.serve().await?;
    if let Some(peer_transport) = &context.peer_transport
        && image.gone.contains_key(&context.directory.meta().directory_id)
    {
        peer_transport.registry.mark_decommissioned();
    }
    Ok(ApplyOutcome::Applied)
}

/// Advances the image until it has all that the controller has committed.
async fn catch_up_with_controller(client: &ControllerClient) -> Result<(), ReplicationError> {
    let committed = client.committed_offset().await?;
    while client.context.store.advance()?.next_offset < committed {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(())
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
        let replicas = Arc::clone(&context.replicas);
        let candidates = awake.members(&context);
        drop(context);

        let hibernated = replicas.hibernate_idle(candidates).await;
        if hibernated >= RELEASE_MEMORY_THRESHOLD {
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
    let partition = if replica == context.metadata.replica() {
        Some(Arc::clone(&context.metadata))
    } else {
        context.replicas.by_replica(replica)
    };
    if let Some(partition) = partition {
        context.replicas.restart_replica(partition, &context.metadata()).await;
    }
}
