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

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::add_partitions_to_txn::{
        AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
        AddPartitionsToTxnResult, AddPartitionsToTxnTopic, AddPartitionsToTxnTopicResult,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::transactions::{self, LeaderCheck, TopicResults, VerificationMode},
};
use consumer_groups::Producer;

use super::{error_response::ErrorResponse, init_producer_id::compatible_error_code};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let response = match context.version {
        4.. => from_leader(broker, context, &request).await,
        _ => from_producer(broker, context, &request).await,
    };
    response.unwrap_or_else(|code| request.error_response(code.number()))
}

async fn from_producer(
    broker: &Broker,
    context: &Context,
    request: &AddPartitionsToTxnRequest,
) -> Result<AddPartitionsToTxnResponse, ErrorCode> {
    let id = &request.v3_and_below_transactional_id;
    let producer = Producer::from_wire(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
    let topics = decode(&request.v3_and_below_topics);
    let results = transactions::add_partitions(broker, context, id, producer, &topics).await?;
    Ok(AddPartitionsToTxnResponse {
        results_by_topic_v3_and_below: encode(results, context.version),
        ..Default::default()
    })
}

async fn from_leader(
    broker: &Broker,
    context: &Context,
    request: &AddPartitionsToTxnRequest,
) -> Result<AddPartitionsToTxnResponse, ErrorCode> {
    let checks = request.transactions.iter().map(|transaction| LeaderCheck {
        transactional_id: &transaction.transactional_id,
        producer: Producer::from_wire(transaction.producer_id, transaction.producer_epoch),
        topics: decode(&transaction.topics),
        mode: if transaction.verify_only { VerificationMode::VerifyOnly } else { VerificationMode::Add },
    });
    let results = transactions::add_or_verify_partitions(broker, context, checks.collect()).await?;

    let results =
        request.transactions.iter().zip(results).map(|(transaction, results)| AddPartitionsToTxnResult {
            transactional_id: transaction.transactional_id.clone(),
            topic_results: encode(results, context.version),
        });
    Ok(AddPartitionsToTxnResponse { results_by_transaction: results.collect(), ..Default::default() })
}

fn decode(topics: &[AddPartitionsToTxnTopic]) -> Vec<(&Str, &[i32])> {
    topics.iter().map(|topic| (&topic.name, &topic.partitions[..])).collect()
}

fn encode(results: TopicResults, version: i16) -> Vec<AddPartitionsToTxnTopicResult> {
    let partition = |(partition_index, result)| AddPartitionsToTxnPartitionResult {
        partition_index,
        partition_error_code: match result {
            Ok(()) => 0,
            Err(ErrorCode::TransactionAbortable) if version < 5 => ErrorCode::InvalidTxnState.number(),
            Err(code) => compatible_error_code(code, version >= 2),
        },
    };

    let topics = results.into_iter().map(|(name, partitions)| AddPartitionsToTxnTopicResult {
        name,
        results_by_partition: partitions.into_iter().map(partition).collect(),
    });
    topics.collect()
}
