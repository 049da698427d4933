//! DescribeTransactions (65) shows transactions by their ids: KIP-664.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeTransactionsRequest {
        transactional_ids: Vec<Str> = ..;
    }
}

impl Request for DescribeTransactionsRequest {
    const KEY: i16 = 65;
    const FLEXIBLE: i16 = 0;
    type Response = DescribeTransactionsResponse;
}

message! {
    DescribeTransactionsResponse {
        throttle_time_ms: i32 = ..;
        transaction_states: Vec<TransactionDescription> = ..;
    }
}

message! {
    TransactionDescription {
        error_code: i16 = ..;
        transactional_id: Str = ..;
        transaction_state: Str = ..;
        transaction_timeout_ms: i32 = ..;
        transaction_start_time_ms: i64 = ..;
        producer_id: i64 = ..;
        producer_epoch: i16 = ..;
        topics: Vec<TransactionTopic> = ..;
    }
}

message! {
    TransactionTopic {
        topic: Str = ..;
        partitions: Vec<i32> = ..;
    }
}
