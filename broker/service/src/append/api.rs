//! Appends records to topics.
//!
//! ```text
//! append: validate, partition, pack -> produce: route, retry -> Submission -> PendingAppend
//! ```
//! Small requests first try to share a batch (`shared_batches`).
//! A front end whose clients build batches and find the leader themselves starts at `Submission`. It is synchronous,
//! so a batch costs no task.

mod checks;
pub(crate) mod keyed;
mod pending;
mod records;
mod remote;
mod submission;
mod transactions;
mod validation;

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use log_store::RecordBatch;
pub use pending::PendingAppend;
pub use records::{AppendedRecords, MAX_RECORDS, RecordResults, append, single_use_producer_id};
use replication::{
    Acks,
    metadata::{TopicInfo, access::Quota},
};
pub use submission::{AppendOptions, Submission};
pub use transactions::Transaction;
use uuid::Uuid;
pub use validation::validate_record;
pub(crate) use validation::{validate_delivery_headers, validate_size};

use super::producers;
pub use crate::error::AppendError;
pub use crate::partitions::TopicKey;
use crate::{
    access::{AccessCheck, byte_rate},
    caller::Caller,
    error::ServiceError,
    rpc::routing::{REQUEST_TIMEOUT, RetryBackoff, RouteTarget},
};

/// Checks that the caller has WRITE on the topic. A protocol handler can call this before it reads a large request.
pub fn authorize_append(caller: &Caller, topic: &str) -> Result<(), ServiceError> {
    Ok(AccessCheck::new(&caller.broker, &caller.context).writes(topic)?)
}

/// Proves that a front end has called `wait_for_quota`.
#[derive(Clone, Copy)]
pub struct WithinQuota(());

/// Sleeps until the caller is within `producer_byte_rate`. Call it before reading a request, so that a throttled client
/// holds no records in memory.
pub async fn wait_for_quota(caller: &Caller) -> WithinQuota {
    byte_rate::throttle(caller, Quota::Produce).await;
    WithinQuota(())
}

/// Appends a batch with `acks=all` and returns its base offset. Charges no quota. Retries can duplicate the batch only if
/// the leader rejects the borrowed producer.
pub(crate) async fn produce(
    caller: &Caller,
    topic: &TopicInfo,
    index: i32,
    batch: &RecordBatch,
) -> Result<i64, ServiceError> {
    produce_while(caller, topic, index, batch, &|| true)
        .await?
        .ok_or_else(|| ErrorCode::RequestTimedOut.into())
}

/// Like `produce`, but returns `None` instead of another attempt once the batch is no longer wanted.
pub(super) async fn produce_while(
    caller: &Caller,
    topic: &TopicInfo,
    index: i32,
    batch: &RecordBatch,
    is_wanted: &(dyn Fn() -> bool + Sync),
) -> Result<Option<i64>, ServiceError> {
    let broker = &caller.broker;
    let partition = (topic.id, index);
    let mut producer = (batch.producer_id() < 0).then(|| producers::borrow(broker, partition));
    let mut bytes = producer.as_mut().map_or_else(|| batch.to_bytes(), |it| it.adopt(batch).to_bytes());
    let retries = RetryBackoff::new();
    while is_wanted() {
        let produced = match RouteTarget::Leader(topic, index).node(broker).await {
            Ok(node) => produce_on(caller, node, topic.id, index, bytes.clone()).await,
            Err(error) => Err(error),
        };
        match produced {
            Ok(offset) => {
                if let Some(producer) = producer {
                    producers::give_back(broker, partition, producer);
                }
                return Ok(Some(offset));
            }
            Err(error) if producer.is_some() && producers::is_rejected(&error) => {
                producer = None;
                bytes = batch.to_bytes();
            }
            Err(error) => retries.back_off(error).await?,
        }
    }
    Ok(None)
}

/// One attempt of `produce`.
async fn produce_on(
    caller: &Caller,
    node: i32,
    topic: Uuid,
    index: i32,
    batch: Bytes,
) -> Result<i64, ServiceError> {
    match caller.is_local(node) {
        true => caller.forwarded().run(|caller| produce_locally(caller, topic, index, batch)).await,
        false => remote::produce(caller, node, topic, index, batch).await,
    }
}

async fn produce_locally(
    mut caller: Caller,
    topic: Uuid,
    index: i32,
    batch: Bytes,
) -> Result<i64, ServiceError> {
    caller.context.api = "Produce";
    let options = AppendOptions {
        request_bytes: batch.len(),
        acks: Ok(Acks::All),
        timeout: REQUEST_TIMEOUT,
        transaction: None,
        allows_zstd: true,
        leader_hints: false,
    };
    let (completions, mut submitted) = (Arc::default(), Ok(()));
    let mut submission = Submission::new(&caller.broker, &caller.context, options, 0, &completions);
    submission.submit(&TopicKey::Id(topic), [(index, batch)], |_, result| submitted = result);
    submitted?;
    let mut pending = submission.finish();
    pending.complete(&completions).await;
    let result = pending.into_results(&caller.broker).next().ok_or(ErrorCode::UnknownServerError)?;
    Ok(result?.base_offset)
}
