//! How a partition becomes part of a transaction: its leader asks the coordinator before the first batch (KIP-890).
//!
//! Programs of Kafka 4 leave it to the leader to add the partition; earlier ones have added it themselves, and the leader only asks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::add_partitions_to_txn::{
        AddPartitionsToTxnRequest, AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
    },
};
use consumer_groups::{
    partition_for,
    transactions::{Partitions, Producer, Request, Response, TransactionError},
};
use tokio::time::Instant;

use super::old_code;
use crate::{broker::Broker, error::HasErrorCode, routing::ask_node, topics::TRANSACTION_STATE};

/// How long a leader waits for the end of the producer's last transaction.
const ENDING: Duration = Duration::from_millis(100);
/// How soon it asks again.
const AGAIN: Duration = Duration::from_millis(5);
/// How long a coordinator may take to answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// How partitions join a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joins {
    /// They must have been added.
    Added,
    /// They are added now.
    Now,
}

/// Asks a transaction's coordinator, wherever it is, whether partitions belong to it, or has it add them.
///
/// # Errors
/// The coordinator's: [`ErrorCode::TransactionAbortable`] for partitions that do not belong to it.
pub async fn join(
    broker: &Broker,
    id: &str,
    producer: Producer,
    partitions: &Partitions,
    joins: Joins,
) -> Result<(), ErrorCode> {
    let begun = Instant::now();
    loop {
        let joined = join_once(broker, id, producer, partitions, joins).await;
        if joined != Err(ErrorCode::ConcurrentTransactions) || begun.elapsed() >= ENDING {
            return joined;
        }
        tokio::time::sleep(AGAIN).await;
    }
}

async fn join_once(
    broker: &Broker,
    id: &str,
    producer: Producer,
    partitions: &Partitions,
    joins: Joins,
) -> Result<(), ErrorCode> {
    let unknown = ErrorCode::CoordinatorNotAvailable;
    let image = broker.node.metadata();
    let topic = image.topics.get(TRANSACTION_STATE).ok_or(unknown)?;
    let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
    let leader = broker.node.leader(topic, partition_for(id, count)).ok_or(unknown)?;
    if leader.node == broker.config.node_id {
        let lacks = join_here(broker, id, producer, partitions.clone(), joins).await;
        let lacks = lacks.map_err(|error| error.code())?;
        return if lacks.is_empty() { Ok(()) } else { Err(ErrorCode::TransactionAbortable) };
    }
    let topics = partitions.iter().map(|(name, indexes)| AddPartitionsToTxnTopic {
        name: Str::from(&**name),
        partitions: indexes.iter().copied().collect(),
    });
    let transaction = AddPartitionsToTxnTransaction {
        transactional_id: Str::from(id),
        producer_id: producer.0,
        producer_epoch: producer.1,
        verify_only: joins == Joins::Added,
        topics: topics.collect(),
    };
    let request = AddPartitionsToTxnRequest { transactions: vec![transaction], ..Default::default() };
    let answer = ask_node(broker, leader.node, &request, 5, PATIENCE).await.map_err(|_| unknown)?;
    let results = answer.results_by_transaction.iter().flat_map(|it| &it.topic_results);
    let codes = results.flat_map(|topic| &topic.results_by_partition).map(|it| it.partition_error_code);
    match codes.chain([answer.error_code]).find(|code| *code != 0) {
        Some(code) => Err(ErrorCode::from_number(code).unwrap_or(ErrorCode::UnknownServerError)),
        None => Ok(()),
    }
}

/// Adds partitions for a producer that does so itself, if this node coordinates the transaction. `knows_fenced`: see [`old_code`].
pub async fn add(
    broker: &Broker,
    id: &str,
    producer: Producer,
    partitions: Partitions,
    knows_fenced: bool,
) -> ErrorCode {
    let add = Request::Add { id: Arc::from(id), producer, partitions, bumps: false };
    let added = match broker.transactions.ask(broker, id, add).await {
        Ok(Response::Add(added)) => added,
        Ok(other) => unreachable!("{other:?} to Add"),
        Err(error) => Err(error),
    };
    added.err().map_or(ErrorCode::None, |error| old_code(&error, knows_fenced))
}

/// [`join`] where this node coordinates the transaction. Returns the partitions that do not belong to it.
///
/// # Errors
/// The coordinator's.
pub async fn join_here(
    broker: &Broker,
    id: &str,
    producer: Producer,
    partitions: Partitions,
    joins: Joins,
) -> Result<Partitions, TransactionError> {
    let owned = Arc::from(id);
    let request = match joins {
        Joins::Added => Request::Find { id: owned, producer, partitions },
        Joins::Now => Request::Add { id: owned, producer, partitions, bumps: true },
    };
    match broker.transactions.ask(broker, id, request).await? {
        Response::Add(added) => added.map(|()| BTreeMap::new()),
        Response::Find(lacks) => lacks,
        other => unreachable!("{other:?} to Add or Find"),
    }
}
