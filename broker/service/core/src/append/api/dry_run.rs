//! Checks record batches as a Produce request would, and stores nothing.
//!
//! Any node can answer, because only the topic's settings and schemas count. What depends on the partition's state at the
//! time of the write is not checked: its replicas, the length of its queue, and the conditions and IDs of a key index.

use alluvium_protocol::ErrorCode;
use bytes::Bytes;
use log_store::{
    RecordBatch,
    batch::{self, ProduceRules, Validated},
};
use replication::{
    ReplicationError,
    metadata::access::{
        Quota,
        acl::{Operation::Write, ResourceType::TransactionalId},
    },
};
use tokio::{sync::oneshot, task::yield_now, time::timeout};

use super::{
    WithinQuota, authorize_append,
    checks::{Rejection, check_long},
    submission::{check_open_to_client, rules_of},
};
use crate::{
    access::{AccessCheck, byte_rate::charge},
    caller::Caller,
    error::{AppendError, ServiceError},
    keys,
    partitions::Topic,
    rpc::routing::REQUEST_TIMEOUT,
    schemas::validation,
};

const MAX_BATCHES: usize = 10_000;

/// Returns a result for each of the concatenated `batches`, or the error that all of them would get. Requires WRITE on
/// the topic and on the transactional ID, and charges the batches to the caller's quota.
pub async fn dry_run(
    caller: &Caller,
    _: WithinQuota,
    topic: &Topic,
    index: i32,
    transactional_id: Option<&str>,
    batches: Bytes,
) -> Result<Vec<Result<(), AppendError>>, ServiceError> {
    authorize_append(caller, topic.name())?;
    if let Some(id) = transactional_id {
        AccessCheck::new(&caller.broker, &caller.context).require(Write, (TransactionalId, id))?;
    }

    check_open_to_client(&caller.broker, &caller.context, topic)?;
    topic.check_partition(index)?;
    topic.require_unmirrored()?;
    if topic.config.return_state.is_some() {
        return Err(ReplicationError::Returned.into());
    }

    charge(caller, Quota::Produce, batches.len());
    let allows_zstd = true;
    let rules = rules_of(topic, transactional_id.is_some(), allows_zstd);
    let check_all = async {
        let mut results = Vec::new();
        for batch in split(batches)? {
            match check(caller, topic, &rules, index, batch).await {
                // This is no verdict on the batch, as when the registry is unavailable.
                Err(error) if error.code.is_retriable() && error.code != ErrorCode::CorruptMessage => {
                    return Err(error.into());
                }
                result => results.push(result),
            }
            // The thread has other clients.
            yield_now().await;
        }
        Ok::<_, ServiceError>(results)
    };
    timeout(REQUEST_TIMEOUT, check_all).await.map_err(|_| ErrorCode::RequestTimedOut)?
}

fn split(mut bytes: Bytes) -> Result<Vec<Bytes>, ServiceError> {
    let mut batches = Vec::new();
    while let Some(batch) =
        RecordBatch::take_first(&mut bytes).map_err(|error| ServiceError::invalid(error.to_string()))?
    {
        if batches.len() == MAX_BATCHES {
            return Err(ServiceError::invalid(format!("a dry run takes at most {MAX_BATCHES} batches")));
        }
        batches.push(batch.to_bytes());
    }

    if !bytes.is_empty() {
        return Err(ServiceError::invalid("the last record batch is incomplete"));
    }
    Ok(batches)
}

async fn check(
    caller: &Caller,
    topic: &Topic,
    rules: &ProduceRules,
    index: i32,
    bytes: Bytes,
) -> Result<(), AppendError> {
    let broker = &caller.broker;
    let validated = batch::validate_short(bytes, rules, broker.clock.now_ms())?;
    if topic.config.has_key_index {
        keys::produce::checks_of(broker, topic, index, &validated)
            .map_err(|error| AppendError::new(error.error, error.reason))?;
    }

    let batch = match validated {
        Validated::Whole(batch) => batch,
        Validated::Long(batch) => {
            let (sender, result) = oneshot::channel();
            check_long(batch, None, sender).await;
            match result.await {
                Ok(Ok(checked)) => checked.batch,
                Ok(Err(Rejection::Batch(error))) => return Err(error.into()),
                _ => return Err(AppendError::from_static(ErrorCode::UnknownServerError, "the check failed")),
            }
        }
    };

    if topic.config.schemas.validates_any() && !validation::passes_at_once(broker, topic, &batch) {
        validation::check_batch(broker, &caller.context.user_or_address(), topic, &batch).await?;
    }
    Ok(())
}
