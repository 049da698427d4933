//! DescribeQuorum (55) shows who votes about the metadata, and how far each replica is: KIP-595, KIP-836 times v1, KIP-853 directories v2.

use uuid::Uuid;

use super::{
    super::primitive::{DecodeError, Field, Reader, Str, Writer},
    Request, carries, default_of, message, nullable_in, tag_of,
};

message! {
    /// The request that asks for the quorum.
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
    /// Partitions of one topic.
    TopicRequest {
        topic_name: Str = ..;
        partitions: Vec<PartitionRequest> = ..;
    }
}

message! {
    /// One partition.
    PartitionRequest {
        partition_index: i32 = ..;
    }
}

message! {
    /// The answer.
    DescribeQuorumResponse {
        error_code: i16 = ..;
        error_message: Option<Str> = 2..;
        topics: Vec<QuorumTopic> = ..;
        nodes: Vec<QuorumNode> = 2..;
    }
}

message! {
    /// The partitions of one topic.
    QuorumTopic {
        topic_name: Str = ..;
        partitions: Vec<QuorumPartition> = ..;
    }
}

message! {
    /// The replicas of one partition.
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
    /// How far a replica is.
    ReplicaState {
        replica_id: i32 = ..;
        replica_directory_id: Uuid = 2..;
        log_end_offset: i64 = ..;
        last_fetch_timestamp: i64 = 1.., default -1;
        last_caught_up_timestamp: i64 = 1.., default -1;
    }
}

message! {
    /// Where a node is reached.
    QuorumNode {
        node_id: i32 = 2..;
        listeners: Vec<QuorumListener> = 2..;
    }
}

message! {
    /// One address.
    QuorumListener {
        name: Str = 2..;
        host: Str = 2..;
        port: u16 = 2..;
    }
}
