//! DeleteShareGroupOffsets (92) has a share group forget topics: KIP-932.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request.
    DeleteShareGroupOffsetsRequest {
        group_id: Str = ..;
        topics: Vec<RequestTopic> = ..;
    }
}

message! {
    /// One of `topics` of [`DeleteShareGroupOffsetsRequest`].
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
    /// The answer.
    DeleteShareGroupOffsetsResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        responses: Vec<ResponseTopic> = ..;
    }
}

message! {
    /// One of `responses` of [`DeleteShareGroupOffsetsResponse`].
    ResponseTopic {
        topic_name: Str = ..;
        topic_id: Uuid = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
    }
}
