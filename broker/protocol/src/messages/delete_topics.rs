//! DeleteTopics (20) deletes topics (KIP-4). v5 adds mutation quotas (KIP-599), and v6 topic IDs (KIP-516).

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DeleteTopicsRequest {
        topics: Vec<DeleteTopicState> = 6..;
        topic_names: Vec<Str> = ..=5;
        timeout_ms: i32 = ..;
        /// An Alluvium extension: delete even the records that the bucket lacks.
        is_final: bool = 4.., tag 10000;
    }
}

impl Request for DeleteTopicsRequest {
    const KEY: i16 = 20;
    const FLEXIBLE: i16 = 4;
    type Response = DeleteTopicsResponse;
}

message! {
    /// A topic to delete, identified by name or ID.
    DeleteTopicState {
        name: Option<Str> = 6..;
        topic_id: Uuid = 6..;
    }
}

message! {
    DeleteTopicsResponse {
        throttle_time_ms: i32 = 1..;
        responses: Vec<DeletableTopicResult> = ..;
    }
}

message! {
    DeletableTopicResult {
        name: Option<Str> = .., null 6..;
        topic_id: Uuid = 6..;
        error_code: i16 = ..;
        error_message: Option<Str> = 5..;
    }
}
