//! DescribeQuorum (55), versions 0 to 2: the voters and observers of the metadata quorum, with their replication
//! progress (KIP-595, KIP-836).

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode,
    messages::describe_quorum::{
        DescribeQuorumRequest, DescribeQuorumResponse, QuorumListener, QuorumNode, QuorumPartition,
        QuorumTopic, ReplicaState,
    },
};
use alluvium_service::{
    broker::{Broker, Context},
    operations::cluster::{self, QuorumMember},
};
use replication::metadata::METADATA_TOPIC;

use super::error_response::ErrorResponse;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    context: &Context,
    request: DescribeQuorumRequest,
) -> DescribeQuorumResponse {
    let quorum = match cluster::describe_quorum(broker, context).await {
        Ok(quorum) => quorum,
        Err(code) => return request.error_response(code.number()),
    };

    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let is_metadata_partition =
                topic.topic_name.as_str() == METADATA_TOPIC && partition.partition_index == 0;
            if is_metadata_partition {
                QuorumPartition {
                    leader_id: quorum.leader.0,
                    leader_epoch: quorum.leader_epoch.get(),
                    high_watermark: quorum.high_watermark,
                    current_voters: quorum.voters.iter().map(replica_state).collect(),
                    observers: quorum.observers.iter().map(replica_state).collect(),
                    ..QuorumPartition::default()
                }
            } else {
                QuorumPartition {
                    partition_index: partition.partition_index,
                    error_code: ErrorCode::UnknownTopicOrPartition.number(),
                    ..QuorumPartition::default()
                }
            }
        });
        QuorumTopic { partitions: partitions.collect(), topic_name: topic.topic_name }
    });

    let nodes = quorum.endpoints.into_iter().map(|(node_id, endpoints)| {
        let listeners = endpoints.into_iter().map(|endpoint| QuorumListener {
            name: endpoint.listener.into(),
            host: endpoint.host.into(),
            port: endpoint.port,
        });
        QuorumNode { node_id: node_id.0, listeners: listeners.collect() }
    });

    DescribeQuorumResponse {
        topics: topics.collect(),
        nodes: nodes.collect(),
        ..DescribeQuorumResponse::default()
    }
}

fn replica_state(member: &QuorumMember) -> ReplicaState {
    ReplicaState {
        replica_id: member.node.0,
        replica_directory_id: member.directory,
        log_end_offset: member.log_end_offset,
        last_fetch_timestamp: member.last_fetch_ms,
        last_caught_up_timestamp: member.last_caught_up_ms,
    }
}
