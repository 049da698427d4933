//! Before a partition leader appends a transaction's first batch, it checks with the transaction coordinator (KIP-890).
//!
//! Kafka 4 clients rely on the leader to add the partition to the transaction. Older clients add it themselves, and the
//! leader only verifies that they did.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use alluvium_config::topic_names::TRANSACTION_STATE;
use alluvium_protocol::{
    ErrorCode, Str,
    messages::add_partitions_to_txn::{
        AddPartitionsToTxnRequest, AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
    },
};
use consumer_groups::{
    Producer, partition_for,
    transactions::{Partitions, Request, Response, TransactionError},
};
use replication::NodeId;
use tokio::time::Instant;

use super::Transactions;
use crate::{
    broker::{Broker, BrokerInternals},
    error::HasErrorCode,
    rpc::kafka::forward_to_node,
};

/// How long a partition leader keeps retrying after CONCURRENT_TRANSACTIONS. That error means that the producer's
/// previous transaction is still completing.
pub(super) const CONCURRENT_TXN_TIMEOUT: Duration = Duration::from_millis(100);
/// The backoff between retries on CONCURRENT_TRANSACTIONS.
const RETRY_BACKOFF: Duration = Duration::from_millis(5);
/// Timeout for a request to the coordinator.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether to verify partitions or add them to the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerificationMode {
    /// Only verify that the client has added the partitions.
    VerifyOnly,
    /// Add the partitions on the client's behalf.
    Add,
}

/// Asks the transaction coordinator, local or remote, to verify or add the partitions.
///
/// # Errors
/// The coordinator's error, which is TRANSACTION_ABORTABLE if a partition is not in the transaction.
pub(crate) async fn verify_or_add(
    broker: &Broker,
    id: &str,
    producer: Producer,
    partitions: &Partitions,
    mode: VerificationMode,
) -> Result<(), ErrorCode> {
    let begun = Instant::now();
    loop {
        let joined = join_once(broker, id, producer, partitions, mode).await;
        if joined != Err(ErrorCode::ConcurrentTransactions) || begun.elapsed() >= CONCURRENT_TXN_TIMEOUT {
            return joined;
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}

async fn join_once(
    broker: &Broker,
    id: &str,
    producer: Producer,
    partitions: &Partitions,
    mode: VerificationMode,
) -> Result<(), ErrorCode> {
    let image = broker.node.metadata();
    let topic = image.topics.get(TRANSACTION_STATE).ok_or(ErrorCode::CoordinatorNotAvailable)?;
    let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
    let leader =
        broker.node.leader(topic, partition_for(id, count)).ok_or(ErrorCode::CoordinatorNotAvailable)?;

    if leader.node == broker.node_id {
        let missing = verify_or_add_locally(broker, id, producer, partitions.clone(), mode).await;
        let missing = missing.map_err(|error| error.code())?;
        return if missing.is_empty() { Ok(()) } else { Err(ErrorCode::TransactionAbortable) };
    }

    join_at(broker, leader.node, id, producer, partitions, mode).await
}

/// Sends AddPartitionsToTxn to the coordinator on another node, and returns the first error in its response.
async fn join_at(
    broker: &Broker,
    node: NodeId,
    id: &str,
    producer: Producer,
    partitions: &Partitions,
    mode: VerificationMode,
) -> Result<(), ErrorCode> {
    let topics = partitions.iter().map(|(name, indexes)| AddPartitionsToTxnTopic {
        name: Str::from(&**name),
        partitions: indexes.iter().copied().collect(),
    });
    let transaction = AddPartitionsToTxnTransaction {
        transactional_id: Str::from(id),
        producer_id: producer.id.get(),
        producer_epoch: producer.epoch,
        verify_only: mode == VerificationMode::VerifyOnly,
        topics: topics.collect(),
    };
    let request = AddPartitionsToTxnRequest { transactions: vec![transaction], ..Default::default() };

    let Ok(response) = forward_to_node(broker, node, &request, 5, REQUEST_TIMEOUT).await else {
        return Err(ErrorCode::CoordinatorNotAvailable);
    };

    let results = response.results_by_transaction.iter().flat_map(|transaction| &transaction.topic_results);
    let codes =
        results.flat_map(|topic| &topic.results_by_partition).map(|result| result.partition_error_code);
    match codes.chain([response.error_code]).find(|code| *code != 0) {
        Some(code) => Err(ErrorCode::from_number(code).unwrap_or(ErrorCode::UnknownServerError)),
        None => Ok(()),
    }
}

/// Handles a producer's own AddPartitionsToTxn request at the local coordinator.
pub(crate) async fn add(
    broker: &Broker,
    id: &str,
    producer: Producer,
    partitions: Partitions,
) -> Result<(), ErrorCode> {
    let add = Request::Add { id: Arc::from(id), producer, partitions, bumps: false };
    let added = match broker.state::<Transactions>().submit_after_markers(broker, id, add).await {
        Ok(Response::Add(added)) => added,
        Ok(other) => unreachable!("unexpected response to Add: {other:?}"),
        Err(error) => Err(error),
    };
    added.map_err(|error| error.code())
}

/// Like `verify_or_add`, when this node is the coordinator. Returns the partitions that are not in the transaction.
pub(crate) async fn verify_or_add_locally(
    broker: &Broker,
    id: &str,
    producer: Producer,
    partitions: Partitions,
    mode: VerificationMode,
) -> Result<Partitions, TransactionError> {
    let owned = Arc::from(id);
    let request = match mode {
        VerificationMode::VerifyOnly => Request::Find { id: owned, producer, partitions },
        VerificationMode::Add => Request::Add { id: owned, producer, partitions, bumps: true },
    };
    match broker.state::<Transactions>().submit_after_markers(broker, id, request).await? {
        Response::Add(added) => added.map(|()| BTreeMap::new()),
        Response::Find(missing) => missing,
        other => unreachable!("unexpected response to Add or Find: {other:?}"),
    }
}
