//! ConsumerGroupHeartbeat (68) maintains membership in a consumer group (KIP-848). v1 adds regex subscriptions.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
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
    Assignment {
        topic_partitions: Vec<TopicPartitions> = ..;
    }
}

super::nullable!(Assignment);

impl TopicPartitions {
    /// Groups partitions by topic. The input must be sorted by topic ID.
    pub fn group(partitions: impl IntoIterator<Item = (Uuid, i32)>) -> Vec<Self> {
        let all: Vec<_> = partitions.into_iter().collect();
        let topics = all.chunk_by(|one, next| one.0 == next.0);
        topics
            .map(|it| Self { topic_id: it[0].0, partitions: it.iter().map(|(_, index)| *index).collect() })
            .collect()
    }

    /// Iterates over (topic ID, partition index) pairs.
    pub fn each(&self) -> impl Iterator<Item = (Uuid, i32)> {
        self.partitions.iter().map(|index| (self.topic_id, *index))
    }
}
