//! OffsetFetch (9) returns committed offsets. v2 adds fetching all topics (KIP-88), v5 leader epochs (KIP-320), v7
//! `require_stable` (KIP-447), v8 multiple groups (KIP-709), v9 member epochs, and v10 topic IDs (KIP-848).

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    OffsetFetchRequest {
        group_id: Str = ..=7;
        topics: Option<Vec<OffsetFetchRequestTopic>> = ..=7, null 2..=7;
        groups: Vec<OffsetFetchRequestGroup> = 8..;
        require_stable: bool = 7..;
    }
}

impl Request for OffsetFetchRequest {
    const KEY: i16 = 9;
    const FLEXIBLE: i16 = 6;
    type Response = OffsetFetchResponse;
}

message! {
    OffsetFetchRequestTopic {
        name: Str = ..=7;
        partition_indexes: Vec<i32> = ..=7;
    }
}

message! {
    OffsetFetchRequestGroup {
        group_id: Str = 8..;
        member_id: Option<Str> = 9..;
        member_epoch: i32 = 9.., default -1;
        topics: Option<Vec<OffsetFetchRequestTopics>> = 8..;
    }
}

message! {
    OffsetFetchRequestTopics {
        name: Str = 8..=9;
        topic_id: Uuid = 10..;
        partition_indexes: Vec<i32> = 8..;
    }
}

message! {
    OffsetFetchResponse {
        throttle_time_ms: i32 = 3..;
        topics: Vec<OffsetFetchResponseTopic> = ..=7;
        error_code: i16 = 2..=7;
        groups: Vec<OffsetFetchResponseGroup> = 8..;
    }
}

message! {
    OffsetFetchResponseTopic {
        name: Str = ..=7;
        partitions: Vec<OffsetFetchResponsePartition> = ..=7;
    }
}

message! {
    OffsetFetchResponsePartition {
        partition_index: i32 = ..=7;
        committed_offset: i64 = ..=7;
        committed_leader_epoch: i32 = 5..=7, default -1;
        metadata: Option<Str> = ..=7;
        error_code: i16 = ..=7;
    }
}

message! {
    OffsetFetchResponseGroup {
        group_id: Str = 8..;
        topics: Vec<OffsetFetchResponseTopics> = 8..;
        error_code: i16 = 8..;
    }
}

message! {
    OffsetFetchResponseTopics {
        name: Str = 8..=9;
        topic_id: Uuid = 10..;
        partitions: Vec<OffsetFetchResponsePartitions> = 8..;
    }
}

message! {
    OffsetFetchResponsePartitions {
        partition_index: i32 = 8..;
        committed_offset: i64 = 8..;
        committed_leader_epoch: i32 = 8.., default -1;
        metadata: Option<Str> = 8..;
        error_code: i16 = 8..;
    }
}

impl OffsetFetchResponse {
    /// The first error code in the response, or 0. A partition's counts too: its offset is then unknown, not missing.
    pub fn first_error(&self) -> i16 {
        let mut codes = vec![self.error_code];
        for topic in &self.topics {
            codes.extend(topic.partitions.iter().map(|partition| partition.error_code));
        }
        for group in &self.groups {
            codes.push(group.error_code);
            for topic in &group.topics {
                codes.extend(topic.partitions.iter().map(|partition| partition.error_code));
            }
        }
        codes.into_iter().find(|code| *code != 0).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorCode;

    #[test]
    fn a_partitions_error_fails_the_response() {
        let error_code = ErrorCode::UnstableOffsetCommit.number();
        assert_eq!(OffsetFetchResponse::default().first_error(), 0);

        let failed = OffsetFetchResponsePartition { error_code, ..Default::default() };
        let partitions = vec![OffsetFetchResponsePartition::default(), failed];
        let topics = vec![OffsetFetchResponseTopic { partitions, ..Default::default() }];
        assert_eq!(OffsetFetchResponse { topics, ..Default::default() }.first_error(), error_code);

        let partitions = vec![OffsetFetchResponsePartitions { error_code, ..Default::default() }];
        let topics = vec![OffsetFetchResponseTopics { partitions, ..Default::default() }];
        let groups = vec![OffsetFetchResponseGroup { topics, ..Default::default() }];
        assert_eq!(OffsetFetchResponse { groups, ..Default::default() }.first_error(), error_code);
    }
}
