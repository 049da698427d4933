//! Merges the small requests of one client into shared batches, because most of an append's cost is per batch.
//!
//! Requests are collected while earlier ones are in flight, but no longer than `MAX_WAIT`. A request on its own does not
//! wait. If the leader rejects a shared batch, each request is sent by itself, so that it gets its own error. The same
//! happens if one is cancelled, so that it is not written later. Neither is done once an attempt may have stored the batch:
//! it is then retried unchanged while any of its requests waits, and they share its result.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    thread::ThreadId,
    time::Duration,
};

use alluvium_formats::records::{json::ProducedRecord, pack};
use alluvium_protocol::ErrorCode;
use alluvium_security::{Principal, groups::DirectoryGroups};
use consumer_groups::assigned::PartitionId;
use futures_util::{FutureExt, future::join_all};
use replication::metadata::TopicInfo;
use tokio::{sync::oneshot, time::timeout};

use super::{
    Durability,
    api::{Attempt, Delivery},
};
use crate::{
    broker::BrokerInternals,
    caller::Caller,
    error::ServiceError,
    lock,
    partitions::{Topic, TopicCounters},
};

/// A queue's consumer reads a whole batch for one record, and may acquire all of it. So batches are kept small.
const BATCH_REQUESTS: usize = 16;
const REQUEST_BYTES: usize = 1024;
const BATCH_BYTES: usize = BATCH_REQUESTS * REQUEST_BYTES;
const MAX_WAIT: Duration = Duration::from_millis(2);

/// What the requests in a batch have in common. The leader authorizes the batch as the first of them.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Source {
    partition: PartitionId,
    principal: Principal,
    /// Two tokens of one user may have different groups.
    groups: DirectoryGroups,
    address: IpAddr,
    /// Waking a request on another thread would cost a system call.
    thread: ThreadId,
}

struct Request {
    records: Vec<ProducedRecord>,
    first_offset: oneshot::Sender<Result<i64, ServiceError>>,
}

#[derive(Default)]
struct Pipeline {
    waiting: Vec<Request>,
    /// Held while batches are in flight. Each task has a reference.
    turn: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Default)]
pub(crate) struct SharedBatches(Mutex<HashMap<Source, Pipeline>>);

/// What became of a request's attempt to share a batch.
pub(super) enum Sharing {
    /// The offset of the request's first record, or its final error.
    Done(Result<i64, ServiceError>),
    /// Nothing was stored, and the caller must send the records itself.
    NeedsOwnBatch,
}

/// Appends the validated records at `positions` in a shared batch, if they can share one.
pub(super) async fn try_append(
    caller: &Caller,
    topic: &Topic,
    index: i32,
    records: &[ProducedRecord],
    positions: &[usize],
) -> Sharing {
    let Caller { broker, context } = caller;
    let bytes: usize = positions.iter().map(|at| records[*at].batch_bytes()).sum();
    let may_share = bytes <= REQUEST_BYTES
        && topic.config.max_message_bytes as usize >= BATCH_BYTES
        && !topic.is_internal()
        && !topic.config.has_key_index
        && !topic.config.waits_for_groups()
        && !context.is_broker_request
        && !broker.has_deleted(context);
    if !may_share {
        return Sharing::NeedsOwnBatch;
    }

    let source = Source {
        partition: PartitionId::new(topic.id(), index),
        principal: context.principal.clone(),
        groups: context.groups.clone(),
        address: context.peer.ip(),
        thread: std::thread::current().id(),
    };
    let (first_offset, appended) = oneshot::channel();
    let request =
        Request { records: positions.iter().map(|at| records[*at].clone()).collect(), first_offset };

    {
        let mut pipelines = lock(&broker.state::<SharedBatches>().0);
        let Pipeline { waiting, turn } = pipelines.entry(source.clone()).or_default();
        // The first request starts the task that sends all that are waiting by its turn.
        if waiting.is_empty() {
            tokio::spawn(send(caller.clone(), Arc::clone(&topic.info), source, Arc::clone(turn)).boxed());
        }
        waiting.push(request);
    }

    match appended.await {
        Ok(result) => Sharing::Done(result),
        // `send_batch` has dropped the request.
        Err(_) => Sharing::NeedsOwnBatch,
    }
}

/// Appends the waiting requests when it is their turn.
async fn send(caller: Caller, topic: Arc<TopicInfo>, source: Source, turn: Arc<tokio::sync::Mutex<()>>) {
    let pipelines = &caller.broker.state::<SharedBatches>().0;
    let held = timeout(MAX_WAIT, turn.lock()).await;

    let mut waiting = lock(pipelines)
        .get_mut(&source)
        .map(|pipeline| std::mem::take(&mut pipeline.waiting))
        .unwrap_or_default();
    waiting.retain(|request| !request.first_offset.is_closed());

    let index = source.partition.index;
    let mut waiting = waiting.into_iter();
    let mut batches = Vec::new();
    while waiting.len() > 0 {
        let requests = waiting.by_ref().take(BATCH_REQUESTS).collect();
        batches.push(send_batch(&caller, &topic, index, requests));
    }
    join_all(batches).await;
    drop(held);

    // One reference is the pipeline's, and one is this task's. The tasks of a source share a thread, so the count cannot
    // change meanwhile.
    let is_last_task = Arc::strong_count(&turn) == 2;
    if is_last_task {
        lock(pipelines).remove(&source);
    }
}

/// A request that gets no result here is sent by itself.
async fn send_batch(caller: &Caller, topic: &TopicInfo, index: i32, requests: Vec<Request>) {
    let now_ms = caller.broker.clock.now_ms();
    let records = requests.iter().flat_map(|request| &request.records);
    let batch = pack(records, BATCH_BYTES, None, now_ms).remove(0);

    let mut delivery = Delivery::new(caller, topic, index, &batch, Durability::OfTopic);
    let mut offset = loop {
        let cancelled = requests.iter().filter(|request| request.first_offset.is_closed()).count();
        if cancelled == requests.len() || (cancelled > 0 && !delivery.may_be_stored()) {
            return;
        }

        match delivery.attempt().await {
            Ok(Attempt::Stored { base_offset }) => break base_offset,
            Ok(Attempt::Retry) => {}
            Err(error) => {
                // Fewer records may still fit into a full queue.
                let is_unavailable =
                    error.error.is_retriable() && error.error != ErrorCode::ThrottlingQuotaExceeded;
                if is_unavailable || delivery.may_be_stored() {
                    for request in requests {
                        let _ = request.first_offset.send(Err(error.clone()));
                    }
                }
                return;
            }
        }
    };

    if let Some(topic) = caller.broker.partitions.topic_by_id(topic.id) {
        // The leader has counted one request.
        TopicCounters::add(&topic.counters.produce_requests, requests.len() as u64 - 1);
    }
    for Request { records, first_offset } in requests {
        // The client may have gone.
        let _ = first_offset.send(Ok(offset));
        offset += records.len() as i64;
    }
}
