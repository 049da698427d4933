//! ConsumerGroupDescribe (69) lists members with their current and target assignments (KIP-848). v1 adds the member
//! type.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    ConsumerGroupDescribeRequest {
        group_ids: Vec<Str> = ..;
        include_authorized_operations: bool = ..;
    }
}

impl Request for ConsumerGroupDescribeRequest {
    const KEY: i16 = 69;
    const FLEXIBLE: i16 = 0;
    type Response = ConsumerGroupDescribeResponse;
}

message! {
    ConsumerGroupDescribeResponse {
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
        instance_id: Option<Str> = ..;
        rack_id: Option<Str> = ..;
        member_epoch: i32 = ..;
        client_id: Str = ..;
        client_host: Str = ..;
        subscribed_topic_names: Vec<Str> = ..;
        subscribed_topic_regex: Option<Str> = ..;
        assignment: Assignment = ..;
        target_assignment: Assignment = ..;
        member_type: i8 = 1.., default -1;
    }
}

message! {
    Assignment {
        topic_partitions: Vec<TopicPartitions> = ..;
    }
}

message! {
    TopicPartitions {
        topic_id: Uuid = ..;
        topic_name: Str = ..;
        partitions: Vec<i32> = ..;
    }
}
