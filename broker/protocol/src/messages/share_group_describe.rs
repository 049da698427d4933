//! ShareGroupDescribe (77) shows the members of share groups: KIP-932.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries,
    consumer_group_describe::Assignment,
    default_of, message, nullable_in, tag_of,
};

message! {
    ShareGroupDescribeRequest {
        group_ids: Vec<Str> = ..;
        include_authorized_operations: bool = ..;
    }
}

impl Request for ShareGroupDescribeRequest {
    const KEY: i16 = 77;
    const FLEXIBLE: i16 = 0;
    type Response = ShareGroupDescribeResponse;
}

message! {
    ShareGroupDescribeResponse {
        throttle_time_ms: i32 = ..;
        groups: Vec<DescribedGroup> = ..;
    }
}

message! {
    DescribedGroup {
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        group_id: Str = ..;
        group_state: Str = ..;
        group_epoch: i32 = ..;
        assignment_epoch: i32 = ..;
        assignor_name: Str = ..;
        members: Vec<Member> = ..;
        authorized_operations: i32 = .., default i32::MIN;
    }
}

message! {
    Member {
        member_id: Str = ..;
        rack_id: Option<Str> = ..;
        member_epoch: i32 = ..;
        client_id: Str = ..;
        client_host: Str = ..;
        subscribed_topic_names: Vec<Str> = ..;
        assignment: Assignment = ..;
    }
}
