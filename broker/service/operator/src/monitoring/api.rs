//! The cluster's status, history and events. Any node serves them for the whole cluster.
//!
//! Results name only the topics and groups that the caller may describe. Figures about brokers or the whole cluster
//! need DESCRIBE on the cluster.

pub mod capacity;
pub mod history;
pub mod lag;
pub mod operator;
pub mod restart;
pub mod shutdown;
mod status;
pub mod top;

use std::{cmp::Reverse, collections::BTreeMap, net::SocketAddr, sync::Arc};

pub use alluvium_service_core::access::trail::{Entry as Change, SettingChange};
use alluvium_service_core::{
    access::{AccessCheck, CLUSTER, trail},
    broker::{Broker, BrokerInternals},
    caller::Caller,
    lock,
};
use replication::{
    NodeId,
    metadata::access::acl::{Operation::Describe, ResourceType::Group},
};

use super::{Monitor, calls};
pub use crate::monitoring::{
    calls::versions,
    events::{Event, EventKind},
    history::Traffic,
    report::Disk,
    snapshot::{PartitionStatus, ReplicaStatus, TopicStatus},
};
pub use history::{GroupSeries, Selection, Timeline, history};
pub use status::{
    BrokerStatus, Brokers, GroupStatus, Groups, Retention, brokers, groups, retention, topic, topics,
};

/// The recent events of all nodes, newest first.
pub fn events(caller: &Caller) -> Vec<Event> {
    let access = AccessCheck::new(&caller.broker, &caller.context);
    let sees_cluster = access.is_allowed(Describe, CLUSTER);

    let mut events: Vec<_> = lock(&caller.broker.state::<Monitor>().history).events.iter().cloned().collect();
    events.retain_mut(|event| match &mut event.kind {
        EventKind::Rebalance { group, .. } => access.is_allowed(Describe, (Group, group)),
        EventKind::Replicas { partitions, .. } => {
            partitions.retain(|name| {
                name.rsplit_once('-').is_some_and(|(topic, _)| access.may_describe_topic(topic))
            });
            sees_cluster
        }
        // Any client can tell from a Metadata response which brokers are up.
        EventKind::BrokerDown(_) | EventKind::BrokerUp(_) | EventKind::Started => true,
        EventKind::Controller | EventKind::BrokerState(..) => sees_cluster,
    });

    events.sort_by_key(|event| Reverse(event.at_ms));
    events
}

/// The recent changes on all nodes, from the audit trail.
pub fn changes(caller: &Caller) -> Vec<Change> {
    trail::visible(&AccessCheck::new(&caller.broker, &caller.context))
}

/// The URL at which browsers reach this broker's HTTP port.
pub fn own_url(broker: &Broker) -> Option<&str> {
    broker.state::<Monitor>().http_url.get().map(String::as_str)
}

/// The HTTP URLs of the other brokers, with their node IDs. Like a broker's Kafka address, they are not secret.
pub fn peer_urls(broker: &Broker) -> Vec<(NodeId, String)> {
    let image = broker.node().metadata();
    let history = lock(&broker.state::<Monitor>().history);

    let others = history.sources.iter().filter(|(node, _)| **node != broker.node_id);
    let urls = others.filter_map(|(node, source)| {
        let url = source.http_url.as_ref()?;
        let peer = image.brokers.get(node)?.peer.as_ref()?;
        let (_scheme, address) = url.split_once("://")?;

        // The loopback URL of a broker on another host would name some other program on this one.
        if is_loopback(address) && !is_loopback(&peer.address) {
            return None;
        }
        Some((*node, url.clone()))
    });
    urls.collect()
}

/// The HTTP URLs of all brokers that have one, by node ID.
pub async fn http_urls(broker: &Arc<Broker>) -> BTreeMap<NodeId, String> {
    discover_peers(broker).await;
    let own = own_url(broker).map(|url| (broker.node_id, url.to_owned()));
    peer_urls(broker).into_iter().chain(own).collect()
}

/// Asks the peers for their URLs if one is not known yet, as in the first seconds of a cluster.
pub async fn discover_peers(broker: &Arc<Broker>) {
    let peers = broker.live_peers();
    if !peers.iter().all(|node| lock(&broker.state::<Monitor>().history).sources.contains_key(node)) {
        let is_starting = false;
        calls::pull(broker, is_starting).await;
    }
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("localhost:")
        || address.parse::<SocketAddr>().is_ok_and(|socket| socket.ip().is_loopback())
}
