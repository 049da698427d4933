//! AlterReplicaLogDirs (34) moves replicas between the directories of one broker (KIP-113). v2 is flexible.

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    AlterReplicaLogDirsRequest {
        dirs: Vec<AlterReplicaLogDir> = ..;
    }
}

impl Request for AlterReplicaLogDirsRequest {
    const KEY: i16 = 34;
    const FLEXIBLE: i16 = 2;
    type Response = AlterReplicaLogDirsResponse;
}

message! {
    AlterReplicaLogDir {
        path: Str = ..;
        topics: Vec<AlterReplicaLogDirTopic> = ..;
    }
}

message! {
    AlterReplicaLogDirTopic {
        name: Str = ..;
        partitions: Vec<i32> = ..;
    }
}

message! {
    AlterReplicaLogDirsResponse {
        throttle_time_ms: i32 = ..;
        results: Vec<AlterReplicaLogDirTopicResult> = ..;
    }
}

message! {
    AlterReplicaLogDirTopicResult {
        topic_name: Str = ..;
        partitions: Vec<AlterReplicaLogDirPartitionResult> = ..;
    }
}

message! {
    AlterReplicaLogDirPartitionResult {
        partition_index: i32 = ..;
        error_code: i16 = ..;
    }
}
