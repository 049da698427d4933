//! Error responses of the transaction APIs.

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

use super::ErrorResponse;

impl ErrorResponse for InitProducerIdRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(InitProducerIdResponse { error_code, producer_epoch: -1 })
    }
}

impl ErrorResponse for AddPartitionsToTxnRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.v3_and_below_topics => AddPartitionsToTxnTopicResult {
            name: topic.name.clone(),
            results_by_partition: each!(index in topic.partitions => AddPartitionsToTxnPartitionResult {
                partition_index: *index, partition_error_code: error_code
            })
        });
        response!(AddPartitionsToTxnResponse { results_by_topic_v3_and_below: topics, error_code })
    }
}

impl ErrorResponse for AddOffsetsToTxnRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(AddOffsetsToTxnResponse { error_code })
    }
}

impl ErrorResponse for EndTxnRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(EndTxnResponse { error_code })
    }
}

impl ErrorResponse for TxnOffsetCommitRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let topics = each!(topic in self.topics => TxnOffsetCommitResponseTopic {
            name: topic.name.clone(),
            partitions: each!(partition in topic.partitions => TxnOffsetCommitResponsePartition {
                partition_index: partition.partition_index, error_code
            })
        });
        response!(TxnOffsetCommitResponse { topics })
    }
}

impl ErrorResponse for WriteTxnMarkersRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let markers = each!(marker in self.markers => WritableTxnMarkerResult {
            producer_id: marker.producer_id,
            topics: each!(topic in marker.topics => WritableTxnMarkerTopicResult {
                name: topic.name.clone(),
                partitions: each!(index in topic.partition_indexes => WritableTxnMarkerPartitionResult {
                    partition_index: *index, error_code
                })
            })
        });
        response!(WriteTxnMarkersResponse { markers })
    }
}

impl ErrorResponse for DescribeTransactionsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        let transaction_states = each!(id in self.transactional_ids => TransactionDescription {
            transactional_id: id.clone(), error_code
        });
        response!(DescribeTransactionsResponse { transaction_states })
    }
}

impl ErrorResponse for ListTransactionsRequest {
    fn error_response(&self, error_code: i16) -> Self::Response {
        response!(ListTransactionsResponse { error_code })
    }
}
