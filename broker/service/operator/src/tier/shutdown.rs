//! Runs `tier flush` when a node stops, so that a restore of a cluster that was stopped lacks nothing.
//!
//! ```text
//!  flush ─> transfer the leadership ─> finish the requests ─> flush again, if the node still leads
//! ```
//! The first flush covers the whole cluster, which may lose its quorum with this node. It is brief, because the successors
//! continue it. The second is for the partitions that have no successor, as on a single node.

use std::{sync::Arc, time::Duration};

use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    caller::{Caller, CallerInternals},
    error::ServiceError,
};
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::api::{self, Item, Outcome, Task};

/// A bucket that takes longer for one small download is not waited for.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const FIRST_TIMEOUT: Duration = Duration::from_secs(3);
const LAST_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The flushes of a node that stops.
pub struct FinalFlush {
    /// `None` if there is no bucket that takes uploads.
    caller: Option<Caller>,
}

impl FinalFlush {
    /// Call it before the node transfers its leadership.
    pub async fn begin(broker: &Arc<Broker>) -> Self {
        if !broker.node().metadata().owns_archive() {
            return Self { caller: None };
        }
        if let Err(reason) = probe(broker).await {
            tracing::warn!(reason, "stopping without uploading the latest records");
            return Self { caller: None };
        }

        let caller = Caller::of(broker);
        if broker.node().metadata().brokers.len() > 1 {
            flush_within(&caller, FIRST_TIMEOUT).await;
        }
        Self { caller: Some(caller) }
    }

    /// Call it when the clients can write no more.
    pub async fn finish(self) {
        let Some(caller) = self.caller else { return };
        let node = caller.broker.node();

        // Only the leader of the metadata log has its offsets.
        let is_controller = node.metadata_offsets().is_ok();
        let partitions = node.tier().status().partitions;
        let has_records_to_upload = partitions
            .iter()
            .any(|partition| partition.pending_bytes > 0 || partition.uploaded_end.is_none());
        if is_controller || has_records_to_upload {
            flush_within(&caller, LAST_TIMEOUT).await;
        }
    }
}

async fn probe(broker: &Broker) -> Result<(), String> {
    let tier = broker.node().tier();
    match timeout(PROBE_TIMEOUT, tier.require_writable()).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err("the bucket does not respond".to_owned()),
    }
}

async fn flush_within(caller: &Caller, limit: Duration) {
    match timeout(limit, flush(caller)).await {
        Ok(Ok(())) => tracing::info!("stopping: uploaded the latest records, the offsets and the metadata"),
        Ok(Err(error)) => {
            tracing::warn!(reason = %error.reason, "stopping: the bucket may lack the latest records")
        }
        Err(_) => {
            tracing::warn!(?limit, "stopping: the bucket may lack the latest records, because the time is up")
        }
    }
}

/// Waits for all partitions, and returns the first error.
async fn flush(caller: &Caller) -> Result<(), ServiceError> {
    let id = Uuid::new_v4();
    loop {
        let items = api::run(caller, id, Task::Flush, &[]).await?.items;
        if items.iter().all(|item| !matches!(item.result, Ok(None))) {
            return items.into_iter().try_for_each(require_complete);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn require_complete(item: Item) -> Result<(), ServiceError> {
    match (item.result?, item.partition) {
        (Some(Outcome::Flushed { held_back: 1.., .. }), Some((topic, index))) => {
            Err(ServiceError::invalid(format!(
                "an open transaction holds back records of {topic}-{index}, and the offsets of all groups"
            )))
        }
        _ => Ok(()),
    }
}
