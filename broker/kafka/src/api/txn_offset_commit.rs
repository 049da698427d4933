//! TxnOffsetCommit (28), versions 0 to 5: commits a group's offsets as part of a producer's transaction.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | leader epochs (KIP-320) |
//! | 3 | flexible encoding; member ID and generation, to fence zombie consumers (KIP-447) |
//! | 4 | TRANSACTION_ABORTABLE (KIP-890) |
//! | 5 | the offsets partition is added to the transaction implicitly |

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::txn_offset_commit::{
        TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition,
        TxnOffsetCommitResponseTopic,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::{
        groups::{PartitionErrors, PartitionOffset},
        transactions::{self, TransactionalCommit, VerificationMode},
    },
};
use consumer_groups::Producer;

use super::error_response::ErrorResponse;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    match transactions::commit_offsets(broker, context, decode(&request, context.version)).await {
        Ok(results) => encode(results, context.version),
        Err(code) => request.error_response(code.number()),
    }
}

fn decode(request: &TxnOffsetCommitRequest, version: i16) -> TransactionalCommit<'_> {
    let topics = request.topics.iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| PartitionOffset {
            partition: partition.partition_index,
            offset: partition.committed_offset,
            leader_epoch: partition.committed_leader_epoch,
            metadata: partition.committed_metadata.clone().unwrap_or_default(),
        });
        (topic.name.clone(), partitions.collect())
    });

    TransactionalCommit {
        transactional_id: &request.transactional_id,
        producer: Producer::from_wire(request.producer_id, request.producer_epoch),
        group_id: &request.group_id,
        member_id: &request.member_id,
        instance_id: request.group_instance_id.as_deref(),
        generation: request.generation_id,
        mode: if version >= 5 { VerificationMode::Add } else { VerificationMode::VerifyOnly },
        topics: topics.collect(),
    }
}

fn encode(results: PartitionErrors, version: i16) -> TxnOffsetCommitResponse {
    let partition = |(partition_index, result)| {
        let code = match result {
            ErrorCode::TransactionAbortable if version < 4 => ErrorCode::InvalidTxnState,
            ErrorCode::CoordinatorLoadInProgress if version <= 1 => ErrorCode::CoordinatorNotAvailable,
            code => code,
        };
        TxnOffsetCommitResponsePartition { partition_index, error_code: code.number() }
    };

    let topics = results.into_iter().map(|(name, partitions)| TxnOffsetCommitResponseTopic {
        name,
        partitions: partitions.into_iter().map(partition).collect(),
    });
    TxnOffsetCommitResponse { topics: topics.collect(), ..Default::default() }
}
