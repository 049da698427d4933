//! CreateTopics (19) creates topics (KIP-4). v4 adds broker defaults (KIP-464), v5 configs in the response (KIP-525),
//! v6 mutation quotas (KIP-599), and v7 topic IDs (KIP-516).

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    CreateTopicsRequest {
        topics: Vec<CreatableTopic> = ..;
        timeout_ms: i32 = .., default 60000;
        validate_only: bool = 1..;
    }
}

impl Request for CreateTopicsRequest {
    const KEY: i16 = 19;
    const FLEXIBLE: i16 = 5;
    type Response = CreateTopicsResponse;
}

message! {
    CreatableTopic {
        name: Str = ..;
        num_partitions: i32 = ..;
        replication_factor: i16 = ..;
        assignments: Vec<CreatableReplicaAssignment> = ..;
        configs: Vec<CreatableTopicConfig> = ..;
    }
}

message! {
    CreatableReplicaAssignment {
        partition_index: i32 = ..;
        broker_ids: Vec<i32> = ..;
    }
}

message! {
    CreatableTopicConfig {
        name: Str = ..;
        value: Option<Str> = ..;
    }
}

message! {
    CreateTopicsResponse {
        throttle_time_ms: i32 = 2..;
        topics: Vec<CreatableTopicResult> = ..;
    }
}

message! {
    CreatableTopicResult {
        name: Str = ..;
        topic_id: Uuid = 7..;
        error_code: i16 = ..;
        error_message: Option<Str> = 1..;
        topic_config_error_code: i16 = 5.., tag 0;
        num_partitions: i32 = 5.., default -1;
        replication_factor: i16 = 5.., default -1;
        configs: Option<Vec<CreatableTopicConfigs>> = 5..;
    }
}

message! {
    /// One config of the created topic, as returned in the response.
    CreatableTopicConfigs {
        name: Str = 5..;
        value: Option<Str> = 5..;
        read_only: bool = 5..;
        config_source: i8 = 5.., default -1;
        is_sensitive: bool = 5..;
    }
}
