//! AddPartitionsToTxn (24), versions 0 to 5: partitions become part of a producer's transaction, which begins with the first.
//!
//! | version | brings |
//! | --- | --- |
//! | 2 | error 90 for a producer that another one has shut out (KIP-588) |
//! | 3 | flexible |
//! | 4 | several transactions, and questions whether partitions belong to them: leaders of partitions ask so (KIP-890) |
//! | 5 | error 120: the transaction has to be aborted |
//!
//! If one partition does not exist or belongs to the brokers, none is added.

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
    access::Asker,
    broker::{Broker, Context},
    coordinators::memory,
    error::HasErrorCode,
    partitions::Lookup,
    producer_memory, topics,
    transactions::{Joins, add, join_here},
};
use consumer_groups::transactions::Partitions;

/// What a topic and a partition of an open transaction take at its coordinator.
const TOPIC_BYTES: usize = 128;
const PARTITION_BYTES: usize = 12;

/// Answers a request.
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
    let asker = Asker::new(broker, context);
    let denied: BTreeSet<&Str> =
        topics.iter().map(|topic| &topic.name).filter(|name| asker.writes(name).is_err()).collect();
    let unfit = |topic: &AddPartitionsToTxnTopic, index: i32| match broker.partitions.topic(&topic.name) {
        _ if topics::is_internal(&topic.name) || denied.contains(&topic.name) => {
            Some(ErrorCode::TopicAuthorizationFailed)
        }
        Some(known) if !matches!(broker.partitions.partition(&known, index), Lookup::Unknown) => None,
        _ => Some(ErrorCode::UnknownTopicOrPartition),
    };
    let fits = topics.iter().all(|topic| topic.partitions.iter().all(|index| unfit(topic, *index).is_none()));
    let id = &request.v3_and_below_transactional_id;
    let code = match fits {
        false => ErrorCode::OperationNotAttempted,
        true if !has_memory(broker, context, &topics, request.v3_and_below_producer_id) => {
            ErrorCode::CoordinatorNotAvailable
        }
        true => {
            let producer = (request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
            add(broker, id, producer, partitions(&topics), context.version >= 2).await
        }
    };
    let results = topics
        .iter()
        .map(|topic| results(topic, |index| if fits { code } else { unfit(topic, index).unwrap_or(code) }));
    AddPartitionsToTxnResponse { results_by_topic_v3_and_below: results.collect(), ..Default::default() }
}

/// Whether there is memory for partitions that a client adds itself. Each gets a marker, and so keeps state of the producer, even without
/// a batch.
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

/// Answers a broker that leads partitions of a transaction.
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
