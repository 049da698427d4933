//! Lets a paused queue notice that it was resumed, and ends a pause when its queue is deleted.

use std::{sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    configs::queue_policy::QueuePolicy,
    error::ServiceError,
};
use replication::metadata::features::PAUSED;
use tokio::{sync::Mutex, time::sleep};

use super::storage;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The metadata signals no changes. One of a node's paused queues polls it, and the others wait in line.
#[derive(Default)]
pub(super) struct MetadataWatch {
    turn: Mutex<()>,
}

impl MetadataWatch {
    /// Waits until the metadata is newer than `version`. Cancel-safe.
    pub(super) async fn changed(&self, broker: &Broker, version: i64) {
        let has_changed = || broker.node().metadata().next_offset != version;
        if has_changed() {
            return;
        }

        let _turn = self.turn.lock().await;
        while !has_changed() {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Unlike its other settings, a group's pause does not pass to a later group of the same name.
pub(super) async fn end_with_group(broker: &Arc<Broker>, group: &str) {
    if let Err(error) = storage::reset_settings(broker, group, &[PAUSED]).await {
        tracing::warn!(group, "the group was deleted, but its pause remains: {}", error.reason);
    }
}

/// Call this after a client has deleted the declaration of a queue whose topic and group stay. The pause stays too if
/// they still form a queue.
pub async fn end_with_declaration(broker: &Arc<Broker>, queue: &str) -> Result<(), ServiceError> {
    let image = broker.node().confirmed_metadata().await?;
    if QueuePolicy::of(broker, &image, queue).is_queue() {
        return Ok(());
    }
    storage::reset_settings(broker, queue, &[PAUSED]).await
}
