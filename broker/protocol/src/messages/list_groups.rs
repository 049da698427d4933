//! ListGroups (16) lists groups. v4 adds group states (KIP-518), and v5 group types (KIP-848).

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    ListGroupsRequest {
        states_filter: Vec<Str> = 4..;
        types_filter: Vec<Str> = 5..;
    }
}

impl Request for ListGroupsRequest {
    const KEY: i16 = 16;
    const FLEXIBLE: i16 = 3;
    type Response = ListGroupsResponse;
}

message! {
    ListGroupsResponse {
        throttle_time_ms: i32 = 1..;
        error_code: i16 = ..;
        groups: Vec<ListedGroup> = ..;
    }
}

message! {
    ListedGroup {
        group_id: Str = ..;
        protocol_type: Str = ..;
        group_state: Str = 4..;
        group_type: Str = 5..;
    }
}
