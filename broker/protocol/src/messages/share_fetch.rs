//! ShareFetch (78) acknowledges records and acquires new ones (KIP-932). v2 adds a strict record limit and lock
//! renewal.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Records, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    ShareFetchRequest {
        group_id: Option<Str> = ..;
        member_id: Option<Str> = ..;
        share_session_epoch: i32 = ..;
        max_wait_ms: i32 = ..;
        min_bytes: i32 = ..;
        max_bytes: i32 = .., default i32::MAX;
        max_records: i32 = 1..;
        batch_size: i32 = 1..;
        share_acquire_mode: i8 = 2..;
        is_renew_ack: bool = 2..;
        topics: Vec<FetchTopic> = ..;
        forgotten_topics_data: Vec<ForgottenTopic> = ..;
    }
}

message! {
    FetchTopic {
        topic_id: Uuid = ..;
        partitions: Vec<FetchPartition> = ..;
    }
}

message! {
    FetchPartition {
        partition_index: i32 = ..;
        acknowledgement_batches: Vec<AcknowledgementBatch> = ..;
    }
}

message! {
    AcknowledgementBatch {
        first_offset: i64 = ..;
        last_offset: i64 = ..;
        acknowledge_types: Vec<i8> = ..;
    }
}

message! {
    ForgottenTopic {
        topic_id: Uuid = ..;
        partitions: Vec<i32> = ..;
    }
}

impl Request for ShareFetchRequest {
    const KEY: i16 = 78;
    const FLEXIBLE: i16 = 0;
    type Response = ShareFetchResponse;
}

message! {
    ShareFetchResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        acquisition_lock_timeout_ms: i32 = 1..;
        responses: Vec<TopicResponse> = ..;
        node_endpoints: Vec<NodeEndpoint> = ..;
    }
}

message! {
    TopicResponse {
        topic_id: Uuid = ..;
        partitions: Vec<PartitionData> = ..;
    }
}

message! {
    PartitionData {
        partition_index: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        acknowledge_error_code: i16 = ..;
        acknowledge_error_message: Option<Str> = ..;
        current_leader: LeaderIdAndEpoch = ..;
        records: Records = ..;
        acquired_records: Vec<AcquiredRecords> = ..;
    }
}

message! {
    LeaderIdAndEpoch {
        leader_id: i32 = ..;
        leader_epoch: i32 = ..;
    }
}

message! {
    AcquiredRecords {
        first_offset: i64 = ..;
        last_offset: i64 = ..;
        delivery_count: i16 = ..;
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
