//! DescribeProducers (61) shows which producers a partition remembers: KIP-664.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that describes producers.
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
    /// Partitions of one topic.
    TopicRequest {
        name: Str = ..;
        partition_indexes: Vec<i32> = ..;
    }
}

message! {
    /// The answer.
    DescribeProducersResponse {
        throttle_time_ms: i32 = ..;
        topics: Vec<TopicResponse> = ..;
    }
}

message! {
    /// The partitions of one topic.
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
    /// What a partition remembers of one producer.
    ProducerState {
        producer_id: i64 = ..;
        producer_epoch: i32 = ..;
        last_sequence: i32 = .., default -1;
        last_timestamp: i64 = .., default -1;
        coordinator_epoch: i32 = ..;
        current_txn_start_offset: i64 = .., default -1;
    }
}
