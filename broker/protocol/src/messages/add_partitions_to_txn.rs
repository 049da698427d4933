//! AddPartitionsToTxn (24) adds partitions to a transaction (KIP-98). v2 adds PRODUCER_FENCED (KIP-588), v4 batched
//! inter-broker requests, and v5 TRANSACTION_ABORTABLE (KIP-890).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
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
    AddPartitionsToTxnTransaction {
        transactional_id: Str = 4..;
        producer_id: i64 = 4..;
        producer_epoch: i16 = 4..;
        verify_only: bool = 4..;
        topics: Vec<AddPartitionsToTxnTopic> = 4..;
    }
}

message! {
    AddPartitionsToTxnTopic {
        name: Str = ..;
        partitions: Vec<i32> = ..;
    }
}

message! {
    AddPartitionsToTxnResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = 4..;
        results_by_transaction: Vec<AddPartitionsToTxnResult> = 4..;
        results_by_topic_v3_and_below: Vec<AddPartitionsToTxnTopicResult> = ..=3;
    }
}

message! {
    AddPartitionsToTxnResult {
        transactional_id: Str = 4..;
        topic_results: Vec<AddPartitionsToTxnTopicResult> = 4..;
    }
}

message! {
    AddPartitionsToTxnTopicResult {
        name: Str = ..;
        results_by_partition: Vec<AddPartitionsToTxnPartitionResult> = ..;
    }
}

message! {
    AddPartitionsToTxnPartitionResult {
        partition_index: i32 = ..;
        partition_error_code: i16 = ..;
    }
}
