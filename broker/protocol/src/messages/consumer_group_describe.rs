//! ConsumerGroupDescribe (69) shows members with what they have and are to get: KIP-848; their protocol v1.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request.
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
    /// The answer.
    ConsumerGroupDescribeResponse {
        throttle_time_ms: i32 = ..;
        groups: Vec<DescribedGroup> = ..;
    }
}

message! {
    /// One of `groups` of [`ConsumerGroupDescribeResponse`].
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
    /// One of `members` of [`DescribedGroup`].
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
    /// The field `assignment` of [`Member`].
    Assignment {
        topic_partitions: Vec<TopicPartitions> = ..;
    }
}

message! {
    /// One of `topic_partitions` of [`Assignment`].
    TopicPartitions {
        topic_id: Uuid = ..;
        topic_name: Str = ..;
        partitions: Vec<i32> = ..;
    }
}
