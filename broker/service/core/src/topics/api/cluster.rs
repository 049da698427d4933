//! Describes the brokers and the health of the cluster. This needs no permission, but only topics that the caller may
//! describe are named.

use std::{collections::HashSet, time::Duration};

use alluvium_config::topic_names::TRANSACTION_STATE;
use alluvium_protocol::Str;
use replication::{
    NodeId, PartitionName,
    metadata::{BrokerInfo, MetadataImage},
};

use crate::{
    access::AccessCheck,
    broker::{Broker, BrokerAddress, BrokerInternals},
    caller::Caller,
    context::Context,
    error::ServiceError,
    health::{self, Check},
};

/// Bit set of all cluster operations: CREATE, ALTER, DESCRIBE, CLUSTER_ACTION, DESCRIBE_CONFIGS, ALTER_CONFIGS,
/// IDEMPOTENT_WRITE.
const CLUSTER_OPERATIONS: i32 = 1 << 5 | 1 << 7 | 1 << 8 | 1 << 9 | 1 << 10 | 1 << 11 | 1 << 12;

#[derive(Clone, Copy)]
pub struct ClusterQuery {
    /// Also lists the brokers that are down.
    pub include_fenced: bool,
    pub include_health: bool,
    pub include_operations: bool,
}

pub struct ClusterDescription {
    pub id: Str,
    pub controller: Option<NodeId>,
    pub brokers: Vec<BrokerDescription>,
    pub health: Vec<Check>,
    /// Bit set of the operations that the caller may perform on the cluster (KIP-430).
    pub authorized_operations: Option<i32>,
}

pub struct BrokerDescription {
    pub address: BrokerAddress,
    pub is_fenced: bool,
    /// Present with [`ClusterQuery::include_health`].
    pub state: Option<&'static str>,
}

pub async fn describe_cluster(broker: &Broker, context: &Context, query: ClusterQuery) -> ClusterDescription {
    let access = AccessCheck::new(broker, context);
    let image = broker.node.metadata();
    let mut listed = brokers(broker, &image, context);
    if query.include_fenced {
        add_fenced(broker, &image, context, &mut listed);
    }

    let brokers = listed.into_iter().map(|address| BrokerDescription {
        is_fenced: query.include_fenced && !broker.node.is_alive(address.node_id),
        state: query.include_health.then(|| health::state(broker, &image, address.node_id)),
        address,
    });
    let brokers = brokers.collect();
    let health = if query.include_health {
        health::checks(&health::assess_now(broker).await, |topic| access.may_describe_topic(topic)).into()
    } else {
        Vec::new()
    };
    ClusterDescription {
        id: Str::from(image.cluster_id.as_str()),
        controller: broker.node.active_controller(),
        brokers,
        health,
        authorized_operations: query.include_operations.then(|| authorized_operations(&access)),
    }
}

/// Adds the brokers that are down. One that lacks the client's listener gets an empty address.
fn add_fenced(broker: &Broker, image: &MetadataImage, context: &Context, listed: &mut Vec<BrokerAddress>) {
    for info in image.brokers.values() {
        if listed.iter().all(|address| address.node_id != info.id) && !broker.node.is_alive(info.id) {
            let rack = info.rack.as_deref().map(Str::from);
            let unknown = BrokerAddress { node_id: info.id, host: Str::default(), port: -1, rack };
            listed.push(broker.address_of(info, context.listener).unwrap_or(unknown));
        }
    }
    listed.sort_by_key(|address| address.node_id);
}

pub struct ClusterStatus {
    pub id: String,
    pub is_healthy: bool,
    pub checks: Vec<Check>,
    pub controller: Option<NodeId>,
    pub nodes: Vec<NodeStatus>,
    pub offline: Vec<PartitionName>,
    pub under_replicated: Vec<PartitionName>,
}

pub struct NodeStatus {
    pub id: NodeId,
    /// The advertised host and port. `None` if the node does not have the listener that the caller connected to.
    pub address: Option<(Str, i32)>,
    pub rack: Option<String>,
    pub is_alive: bool,
    pub state: &'static str,
    pub leaders: usize,
    pub replicas: usize,
}

