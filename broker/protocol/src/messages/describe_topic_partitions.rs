//! DescribeTopicPartitions (75) describes topics a page at a time: KIP-966.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeTopicPartitionsRequest {
        topics: Vec<TopicRequest> = ..;
        response_partition_limit: i32 = .., default 2000;
        cursor: Option<Cursor> = ..;
    }
}

impl Request for DescribeTopicPartitionsRequest {
    const KEY: i16 = 75;
    const FLEXIBLE: i16 = 0;
    type Response = DescribeTopicPartitionsResponse;
}

message! {
    TopicRequest {
        name: Str = ..;
    }
}

message! {
    /// The topic and partition at which a paginated response starts.
    Cursor {
        topic_name: Str = ..;
        partition_index: i32 = ..;
    }
}

message! {
    DescribeTopicPartitionsResponse {
        throttle_time_ms: i32 = ..;
        topics: Vec<DescribeTopicPartitionsResponseTopic> = ..;
        next_cursor: Option<Cursor> = ..;
    }
}

message! {
    /// A topic, with only those of its partitions that are in this page of the paginated results.
    DescribeTopicPartitionsResponseTopic {
        error_code: i16 = ..;
        name: Option<Str> = ..;
        topic_id: Uuid = ..;
        is_internal: bool = ..;
        partitions: Vec<DescribeTopicPartitionsResponsePartition> = ..;
        topic_authorized_operations: i32 = .., default i32::MIN;
    }
}

message! {
    DescribeTopicPartitionsResponsePartition {
        error_code: i16 = ..;
        partition_index: i32 = ..;
        leader_id: i32 = ..;
        leader_epoch: i32 = .., default -1;
        replica_nodes: Vec<i32> = ..;
        isr_nodes: Vec<i32> = ..;
        eligible_leader_replicas: Option<Vec<i32>> = ..;
        last_known_elr: Option<Vec<i32>> = ..;
        offline_replicas: Vec<i32> = ..;
    }
}

super::nullable!(Cursor);
