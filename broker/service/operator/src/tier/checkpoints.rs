//! Asks the controller for the checkpoint of the groups' offsets, and uploads schemas before the records that use them.
//!
//! A *checkpoint* is the copy in the bucket of the offsets of groups and queues. A restore gets these offsets.

use std::{sync::Arc, time::Duration};

use alluvium_protocol::ErrorCode;
use alluvium_security::Principal;
use alluvium_service_core::{
    broker::{Broker, BrokerInternals},
    error::ServiceError,
    partitions::Topic,
    rpc::{Call, CallId, routing::RouteTarget},
    schemas::writer::SchemaBackup,
};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use uuid::Uuid;

use super::{
    dispatch::Item,
    is_uploaded,
    runs::RunTierTask,
    work::{Outcome, Subject, Task},
};

/// A slow bucket must not fail a registration.
const SCHEMA_WAIT: Duration = Duration::from_secs(2);

/// [`replication::tier::CheckpointStatus`], as it travels between nodes.
#[derive(Default, Serialize, Deserialize)]
pub struct Checkpoint {
    pub taken_ms: Option<i64>,
    /// Why there is no newer checkpoint.
    pub holdup: Option<String>,
}

/// To the controller.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct PullCheckpoint;

impl Call for PullCheckpoint {
    type Response = Checkpoint;
    const ID: CallId = CallId::Plain(130);
    const TIMEOUT: Option<Duration> = Some(Duration::from_secs(3));

    async fn handle(self, broker: &Arc<Broker>, _: &Principal) -> Result<Checkpoint, ServiceError> {
        let Some(status) = broker.node().tier().checkpoint_status() else { return Ok(Checkpoint::default()) };
        Ok(Checkpoint { taken_ms: status.taken_ms, holdup: status.holdup })
    }
}

/// Empty if the controller does not respond. Its own report then shows why.
pub(super) async fn pull(broker: &Arc<Broker>) -> Checkpoint {
    let Some(node) = broker.node().active_controller() else { return Checkpoint::default() };
    PullCheckpoint.send(broker, RouteTarget::Node(node)).await.unwrap_or_default()
}

/// To the controller: starts or continues the last step of the flush with this ID.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct FlushOffsets {
    id: Uuid,
}

impl Call for FlushOffsets {
    /// Whether it has ended.
    type Response = bool;
    const ID: CallId = CallId::Plain(131);

    async fn handle(self, broker: &Arc<Broker>, user: &Principal) -> Result<bool, ServiceError> {
        let call = RunTierTask { id: self.id, task: Task::Flush, subjects: vec![Subject::Offsets] };
        match call.handle(broker, user).await?.pop().flatten() {
            None => Ok(false),
            Some(Ok(_)) => Ok(true),
            Some(Err((code, reason))) => Err(ServiceError::new(
                ErrorCode::from_number(code).unwrap_or(ErrorCode::UnknownServerError),
                reason,
            )),
        }
    }

    fn is_cancellable(&self) -> bool {
        true
    }
}

/// Takes a checkpoint once all `items` of a flush have succeeded, and reports its result in the metadata's item.
pub(super) async fn finish_flush(broker: &Arc<Broker>, user: &Principal, id: Uuid, items: &mut [Item]) {
    let is_complete =
        |item: &Item| matches!(item.result, Ok(Some(Outcome::Done | Outcome::Flushed { held_back: 0, .. })));
    if !items.iter().all(is_complete) {
        return;
    }
    let Some(metadata) = items.iter_mut().find(|item| item.partition.is_none()) else { return };

    let has_ended = match broker.node().active_controller() {
        Some(node) => FlushOffsets { id }.send_as(broker, RouteTarget::Node(node), user).await,
        None => Err(ServiceError::new(ErrorCode::NotController, "there is no active controller")),
    };
    match has_ended {
        Ok(true) => {}
        Ok(false) => metadata.result = Ok(None),
        Err(error) => metadata.result = Err(error),
    }
}

pub(super) struct SchemasInBucket;

impl SchemaBackup for SchemasInBucket {
    fn save<'a>(&self, broker: &'a Arc<Broker>, topic: &'a Topic, is_new: bool) -> BoxFuture<'a, ()> {
        Box::pin(upload_schemas(broker, topic, is_new))
    }
}

/// On the leader of the registry's topic: waits briefly until the bucket has its records. If that fails, the uploader
/// tries again. If the topic `is_new`, the metadata is uploaded too, because a restore would not know the topic otherwise.
async fn upload_schemas(broker: &Arc<Broker>, topic: &Topic, is_new: bool) {
    let tier = broker.node().tier();
    if !is_uploaded(topic) || !broker.node().metadata().owns_archive() || !tier.is_bucket_usable() {
        return;
    }
    let Ok(partition) = broker.partitions().replica(topic, 0) else { return };

    let records = tier.flush(&partition, i64::MAX);
    let metadata = async {
        if is_new && let Some(node) = broker.node().active_controller() {
            let call = RunTierTask { id: topic.id(), task: Task::Flush, subjects: vec![Subject::Metadata] };
            let _ = call.send(broker, RouteTarget::Node(node)).await;
        }
    };
    let _ = timeout(SCHEMA_WAIT, async { tokio::join!(records, metadata) }).await;
}
