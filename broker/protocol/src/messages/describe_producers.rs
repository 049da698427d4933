//! DescribeProducers (61) lists the active producers of partitions (KIP-664).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeProducersRequest {
        topics: Vec<TopicRequest> = ..;
    }
}

impl Request for DescribeProducersRequest {
    const KEY: i16 = 61;
    const FLEXIBLE: i16 = 0;
    type Response = DescribeProducersResponse;
}

message! {
    TopicRequest {
        name: Str = ..;
        partition_indexes: Vec<i32> = ..;
    }
}

message! {
    DescribeProducersResponse {
        throttle_time_ms: i32 = ..;
        topics: Vec<TopicResponse> = ..;
    }
}

message! {
    TopicResponse {
        name: Str = ..;
        partitions: Vec<PartitionResponse> = ..;
    }
}

message! {
    /// The producers of one partition.
    PartitionResponse {
        partition_index: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        active_producers: Vec<ProducerState> = ..;
    }
}

message! {
    ProducerState {
        producer_id: i64 = ..;
        producer_epoch: i32 = ..;
        last_sequence: i32 = .., default -1;
        last_timestamp: i64 = .., default -1;
        coordinator_epoch: i32 = ..;
        current_txn_start_offset: i64 = .., default -1;
    }
}
