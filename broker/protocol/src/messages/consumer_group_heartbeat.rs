//! ConsumerGroupHeartbeat (68) joins a group, stays in it and leaves it: KIP-848; patterns v1.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request.
    ConsumerGroupHeartbeatRequest {
        group_id: Str = ..;
        member_id: Str = ..;
        member_epoch: i32 = ..;
        instance_id: Option<Str> = ..;
        rack_id: Option<Str> = ..;
        rebalance_timeout_ms: i32 = .., default -1;
        subscribed_topic_names: Option<Vec<Str>> = ..;
        subscribed_topic_regex: Option<Str> = 1..;
        server_assignor: Option<Str> = ..;
        topic_partitions: Option<Vec<TopicPartitions>> = ..;
    }
}

message! {
    /// One of `topic_partitions` of [`ConsumerGroupHeartbeatRequest`].
    TopicPartitions {
        topic_id: Uuid = ..;
        partitions: Vec<i32> = ..;
    }
}

impl Request for ConsumerGroupHeartbeatRequest {
    const KEY: i16 = 68;
    const FLEXIBLE: i16 = 0;
    type Response = ConsumerGroupHeartbeatResponse;
}

message! {
    /// The answer.
    ConsumerGroupHeartbeatResponse {
        throttle_time_ms: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = ..;
        member_id: Option<Str> = ..;
        member_epoch: i32 = ..;
        heartbeat_interval_ms: i32 = ..;
        assignment: Option<Assignment> = ..;
    }
}

message! {
    /// The field `assignment` of [`ConsumerGroupHeartbeatResponse`].
    Assignment {
        topic_partitions: Vec<TopicPartitions> = ..;
    }
}

super::nullable!(Assignment);

impl TopicPartitions {
    /// Sorted partitions by topic.
    pub fn group(partitions: impl IntoIterator<Item = (Uuid, i32)>) -> Vec<Self> {
        let all: Vec<_> = partitions.into_iter().collect();
        let topics = all.chunk_by(|one, next| one.0 == next.0);
        topics
            .map(|it| Self { topic_id: it[0].0, partitions: it.iter().map(|(_, index)| *index).collect() })
            .collect()
    }

    /// Each partition with its topic.
    pub fn each(&self) -> impl Iterator<Item = (Uuid, i32)> {
        self.partitions.iter().map(|index| (self.topic_id, *index))
    }
}
