//! Produce (0) appends record batches. v3 adds transactions (KIP-98), v7 zstd (KIP-110), v8 record errors (KIP-467),
//! v10 leader hints (KIP-951), and v13 topic IDs (KIP-516).

use bytes::Bytes;
use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    ProduceRequest {
        transactional_id: Option<Str> = 3..;
        acks: i16 = ..;
        timeout_ms: i32 = ..;
        topics: Vec<TopicData> = ..;
    }
}

impl Request for ProduceRequest {
    const KEY: i16 = 0;
    const FLEXIBLE: i16 = 9;
    type Response = ProduceResponse;
}

message! {
    TopicData {
        name: Str = ..=12;
        topic_id: Uuid = 13..;
        partitions: Vec<PartitionData> = ..;
    }
}

message! {
    PartitionData {
        index: i32 = ..;
        records: Option<Bytes> = ..;
    }
}

message! {
    ProduceResponse {
        responses: Vec<TopicResponse> = ..;
        throttle_time_ms: i32 = 1..;
        node_endpoints: Vec<NodeEndpoint> = 10.., tag 0;
    }
}

message! {
    TopicResponse {
        name: Str = ..=12;
        topic_id: Uuid = 13..;
        partitions: Vec<PartitionResponse> = ..;
    }
}

message! {
    PartitionResponse {
        index: i32 = ..;
        error_code: i16 = ..;
        base_offset: i64 = .., default -1;
        log_append_time_ms: i64 = 2.., default -1;
        log_start_offset: i64 = 5.., default -1;
        record_errors: Vec<RecordError> = 8..;
        error_message: Option<Str> = 8..;
        current_leader: LeaderIdAndEpoch = 10.., tag 0;
    }
}

message! {
    /// Identifies a record that caused its batch to be rejected.
    RecordError {
        batch_index: i32 = ..;
        message: Option<Str> = ..;
    }
}

message! {
    /// The current leader, as known to the responding broker.
    LeaderIdAndEpoch {
        leader_id: i32 = .., default -1;
        leader_epoch: i32 = .., default -1;
    }
}

message! {
    NodeEndpoint {
        node_id: i32 = ..;
        host: Str = ..;
        port: i32 = ..;
        rack: Option<Str> = ..;
    }
}
