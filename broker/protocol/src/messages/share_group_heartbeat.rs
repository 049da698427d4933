//! ShareGroupHeartbeat (76) maintains membership in a share group (KIP-932).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries,
    consumer_group_heartbeat::ConsumerGroupHeartbeatResponse,
    default_of, message, nullable_in, tag_of,
};

message! {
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

/// The ShareGroupHeartbeat and ConsumerGroupHeartbeat responses have the same fields.
pub type ShareGroupHeartbeatResponse = ConsumerGroupHeartbeatResponse;
