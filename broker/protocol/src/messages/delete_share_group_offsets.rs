//! DeleteShareGroupOffsets (92) deletes a share group's offsets for the given topics (KIP-932).

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DeleteShareGroupOffsetsRequest {
        group_id: Str = ..;
        topics: Vec<RequestTopic> = ..;
    }
}

message! {
    RequestTopic {
        topic_name: Str = ..;
    }
}

impl Request for DeleteShareGroupOffsetsRequest {
    const KEY: i16 = 92;
    const FLEXIBLE: i16 = 0;
    type Response = DeleteShareGroupOffsetsResponse;
}

message! {
    DeleteShareGroupOffsetsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        responses: Vec<ResponseTopic> = ..;
    }
}

message! {
    ResponseTopic {
        topic_name: Str = ..;
        topic_id: Uuid = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
