//! DescribeQuorum (55), versions 0 to 2: the voters and observers of the metadata quorum, with their replication
//! progress (KIP-595, KIP-836).

use std::sync::Arc;

use alluvium_protocol::{
    ErrorCode, Str,
    messages::describe_quorum::{
        DescribeQuorumRequest, DescribeQuorumResponse, QuorumListener, QuorumNode, QuorumPartition,
        QuorumTopic, ReplicaState,
    },
};
use alluvium_service::broker::{Broker, Context};
use replication::metadata::METADATA_TOPIC;

pub(crate) async fn handle(
    broker: &Arc<Broker>,
    _: &Context,
    request: DescribeQuorumRequest,
) -> DescribeQuorumResponse {
    let Some(quorum) = broker.node.quorum() else {
        let error_code = ErrorCode::NotLeaderOrFollower.number();
        return DescribeQuorumResponse { error_code, ..DescribeQuorumResponse::default() };
    };
    let now = broker.clock.now_ms();
    let state = |voter: bool| {
        let replicas = quorum.replicas.iter().filter(move |replica| replica.votes == voter);
        let states = replicas.map(|replica| {
            let leads = replica.node == broker.config.node_id;
            let at = |holds: bool| if holds { now } else { -1 };
            ReplicaState {
                replica_id: replica.node,
                replica_directory_id: replica.directory,
                log_end_offset: replica.log_end,
                last_fetch_timestamp: at(!leads && broker.node.is_alive(replica.node)),
                last_caught_up_timestamp: at(replica.log_end >= quorum.high_watermark),
            }
        });
        states.collect::<Vec<_>>()
    };
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let known = topic.topic_name.as_str() == METADATA_TOPIC && partition.partition_index == 0;
            match known {
                true => QuorumPartition {
                    leader_id: broker.config.node_id,
                    leader_epoch: quorum.epoch,
                    high_watermark: quorum.high_watermark,
                    current_voters: state(true),
                    observers: state(false),
                    ..QuorumPartition::default()
                },
                false => QuorumPartition {
                    partition_index: partition.partition_index,
                    error_code: ErrorCode::UnknownTopicOrPartition.number(),
                    ..QuorumPartition::default()
                },
            }
        });
        QuorumTopic { partitions: partitions.collect(), topic_name: topic.topic_name }
    });
    let image = broker.node.metadata();
    let nodes = image.brokers.values().map(|node| QuorumNode {
        node_id: node.id,
        listeners: node
            .endpoints
            .iter()
            .map(|(name, host, port)| QuorumListener {
                name: Str::from(name.as_str()),
                host: Str::from(host.as_str()),
                port: *port,
            })
            .collect(),
    });
    DescribeQuorumResponse {
        topics: topics.collect(),
        nodes: nodes.collect(),
        ..DescribeQuorumResponse::default()
    }
}
