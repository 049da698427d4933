//! The controller's rules for registering a node ID that is already in use.
//!
//! | a node registers with | while the previous holder responds | once that is down |
//! | --- | --- | --- |
//! | its directory at a new address | rejected | accepted; the old address is fenced |
//! | an empty directory | rejected | accepted; all replicas of the old directory are replaced |
//!
//! Until a node's registration is accepted, its peers reject all its other requests. Replacement replicas vote only
//! after they have caught up. So unless a majority of a partition's replicas is on other nodes, the partition stays
//! offline until an unclean election, or until the old directory returns (see `returning`).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use log_store::coverage;

use super::{
    Registered, Registration,
    returning::{change_directory, dependent_partitions},
};
use crate::{
    NodeId,
    cluster::placement::Plan,
    context::metadata_store::ChangeGuard,
    metadata::{BrokerInfo, MetadataImage, MetadataRecord, NO_REPLICA, PeerInfo},
    peers::{Failure, NodeRequest, id_in_use, unreachable},
};

const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

fn too_early(node: NodeId) -> Failure {
    unreachable(format!("the previous node {node} has not been down long enough"))
}

/// An `is_holder` for which every response proves that the node ID is in use, even the empty one of a starting node.
fn any_response(_heartbeat: &Bytes) -> bool {
    true
}

impl Registration {
    /// Checks whether `broker` may use its node ID when that ID is already registered with a different data directory
    /// or address.
    pub(super) async fn check_claim(&self, broker: &BrokerInfo) -> Result<(), Failure> {
        let image = self.context.metadata();
        let (Some(peer_transport), Some(known), Some(new)) =
            (&self.context.peer_transport, image.peer(broker.id), &broker.peer)
        else {
            return Ok(());
        };

        if known.directory != new.directory {
            return self.check_holder_is_down(broker.id, any_response).await;
        }

        let is_address_accepted = broker.id == self.context.node_id()
            || known.address == new.address
            || peer_transport
                .registry
                .address_of_node(broker.id)
                .is_some_and(|address| *address == *new.address);
        if is_address_accepted {
            return Ok(());
        }

        // Peers may have accepted the node's new address while there was no controller, and may already reach the node
        // there. So use only the controller's own view to decide whether the node is down.
        self.probe_holder(broker.id, any_response).await?;
        if self.membership.is_silent(broker.id) { Ok(()) } else { Err(too_early(broker.id)) }
    }

    /// Checks that the current holder of node ID `node` is down. It must have been unreachable from all nodes for a
    /// while. Its registered address is also probed, and the check fails if `is_holder` recognizes the response.
    pub(super) async fn check_holder_is_down(
        &self,
        node: NodeId,
        is_holder: fn(&Bytes) -> bool,
    ) -> Result<(), Failure> {
        self.probe_holder(node, is_holder).await?;
        if self.membership.down_nodes().contains(&node) { Ok(()) } else { Err(too_early(node)) }
    }

    /// Fails if the node ID `node` is still in use. To find out, requests a heartbeat from the address registered for
    /// that ID. `is_holder` decides whether the response comes from a node that holds the ID.
    async fn probe_holder(&self, node: NodeId, is_holder: fn(&Bytes) -> bool) -> Result<(), Failure> {
        if !self.context.is_metadata_leader() {
            return Err(unreachable("the node that was asked is not the controller"));
        }

        if let Some(peer_transport) = &self.context.peer_transport
            && let Some(known) = self.context.metadata().peer(node)
            && !known.address.is_empty()
        {
            let address = Arc::from(&*known.address);
            let response = peer_transport
                .send_request(&address, NodeRequest::NodeHeartbeat, Bytes::new(), PROBE_TIMEOUT)
                .await;
            if node == self.context.node_id() || response.is_ok_and(|heartbeat| is_holder(&heartbeat)) {
                return Err(Failure::Rejected(id_in_use(node, &known.address)));
            }
        }
        Ok(())
    }

    /// Fences a node's old data directory, and registers the node with its new, empty directory.
    pub(super) async fn replace_directory(
        &self,
        change_lock: &ChangeGuard<'_>,
        mut broker: BrokerInfo,
        replaced: &PeerInfo,
    ) -> Result<Registered, Failure> {
        let image = self.context.metadata();
        let node = broker.id;
        // Only an empty directory has no metadata replica yet.
        let Some(peer) = broker.peer.as_mut().filter(|peer| peer.replica == NO_REPLICA) else {
            return Err(Failure::Rejected(format!(
                "node {node} of cluster {} has another data directory: start it on that one",
                image.cluster_id
            )));
        };
        if image.moves_are_paused() {
            return Err(unreachable("reassignments are paused: 'alluvium cluster balance on' resumes them"));
        }

        let replica = self.context.fresh_metadata_replica(&image);
        peer.replica = replica;
        let mut plan = Plan::of_all(&image);
        plan.renew_node(node);
        coverage::mark("a node returns with an empty directory");

        let mut records = change_directory(&image, broker, replaced);
        records.extend(plan.into_records());
        self.controller.commit_and_reconcile(change_lock, &records).await.map_err(unreachable)?;

        let names = image
            .topics
            .values()
            .flat_map(|topic| topic.placed_on(node).map(|(index, _)| format!("{}-{index}", topic.name)));
        self.context.note(
            &format!("node {node} has an empty data directory, so its replicas are replaced"),
            names.collect(),
        );

        let dependent = dependent_partitions(&image, node);
        if !dependent.is_empty() {
            let what = format!(
                "partitions are offline without the former data directory of node {node}: restart the node on that \
                 directory if it is only not mounted, or else see 'alluvium cluster recover'"
            );
            self.context.note(&what, dependent);
        }
        Ok(Registered { next_offset: self.context.metadata().next_offset, metadata_replica: replica })
    }

    /// When a cluster is restored from a backup at new addresses, its old addresses may still point to the original
    /// cluster. Returns metadata records that clear the old address of each node that has not re-registered.
    pub(super) fn forget_former_addresses(&self, image: &MetadataImage) -> Vec<MetadataRecord> {
        let Some(peer_transport) = &self.context.peer_transport else { return Vec::new() };

        let mut records = Vec::new();
        for broker in image.brokers.values() {
            let Some(peer) = &broker.peer else { continue };
            if !peer.address.is_empty() && peer_transport.registry.is_address_blocked(&peer.address) {
                let peer = Some(PeerInfo { address: String::new(), ..peer.clone() });
                records.push(MetadataRecord::Broker(BrokerInfo {
                    peer,
                    endpoints: Vec::new(),
                    ..broker.clone()
                }));
            }
        }
        records
    }
}
