//! AddPartitionsToTxn (24), versions 0 to 5: adds partitions to a producer's transaction. Adding the first partition
//! begins the transaction.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | PRODUCER_FENCED (KIP-588) |
//! | 3 | flexible encoding |
//! | 4 | batched transactions and verify-only requests, sent by partition leaders (KIP-890) |
//! | 5 | TRANSACTION_ABORTABLE |
//!
//! If any partition does not exist or belongs to an internal topic, none is added.

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::{
    ErrorCode, Str,
    messages::add_partitions_to_txn::{
        AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
        AddPartitionsToTxnResult, AddPartitionsToTxnTopic, AddPartitionsToTxnTopicResult,
        AddPartitionsToTxnTransaction,
    },
};
use alluvium_service::{
    access::AccessCheck,
    broker::{Broker, Context},
    coordinators::memory,
    error::HasErrorCode,
    partitions::Lookup,
    producer_memory, topics,
    transactions::{Joins, add, join_here},
};
use consumer_groups::transactions::Partitions;

/// Coordinator memory used per topic and per partition of an open transaction.
const TOPIC_BYTES: usize = 128;
const PARTITION_BYTES: usize = 12;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    if context.version >= 4 {
        let mut results = Vec::with_capacity(request.transactions.len());
        for transaction in request.transactions {
            results.push(join(broker, context.version, transaction).await);
        }
        return AddPartitionsToTxnResponse { results_by_transaction: results, ..Default::default() };
    }
    let topics = request.v3_and_below_topics;
    let access = AccessCheck::new(broker, context);
    let denied: BTreeSet<&Str> =
        topics.iter().map(|topic| &topic.name).filter(|name| access.writes(name).is_err()).collect();
    let partition_error =
        |topic: &AddPartitionsToTxnTopic, index: i32| match broker.partitions.topic(&topic.name) {
            _ if topics::is_internal(&topic.name) || denied.contains(&topic.name) => {
                Some(ErrorCode::TopicAuthorizationFailed)
            }
            Some(known) if !matches!(broker.partitions.partition(&known, index), Lookup::Unknown) => None,
            _ => Some(ErrorCode::UnknownTopicOrPartition),
        };
    let all_valid = topics
        .iter()
        .all(|topic| topic.partitions.iter().all(|index| partition_error(topic, *index).is_none()));
    let id = &request.v3_and_below_transactional_id;
    let code = match all_valid {
        false => ErrorCode::OperationNotAttempted,
        true if !has_memory(broker, context, &topics, request.v3_and_below_producer_id) => {
            ErrorCode::CoordinatorNotAvailable
        }
        true => {
            let producer = (request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
            add(broker, id, producer, partitions(&topics), context.version >= 2).await
        }
    };
    let results = topics.iter().map(|topic| {
        results(topic, |index| if all_valid { code } else { partition_error(topic, index).unwrap_or(code) })
    });
    AddPartitionsToTxnResponse { results_by_topic_v3_and_below: results.collect(), ..Default::default() }
}

/// Whether the memory limits allow a client to add these partitions. Each partition will get a transaction marker, so
/// it keeps producer state even if the producer never writes to it.
fn has_memory(broker: &Broker, context: &Context, topics: &[AddPartitionsToTxnTopic], producer: i64) -> bool {
    let bytes = topics.iter().map(|it| TOPIC_BYTES + it.name.len() + PARTITION_BYTES * it.partitions.len());
    memory::admit(broker, context, bytes.sum()).is_ok()
        && topics.iter().all(|added| {
            let topic = broker.partitions.topic(&added.name);
            added.partitions.iter().all(|index| {
                match topic.as_ref().map(|it| broker.partitions.partition(it, *index)) {
                    Some(Lookup::Here(partition)) => {
                        producer_memory::admits(broker, context, &partition, producer)
                    }
                    _ => true,
                }
            })
        })
}

/// Adds or verifies the partitions of one transaction on behalf of a partition leader (v4 and later).
async fn join(
    broker: &Broker,
    version: i16,
    transaction: AddPartitionsToTxnTransaction,
) -> AddPartitionsToTxnResult {
    let AddPartitionsToTxnTransaction { transactional_id, producer_id, producer_epoch, .. } = transaction;
    let joins = if transaction.verify_only { Joins::Added } else { Joins::Now };
    let partitions = partitions(&transaction.topics);
    let producer = (producer_id, producer_epoch);
    let joined = join_here(broker, &transactional_id, producer, partitions, joins).await;
    let missing = if version >= 5 { ErrorCode::TransactionAbortable } else { ErrorCode::InvalidTxnState };
    let topic_results = transaction.topics.iter().map(|topic| {
        results(topic, |index| match &joined {
            Err(error) => error.code(),
            Ok(lacks) if lacks.get(&*topic.name).is_some_and(|it| it.contains(&index)) => missing,
            Ok(_) => ErrorCode::None,
        })
    });
    AddPartitionsToTxnResult { topic_results: topic_results.collect(), transactional_id }
}

fn partitions(topics: &[AddPartitionsToTxnTopic]) -> Partitions {
    let mut partitions = Partitions::new();
    for topic in topics {
        let indexes: &mut BTreeSet<i32> = partitions.entry(Arc::from(&*topic.name)).or_default();
        indexes.extend(&topic.partitions);
    }
    partitions
}

fn results(
    topic: &AddPartitionsToTxnTopic,
    code: impl Fn(i32) -> ErrorCode,
) -> AddPartitionsToTxnTopicResult {
    let of_partition = |index: &i32| AddPartitionsToTxnPartitionResult {
        partition_index: *index,
        partition_error_code: code(*index).number(),
    };
    let name: Str = topic.name.clone();
    AddPartitionsToTxnTopicResult {
        name,
        results_by_partition: topic.partitions.iter().map(of_partition).collect(),
    }
}