/// Describes every registered node. A node's leader and replica counts include only the topics that the caller is
/// authorized to describe.
pub async fn cluster_status(caller: &Caller) -> Result<ClusterStatus, ServiceError> {
    let Caller { broker, context } = caller;
    let topics = super::list(caller).await?.topics;
    let image = broker.node.metadata();
    let assessment = health::assess(broker).await;

    let partitions = || topics.iter().flat_map(|topic| &topic.partitions);
    let nodes = image.brokers.values().map(|info| NodeStatus {
        id: info.id,
        address: broker.address_of(info, context.listener).map(|address| (address.host, address.port)),
        rack: info.rack.clone(),
        is_alive: broker.node.is_alive(info.id),
        state: health::state(broker, &image, info.id),
        leaders: partitions().filter(|partition| partition.leader == Some(info.id)).count(),
        replicas: partitions().filter(|partition| partition.replicas.contains(&info.id)).count(),
    });

    let visible: HashSet<&str> = topics.iter().filter_map(|topic| topic.name.as_deref()).collect();
    let is_visible = |(topic, _): &PartitionName| visible.contains(&**topic);
    Ok(ClusterStatus {
        id: image.cluster_id.clone(),
        is_healthy: assessment.is_healthy(),
        checks: health::checks(&assessment, |topic| visible.contains(topic)).into(),
        controller: assessment.controller,
        nodes: nodes.collect(),
        offline: assessment.offline.into_iter().filter(is_visible).collect(),
        under_replicated: assessment.under_replicated.into_iter().filter(is_visible).collect(),
    })
}

pub(super) fn authorized_operations(access: &AccessCheck<'_>) -> i32 {
    let mut operations = CLUSTER_OPERATIONS;
    access.narrow_cluster(&mut operations);
    operations
}

/// Returns the live brokers. An isolated broker returns all brokers, so that its clients can still find the rest of the
/// cluster, which may be healthy.
pub(super) fn live_brokers<'a>(
    broker: &'a Broker,
    image: &'a MetadataImage,
) -> impl Iterator<Item = &'a BrokerInfo> {
    let is_isolated = broker.node.is_cut_off();
    image.brokers.values().filter(move |other| is_isolated || broker.node.is_alive(other.id))
}

/// Lists the live brokers with their advertised addresses for the client's listener. Brokers without that listener are
/// omitted.
pub(super) fn brokers(broker: &Broker, image: &MetadataImage, context: &Context) -> Vec<BrokerAddress> {
    let others = live_brokers(broker, image).filter(|other| other.id != broker.node_id);
    let others = others.filter_map(|other| broker.address_of(other, context.listener));
    let own = &broker.endpoints[context.listener];
    let own = BrokerAddress {
        node_id: broker.node_id,
        host: Str::from(own.host.as_str()),
        port: i32::from(own.port),
        rack: broker.config().rack.as_deref().map(Str::from),
    };
    let mut brokers: Vec<_> = others.chain([own]).collect();
    brokers.sort_by_key(|broker| broker.node_id);
    brokers
}

/// If the cluster uses transactions, keeps stopped brokers in the list for a while: librdkafka looks for a new group
/// coordinator only after it has failed to connect to the old one. A request that names no topic may be an admin
/// client's `describe_cluster`, so it gets the shorter limit.
pub(super) fn add_recently_stopped(
    broker: &Broker,
    context: &Context,
    names_topics: bool,
    listed: &mut Vec<BrokerAddress>,
) {
    /// How long a stopped broker stays in the broker list: three times librdkafka's maximum reconnect backoff.
    const STOPPED_FOR: Duration = Duration::from_secs(30);
    /// The same for a broker that is silent, and may only be paused: Kafka's `broker.session.timeout.ms`. It is shorter, because
    /// the client keeps its connection to a listed broker, and with it the requests that get no response.
    const SILENT_FOR: Duration = Duration::from_secs(9);

    let image = broker.node.metadata();
    if !image.topics.contains_key(TRANSACTION_STATE) {
        return;
    }

    let stopped = image.brokers.values().filter(|info| {
        let limit =
            if names_topics && broker.node.ended_ago(info.id).is_some() { STOPPED_FOR } else { SILENT_FOR };
        broker.node.last_heard_ago(info.id).is_some_and(|ago| ago < limit)
    });
    listed.extend(stopped.filter_map(|other| broker.address_of(other, context.listener)));
    listed.sort_by_key(|address| address.node_id);
    listed.dedup_by_key(|address| address.node_id);
}
