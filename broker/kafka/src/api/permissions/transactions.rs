//! Authorization rules for the producer ID and transaction APIs.

use alluvium_protocol::messages::{
    add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse},
    add_partitions_to_txn::{
        AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
        AddPartitionsToTxnTopicResult,
    },
    describe_transactions::{
        DescribeTransactionsRequest, DescribeTransactionsResponse, TransactionDescription,
    },
    end_txn::{EndTxnRequest, EndTxnResponse},
    init_producer_id::{InitProducerIdRequest, InitProducerIdResponse},
    list_transactions::{ListTransactionsRequest, ListTransactionsResponse},
    txn_offset_commit::{
        TxnOffsetCommitRequest, TxnOffsetCommitResponse, TxnOffsetCommitResponsePartition,
        TxnOffsetCommitResponseTopic,
    },
    write_txn_markers::{
        WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
        WriteTxnMarkersRequest, WriteTxnMarkersResponse,
    },
};
use alluvium_service::access::AccessCheck;
use replication::access::acl::{
    Operation::{Alter, ClusterAction, Describe, IdempotentWrite, Read, Write},
    ResourceType::{Group, Topic, TransactionalId},
};

use super::{CLUSTER, Guarded, Screened, response_unchanged, screen_items};

impl Guarded for InitProducerIdRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        match &self.transactional_id {
            Some(id) => access.needs(Write, (TransactionalId, id))?,
            None if access.may_write_somewhere() => {}
            None => access.needs(IdempotentWrite, CLUSTER)?,
        }
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(InitProducerIdResponse { error_code, producer_epoch: -1 })
    }
}

impl Guarded for AddPartitionsToTxnRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        match access.context.version {
            4.. => access.needs(ClusterAction, CLUSTER)?,
            // The handler authorizes the topics itself, because it must add all partitions or none.
            _ => access.needs(Write, (TransactionalId, &self.v3_and_below_transactional_id))?,
        }
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.v3_and_below_topics => AddPartitionsToTxnTopicResult {
            name: topic.name.clone(),
            results_by_partition: each!(it in topic.partitions => AddPartitionsToTxnPartitionResult {
                partition_index: *it, partition_error_code: error_code
            })
        });
        answer!(AddPartitionsToTxnResponse { results_by_topic_v3_and_below: topics, error_code })
    }
}

impl Guarded for AddOffsetsToTxnRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Write, (TransactionalId, &self.transactional_id))?;
        access.needs(Read, (Group, &self.group_id))?;
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(AddOffsetsToTxnResponse { error_code })
    }
}

impl Guarded for EndTxnRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Write, (TransactionalId, &self.transactional_id))?;
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(EndTxnResponse { error_code })
    }
}

impl Guarded for TxnOffsetCommitRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs(Write, (TransactionalId, &self.transactional_id))?;
        access.needs(Read, (Group, &self.group_id))?;
        screen_items(self, (|it| &mut it.topics, |it| &mut it.topics), |it| {
            access.needs(Read, (Topic, &it.name))
        })
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => TxnOffsetCommitResponseTopic {
            name: topic.name.clone(),
            partitions: each!(it in topic.partitions => TxnOffsetCommitResponsePartition {
                partition_index: it.partition_index, error_code
            })
        });
        answer!(TxnOffsetCommitResponse { topics })
    }
}

impl Guarded for WriteTxnMarkersRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        access.needs_or(Alter, CLUSTER, ClusterAction)?;
        response_unchanged::<Self>()
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let markers = each!(marker in self.markers => WritableTxnMarkerResult {
            producer_id: marker.producer_id,
            topics: each!(topic in marker.topics => WritableTxnMarkerTopicResult {
                name: topic.name.clone(),
                partitions: each!(it in topic.partition_indexes => WritableTxnMarkerPartitionResult {
                    partition_index: *it, error_code
                })
            })
        });
        answer!(WriteTxnMarkersResponse { markers })
    }
}

impl Guarded for DescribeTransactionsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        let add_errors =
            screen_items(self, (|it| &mut it.transactional_ids, |it| &mut it.transaction_states), |it| {
                access.needs(Describe, (TransactionalId, it))
            })?;
        Ok(Box::new(|response| {
            for state in &mut response.transaction_states {
                state.topics.retain(|it| access.sees(&it.topic));
            }
            add_errors(response);
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        let transaction_states = each!(it in self.transactional_ids => TransactionDescription {
            transactional_id: it.clone(), error_code
        });
        answer!(DescribeTransactionsResponse { transaction_states })
    }
}

impl Guarded for ListTransactionsRequest {
    fn screen<'a>(&mut self, access: &'a AccessCheck<'_>) -> Screened<'a, Self> {
        Ok(Box::new(|response| {
            response
                .transaction_states
                .retain(|it| access.may(Describe, (TransactionalId, &it.transactional_id)));
        }))
    }

    fn refusal(&self, error_code: i16) -> Self::Response {
        answer!(ListTransactionsResponse { error_code })
    }
}
