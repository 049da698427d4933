//! TxnOffsetCommit (28), versions 0 to 5: commits a group's offsets as part of a producer's transaction.
//!
//! | version | adds |
//! | --- | --- |
//! | 2 | leader epochs (KIP-320) |
//! | 3 | flexible encoding; member ID and generation, to fence zombie consumers (KIP-447) |
//! | 4 | TRANSACTION_ABORTABLE (KIP-890) |
//! | 5 | the offsets partition is added to the transaction implicitly |

use std::{collections::BTreeSet, sync::Arc};

use alluvium_protocol::{
    ErrorCode,
    messages::txn_offset_commit::{
        TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition,
        TxnOffsetCommitResponseTopic,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    error::HasErrorCode,
    partitions::Lookup,
    topics::CONSUMER_OFFSETS,
    transactions::{Joins, join},
};
use consumer_groups::{
    request::{OffsetCommit, PartitionCommit},
    transactions::Partitions,
};

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let mut response = TxnOffsetCommitResponse::default();
    let mut offsets = Vec::new();
    let mut places = Vec::new();
    for (at, topic) in request.topics.iter().enumerate() {
        let known = broker.partitions.topic(&topic.name);
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for partition in &topic.partitions {
            let partition_index = partition.partition_index;
            let known = known.as_ref().filter(|known| {
                !matches!(broker.partitions.partition(known, partition_index), Lookup::Unknown)
            });
            let error_code = match known {
                Some(known) => {
                    places.push((at, partitions.len()));
                    offsets.push(PartitionCommit {
                        topic: Arc::clone(&known.info.name),
                        topic_id: known.info.id,
                        partition: partition_index,
                        offset: partition.committed_offset,
                        leader_epoch: partition.committed_leader_epoch,
                        metadata: Arc::from(partition.committed_metadata.as_deref().unwrap_or_default()),
                    });
                    0
                }
                None => ErrorCode::UnknownTopicOrPartition.number(),
            };
            partitions.push(TxnOffsetCommitResponsePartition { partition_index, error_code });
        }
        response.topics.push(TxnOffsetCommitResponseTopic { name: topic.name.clone(), partitions });
    }
    if places.is_empty() {
        return response;
    }
    let results = commit(broker, context, &request, offsets).await;
    for (number, (topic, partition)) in places.into_iter().enumerate() {
        let code = match &results {
            Ok(results) => results.get(number).copied().unwrap_or(ErrorCode::UnknownServerError),
            Err(code) => *code,
        };
        response.topics[topic].partitions[partition].error_code = code.number();
    }
    response
}

async fn commit(
    broker: &Arc<Broker>,
    context: &Context,
    request: &TxnOffsetCommitRequest,
    offsets: Vec<PartitionCommit>,
) -> Result<Vec<ErrorCode>, ErrorCode> {
    let (producer, version) = ((request.producer_id, request.producer_epoch), context.version);
    let commit = OffsetCommit {
        group_id: Arc::from(&*request.group_id),
        member_id: Arc::from(&*request.member_id),
        instance_id: request.group_instance_id.as_deref().map(Arc::from),
        generation: request.generation_id,
        knows_group_not_found: false,
        retention_ms: None,
        offsets,
    };
    let joins = if version >= 5 { Joins::Now } else { Joins::Added };
    let join = async |index: i32| {
        let partitions = Partitions::from([(Arc::from(CONSUMER_OFFSETS), BTreeSet::from([index]))]);
        join(broker, &request.transactional_id, producer, &partitions, joins).await.map_err(|code| match code
        {
            // The offsets partition was not added to the transaction. Versions before 4 do not support
            // TRANSACTION_ABORTABLE.
            ErrorCode::TransactionAbortable if version < 4 => ErrorCode::InvalidTxnState,
            ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
            code => code,
        })
    };
    let results = broker.groups.commit_in_transaction(broker, context, commit, producer, join).await;
    let results = results.map_err(|code| match code {
        // The client is talking to a group coordinator, so report errors of the offsets partition as coordinator
        // errors.
        ErrorCode::NotLeaderOrFollower => ErrorCode::NotCoordinator,
        ErrorCode::CoordinatorLoadInProgress if version <= 1 => ErrorCode::CoordinatorNotAvailable,
        code => code,
    })?;
    let code = |result: Result<(), consumer_groups::GroupError>| {
        result.err().map_or(ErrorCode::None, |error| error.code())
    };
    Ok(results.into_iter().map(code).collect())
}
