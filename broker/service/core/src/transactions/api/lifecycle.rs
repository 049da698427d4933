//! Initializes producers and ends their transactions.

use std::sync::Arc;

use alluvium_protocol::ErrorCode;
use consumer_groups::{
    Producer, ProducerId,
    transactions::{Request, Response, TransactionError},
};
use replication::metadata::access::acl::{
    Operation::{Alter, ClusterAction, IdempotentWrite, Write},
    ResourceType::{Topic, TransactionalId},
};

use crate::{
    access::{
        AccessCheck, CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals},
    context::Context,
    error::HasErrorCode,
    transactions::{
        Transactions,
        markers::{End, Sender, Targets, write_locally},
    },
};

/// Returns a producer ID and epoch. A transactional producer passes its existing ID and epoch as `current` to bump the
/// epoch (KIP-360).
///
/// Requires WRITE on the transactional ID. A producer without a transactional ID needs either WRITE on at least one
/// topic, or IDEMPOTENT_WRITE on the cluster.
pub async fn init_producer(
    broker: &Arc<Broker>,
    context: &Context,
    transactional_id: Option<&str>,
    timeout_ms: i32,
    current: Option<Producer>,
) -> Result<Producer, ErrorCode> {
    let access = AccessCheck::new(broker, context);
    match transactional_id {
        Some(id) => access.require(Write, (TransactionalId, id))?,
        None if access.may_write_any_topic() => {}
        None => access.require(IdempotentWrite, CLUSTER)?,
    }

    let is_invalid_producer = current.is_some_and(|producer| producer.id.get() < 0 || producer.epoch < 0);
    if is_invalid_producer || transactional_id == Some("") {
        return Err(ErrorCode::InvalidRequest);
    }

    let Some(id) = transactional_id else {
        return Ok(Producer { id: next_producer_id(broker).await?, epoch: 0 });
    };
    broker.state::<Transactions>().admit(broker, context, id).map_err(|error| error.code())?;
    let new_id = next_producer_id(broker).await?;

    // A producer that bumps its own epoch gives up its own transaction.
    let fences = current.is_none() && broker.state::<Transactions>().is_ongoing(broker, id).await;
    let begin = Request::Begin { id: Arc::from(id), timeout_ms, producer: current, new_id };
    let begun = match broker.state::<Transactions>().submit(broker, id, begin).await {
        Ok(Response::Begin(begun)) => begun,
        Ok(other) => unreachable!("unexpected response to Begin: {other:?}"),
        Err(error) => Err(error),
    };

    if begun == Err(TransactionError::Ending) {
        if fences {
            let what = format!("aborted the transaction of '{id}' by fencing its producer");
            let change = Change::new("transaction_aborted", (TransactionalId, id), what);
            trail::record(broker, Actor::Client(context), change);
        }
        broker.state::<Transactions>().complete_pending(broker, id).await;
    }
    begun.map_err(|error| error.code())
}

#[derive(Clone, Copy)]
pub struct EndOptions {
    /// Commit rather than abort.
    pub commits: bool,
    /// Give the producer a new epoch for its next transaction (KIP-890).
    pub bumps_epoch: bool,
}

/// Commits or aborts a transaction, and returns the producer ID and epoch for the next one. The decision is durable on
/// return; the markers are written afterwards. Requires WRITE on the transactional ID.
pub async fn end(
    broker: &Arc<Broker>,
    context: &Context,
    id: &str,
    producer: Producer,
    options: EndOptions,
) -> Result<Producer, ErrorCode> {
    AccessCheck::new(broker, context).require(Write, (TransactionalId, id))?;

    let EndOptions { commits, bumps_epoch: bumps } = options;
    let exhausts_epochs = bumps && producer.epoch >= i16::MAX - 1;
    let new_id = if exhausts_epochs { next_producer_id(broker).await? } else { ProducerId::NONE };

    let end = Request::End { id: Arc::from(id), producer, commits, bumps, new_id };
    let ended = match broker.state::<Transactions>().submit(broker, id, end).await {
        Ok(Response::End(ended)) => ended,
        Ok(other) => unreachable!("unexpected response to End: {other:?}"),
        Err(error) => Err(error),
    };
    let (producer, decision) = ended.map_err(|error| error.code())?;

    if let Some(decision) = decision {
        broker.state::<Transactions>().spawn_marker_writes(broker, decision);
    }
    Ok(producer)
}

/// Writes markers to partitions that this node leads. Returns (topic, partition, error) entries for each marker.
/// Requires ALTER or CLUSTER_ACTION on the cluster. A client's marker for a live transaction gets INVALID_TXN_STATE.
pub async fn write_markers(
    broker: &Arc<Broker>,
    context: &Context,
    markers: impl Iterator<Item = (End, Targets)>,
) -> Result<Vec<Vec<(Arc<str>, i32, ErrorCode)>>, ErrorCode> {
    AccessCheck::new(broker, context).require_or_cluster(Alter, CLUSTER, ClusterAction)?;
    let sender = if context.is_broker_request { Sender::Coordinator } else { Sender::Operator };

    let mut results = Vec::new();
    for (end, partitions) in markers {
        let written = write_locally(broker, sender, end, partitions).await;
        for (topic, index, code) in &written {
            if *code == ErrorCode::None && sender == Sender::Operator {
                let producer_id = end.producer.id;
                let what =
                    format!("ended the hanging transaction of producer {producer_id} in {topic}-{index}");
                let change = Change::new("hanging_transaction_ended", (Topic, topic), what);
                trail::record(broker, Actor::Client(context), change);
            }
        }
        results.push(written);
    }
    Ok(results)
}

async fn next_producer_id(broker: &Broker) -> Result<ProducerId, ErrorCode> {
    match broker.node.next_producer_id().await {
        Ok(id) => Ok(ProducerId(id)),
        Err(error) => match error.code() {
            // Kafka returns COORDINATOR_LOAD_IN_PROGRESS while it has no producer IDs, and clients simply retry. Other
            // codes would trigger a coordinator lookup.
            ErrorCode::NotLeaderOrFollower => Err(ErrorCode::CoordinatorLoadInProgress),
            code => Err(code),
        },
    }
}
