//! ShareAcknowledge (79) acknowledges acquired records (KIP-932). v2 adds lock renewal.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in,
    share_fetch::{FetchTopic, LeaderIdAndEpoch, NodeEndpoint},
    tag_of,
};

message! {
    ShareAcknowledgeRequest {
        group_id: Option<Str> = ..;
        member_id: Option<Str> = ..;
        share_session_epoch: i32 = ..;
        is_renew_ack: bool = 2..;
        topics: Vec<FetchTopic> = ..;
    }
}

impl Request for ShareAcknowledgeRequest {
    const KEY: i16 = 79;
    const FLEXIBLE: i16 = 0;
    type Response = ShareAcknowledgeResponse;
}

message! {
    ShareAcknowledgeResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        acquisition_lock_timeout_ms: i32 = 2..;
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
        current_leader: LeaderIdAndEpoch = ..;
    }
}
