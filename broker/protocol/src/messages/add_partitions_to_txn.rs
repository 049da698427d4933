//! AddPartitionsToTxn (24) adds partitions to a transaction: KIP-98, KIP-588 error 90 v2, KIP-890 several transactions between brokers v4, error 120 v5.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that adds partitions.
    AddPartitionsToTxnRequest {
        transactions: Vec<AddPartitionsToTxnTransaction> = 4..;
        v3_and_below_transactional_id: Str = ..=3;
        v3_and_below_producer_id: i64 = ..=3;
        v3_and_below_producer_epoch: i16 = ..=3;
        v3_and_below_topics: Vec<AddPartitionsToTxnTopic> = ..=3;
    }
}

impl Request for AddPartitionsToTxnRequest {
    const KEY: i16 = 24;
    const FLEXIBLE: i16 = 3;
    type Response = AddPartitionsToTxnResponse;
}

message! {
    /// One transaction.
    AddPartitionsToTxnTransaction {
        transactional_id: Str = 4..;
        producer_id: i64 = 4..;
        producer_epoch: i16 = 4..;
        verify_only: bool = 4..;
        topics: Vec<AddPartitionsToTxnTopic> = 4..;
    }
}

message! {
    /// One topic.
    AddPartitionsToTxnTopic {
        name: Str = ..;
        partitions: Vec<i32> = ..;
    }
}

message! {
    /// The answer.
    AddPartitionsToTxnResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = 4..;
        results_by_transaction: Vec<AddPartitionsToTxnResult> = 4..;
        results_by_topic_v3_and_below: Vec<AddPartitionsToTxnTopicResult> = ..=3;
    }
}

message! {
    /// One transaction.
    AddPartitionsToTxnResult {
        transactional_id: Str = 4..;
        topic_results: Vec<AddPartitionsToTxnTopicResult> = 4..;
    }
}

message! {
    /// One topic.
    AddPartitionsToTxnTopicResult {
        name: Str = ..;
        results_by_partition: Vec<AddPartitionsToTxnPartitionResult> = ..;
    }
}

message! {
    /// One partition.
    AddPartitionsToTxnPartitionResult {
        partition_index: i32 = ..;
        partition_error_code: i16 = ..;
    }
}
