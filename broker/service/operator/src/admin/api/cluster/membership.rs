//! Describes the metadata quorum (KIP-595, KIP-836) and decommissions brokers (KIP-631).

use std::{collections::BTreeMap, sync::Arc};

use alluvium_protocol::ErrorCode;
use alluvium_service_core::{
    access::{
        AccessCheck, CLUSTER,
        trail::{self, Actor, Change},
    },
    broker::{Broker, BrokerInternals, Endpoint},
    configs::api::set_node_state,
    context::Context,
    error::ServiceError,
};
use log_store::LeaderEpoch;
use replication::{NodeId, cluster::placement::NodeState, metadata::access::acl::Operation};
use uuid::Uuid;

use super::remote;

pub struct QuorumDescription {
    pub leader: NodeId,
    pub leader_epoch: LeaderEpoch,
    pub high_watermark: i64,
    pub voters: Vec<QuorumMember>,
    pub observers: Vec<QuorumMember>,
    /// Each node's endpoints, keyed by node ID.
    pub endpoints: BTreeMap<NodeId, Vec<Endpoint>>,
}

/// Timestamps are milliseconds since the epoch, or -1 if unknown.
pub struct QuorumMember {
    pub node: NodeId,
    pub directory: Uuid,
    pub log_end_offset: i64,
    pub last_fetch_ms: i64,
    pub last_caught_up_ms: i64,
}

/// Fails with NOT_LEADER_OR_FOLLOWER if no controller is reached. Requires DESCRIBE on the cluster.
pub async fn describe_quorum(broker: &Broker, context: &Context) -> Result<QuorumDescription, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::Describe, CLUSTER)?;
    remote::describe_quorum(broker, context, async { local_quorum(broker) }).await
}

/// Starts decommissioning a broker, which stays in the metadata until its replicas have moved. Requires ALTER on the
/// cluster.
pub async fn unregister_broker(
    broker: &Arc<Broker>,
    context: &Context,
    node: NodeId,
) -> Result<Result<(), ServiceError>, ErrorCode> {
    AccessCheck::new(broker, context).require(Operation::Alter, CLUSTER)?;

    let local = async {
        let image = broker.node().metadata();
        if !image.brokers.contains_key(&node) {
            return Ok(Err(ServiceError::new(
                ErrorCode::BrokerIdNotRegistered,
                format!("there is no broker {node}"),
            )));
        }

        let result = set_node_state(broker, node, "leaves").await;
        if result.is_ok() && image.node_state(node) != NodeState::Leaves {
            let change =
                Change::new("broker_state_changed", CLUSTER, format!("began to decommission broker {node}"));
            trail::record(broker, Actor::Client(context), change);
        }
        Ok(result)
    };
    remote::unregister_broker(broker, context, node, local).await
}

fn local_quorum(broker: &Broker) -> Result<QuorumDescription, ErrorCode> {
    let quorum = broker.node().quorum().ok_or(ErrorCode::NotLeaderOrFollower)?;
    let leader = broker.node_id;
    let now = broker.clock.now_ms();
    let now_if = |condition: bool| if condition { now } else { -1 };

    let members = |is_voter: bool| {
        let replicas = quorum.replicas.iter().filter(|replica| replica.votes == is_voter);
        let members = replicas.map(|replica| QuorumMember {
            node: replica.node,
            directory: replica.directory,
            log_end_offset: replica.log_end,
            last_fetch_ms: now_if(replica.node != leader && broker.node().is_alive(replica.node)),
            last_caught_up_ms: now_if(replica.log_end >= quorum.high_watermark),
        });
        members.collect()
    };

    let image = broker.node().metadata();
    let endpoints = image.brokers.values().map(|node| {
        let endpoints = node.endpoints.iter().cloned();
        (node.id, endpoints.map(|(listener, host, port)| Endpoint { listener, host, port }).collect())
    });

    Ok(QuorumDescription {
        leader,
        leader_epoch: quorum.epoch,
        high_watermark: quorum.high_watermark,
        voters: members(true),
        observers: members(false),
        endpoints: endpoints.collect(),
    })
}
