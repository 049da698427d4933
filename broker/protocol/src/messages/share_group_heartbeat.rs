//! ShareGroupHeartbeat (76) joins a share group, stays in it and leaves it: KIP-932.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries,
    consumer_group_heartbeat::ConsumerGroupHeartbeatResponse,
    default_of, message, nullable_in, tag_of,
};

message! {
    /// The request.
    ShareGroupHeartbeatRequest {
        group_id: Str = ..;
        member_id: Str = ..;
        member_epoch: i32 = ..;
        rack_id: Option<Str> = ..;
        subscribed_topic_names: Option<Vec<Str>> = ..;
    }
}

impl Request for ShareGroupHeartbeatRequest {
    const KEY: i16 = 76;
    const FLEXIBLE: i16 = 0;
    type Response = ShareGroupHeartbeatResponse;
}

/// The answer has the same fields as that of a consumer group.
pub type ShareGroupHeartbeatResponse = ConsumerGroupHeartbeatResponse;
