//! ShareFetch (78) acknowledges records and locks more: KIP-932; strict limits and renewals v2.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Records, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request.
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
    /// One of `topics` of [`ShareFetchRequest`].
    FetchTopic {
        topic_id: Uuid = ..;
        partitions: Vec<FetchPartition> = ..;
    }
}

message! {
    /// One of `partitions` of [`FetchTopic`].
    FetchPartition {
        partition_index: i32 = ..;
        acknowledgement_batches: Vec<AcknowledgementBatch> = ..;
    }
}

message! {
    /// One of `acknowledgement_batches` of [`FetchPartition`].
    AcknowledgementBatch {
        first_offset: i64 = ..;
        last_offset: i64 = ..;
        acknowledge_types: Vec<i8> = ..;
    }
}

message! {
    /// One of `forgotten_topics_data` of [`ShareFetchRequest`].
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
    /// The answer.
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
    /// One of `responses` of [`ShareFetchResponse`].
    TopicResponse {
        topic_id: Uuid = ..;
        partitions: Vec<PartitionData> = ..;
    }
}

message! {
    /// One of `partitions` of [`TopicResponse`].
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
    /// The field `current_leader` of [`PartitionData`].
    LeaderIdAndEpoch {
        leader_id: i32 = ..;
        leader_epoch: i32 = ..;
    }
}

message! {
    /// One of `acquired_records` of [`PartitionData`].
    AcquiredRecords {
        first_offset: i64 = ..;
        last_offset: i64 = ..;
        delivery_count: i16 = ..;
    }
}

message! {
    /// One of `node_endpoints` of [`ShareFetchResponse`].
    NodeEndpoint {
        node_id: i32 = ..;
        host: Str = ..;
        port: i32 = ..;
        rack: Option<Str> = ..;
    }
}
