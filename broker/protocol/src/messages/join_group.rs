//! JoinGroup (11) joins a group (see KIP-134 for the initial rebalance delay). v4 adds MEMBER_ID_REQUIRED (KIP-394), v5
//! static members (KIP-345), v7 the protocol type (KIP-559), v8 a reason (KIP-800), and v9 `skip_assignment` (KIP-814).

use bytes::Bytes;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    JoinGroupRequest {
        group_id: Str = ..;
        session_timeout_ms: i32 = ..;
        rebalance_timeout_ms: i32 = 1.., default -1;
        member_id: Str = ..;
        group_instance_id: Option<Str> = 5..;
        protocol_type: Str = ..;
        protocols: Vec<JoinGroupRequestProtocol> = ..;
        reason: Option<Str> = 8..;
    }
}

impl Request for JoinGroupRequest {
    const KEY: i16 = 11;
    const FLEXIBLE: i16 = 6;
    type Response = JoinGroupResponse;
}

message! {
    /// A protocol that the member supports.
    JoinGroupRequestProtocol {
        name: Str = ..;
        metadata: Bytes = ..;
    }
}

message! {
    JoinGroupResponse {
        throttle_time_ms: i32 = 2..;
        error_code: i16 = ..;
        generation_id: i32 = .., default -1;
        protocol_type: Option<Str> = 7..;
        protocol_name: Option<Str> = .., null 7..;
        leader: Str = ..;
        skip_assignment: bool = 9..;
        member_id: Str = ..;
        members: Vec<JoinGroupResponseMember> = ..;
    }
}

message! {
    JoinGroupResponseMember {
        member_id: Str = ..;
        group_instance_id: Option<Str> = 5..;
        metadata: Bytes = ..;
    }
}
