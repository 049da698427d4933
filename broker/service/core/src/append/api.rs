//! Appends records to topics.
//!
//! ```text
//! append: validate, partition, pack -> produce: route, retry -> Submission -> PendingAppend
//! ```
//! Small requests first try to share a batch (`shared_batches`).
//! A front end whose clients build batches and find the leader themselves starts at `Submission`. It is synchronous,
//! so a batch costs no task.

mod checks;
mod delivery;
mod dry_run;
pub mod keyed;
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
use replication::{
    Acks, NodeId,
    metadata::{TopicInfo, access::Quota},
};
use uuid::Uuid;

pub(super) use self::delivery::{Attempt, Delivery};
use super::Durability;
use crate::{
    access::{AccessCheck, byte_rate},
    caller::{Caller, CallerInternals},
    error::ServiceError,
    rpc::routing::REQUEST_TIMEOUT,
};
pub use crate::{error::AppendError, partitions::TopicKey};
pub use dry_run::dry_run;
pub use pending::{PendingAppend, TokenParts};
pub use records::{
    AppendedRecords, MAX_RECORDS, RecordResults, append, append_moved, single_use_producer_id,
};
pub use submission::{AppendOptions, Submission};
pub use transactions::Transaction;
pub use validation::{validate_delivery_headers, validate_record, validate_size};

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

/// Appends a batch with `acks=all` and returns its base offset. Charges no quota. Retries do not duplicate the batch.
/// `durability` applies unless the batch has its own producer.
pub async fn produce(
    caller: &Caller,
    topic: &TopicInfo,
    index: i32,
    batch: &RecordBatch,
    durability: Durability,
) -> Result<i64, ServiceError> {
    let mut delivery = Delivery::new(caller, topic, index, batch, durability);
    loop {
        match delivery.attempt().await? {
            Attempt::Stored { base_offset } => return Ok(base_offset),
            Attempt::Retry => {}
        }
    }
}

/// One attempt of `produce`.
async fn produce_on(
    caller: &Caller,
    node: NodeId,
    topic: Uuid,
    index: i32,
    batch: Bytes,
) -> Result<i64, ServiceError> {
    if caller.is_local(node) {
        caller.forwarded().run(|caller| produce_locally(caller, topic, index, batch)).await
    } else {
        remote::produce(caller, node, topic, index, batch).await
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

    let completions = Arc::default();
    let mut submitted = Ok(());
    let mut submission = Submission::new(&caller.broker, &caller.context, options, 0, &completions);
    submission.submit(&TopicKey::Id(topic), [(index, batch)], |_, result| submitted = result);
    submitted?;

    let mut pending = submission.finish();
    pending.complete(&completions).await;
    let result = pending.into_results(&caller.broker).next().ok_or(ErrorCode::UnknownServerError)?;
    Ok(result?.base_offset)
}
