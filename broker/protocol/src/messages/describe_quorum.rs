//! DescribeQuorum (55) reports the members of the metadata quorum and their replication progress (KIP-595). v1 adds
//! timestamps (KIP-836), and v2 directory IDs (KIP-853).

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    DescribeQuorumRequest {
        topics: Vec<TopicRequest> = ..;
    }
}

impl Request for DescribeQuorumRequest {
    const KEY: i16 = 55;
    const FLEXIBLE: i16 = 0;
    type Response = DescribeQuorumResponse;
}

message! {
    TopicRequest {
        topic_name: Str = ..;
        partitions: Vec<PartitionRequest> = ..;
    }
}

message! {
    PartitionRequest {
        partition_index: i32 = ..;
    }
}

message! {
    DescribeQuorumResponse {
        error_code: i16 = ..;
        error_message: Option<Str> = 2..;
        topics: Vec<QuorumTopic> = ..;
        nodes: Vec<QuorumNode> = 2..;
    }
}

message! {
    QuorumTopic {
        topic_name: Str = ..;
        partitions: Vec<QuorumPartition> = ..;
    }
}

message! {
    QuorumPartition {
        partition_index: i32 = ..;
        error_code: i16 = ..;
        error_message: Option<Str> = 2..;
        leader_id: i32 = ..;
        leader_epoch: i32 = ..;
        high_watermark: i64 = ..;
        current_voters: Vec<ReplicaState> = ..;
        observers: Vec<ReplicaState> = ..;
    }
}

message! {
    ReplicaState {
        replica_id: i32 = ..;
        replica_directory_id: Uuid = 2..;
        log_end_offset: i64 = ..;
        last_fetch_timestamp: i64 = 1.., default -1;
        last_caught_up_timestamp: i64 = 1.., default -1;
    }
}

message! {
    QuorumNode {
        node_id: i32 = 2..;
        listeners: Vec<QuorumListener> = 2..;
    }
}

message! {
    QuorumListener {
        name: Str = 2..;
        host: Str = 2..;
        port: u16 = 2..;
    }
}
