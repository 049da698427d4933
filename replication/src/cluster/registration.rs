//! Registers a node with the controller at each start. The `identity` submodule decides which node holds a node ID. The
//! `rejoin` submodule readmits a node that lost acknowledged writes, and `returning` one whose directory was replaced.

mod identity;
mod rejoin;
mod returning;

use std::{collections::BTreeSet, sync::Arc};

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, stream::FuturesUnordered};
use log_store::{ReplicaId, data_directory::kafka_uuid};
use uuid::Uuid;

use super::{bootstrap::log_throttled, elections::unclean::UncleanElections, repair::Repair};
use crate::{
    FetchWaiter, ReplicationError,
    context::NodeContext,
    controller::{Controller, client::ControllerClient},
    membership::Membership,
    metadata::{BrokerInfo, MetadataImage, MetadataRecord, NO_REPLICA, PeerInfo, cluster_id},
    peers::{Failure, NodeRequest, PeerTransport, RETRY, TIMEOUT, cannot_return, frame::Hello, unreachable},
    replicas::Confirmation::Confirmed,
};

/// Returns an error message if a new node's listeners conflict with another node's. Two nodes may advertise the same
/// loopback host on different ports, as containers do.
fn listener_conflict(new: &BrokerInfo, other: &BrokerInfo) -> Option<String> {
    let names =
        |broker: &BrokerInfo| broker.endpoints.iter().map(|(name, ..)| name.clone()).collect::<BTreeSet<_>>();
    if !other.endpoints.is_empty() && names(new).is_disjoint(&names(other)) {
        return Some(format!(
            "node {} has the listeners {:?}, and node {} has {:?}: clients need a listener with the same name on all nodes",
            new.id,
            names(new),
            other.id,
            names(other)
        ));
    }

    let (_, host, port) = new.endpoints.first()?;
    let shares_all_endpoints = new.endpoints.iter().all(|endpoint| other.endpoints.contains(endpoint));
    if !shares_all_endpoints {
        return None;
    }
    Some(format!(
        "nodes {} and {} both advertise {host}:{port}: give each its own address with --listen or --advertise",
        other.id, new.id
    ))
}

/// The controller's response to a registration that it has committed.
pub(crate) struct Registered {
    /// The node's metadata includes the registration once it has reached this offset.
    pub(crate) next_offset: i64,
    pub(crate) metadata_replica: ReplicaId,
}

/// Registers this node and, on the controller, admits other nodes.
pub(crate) struct Registration {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    controller_client: Arc<ControllerClient>,
    repair: Arc<Repair>,
    unclean: Arc<UncleanElections>,
}

impl Registration {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        controller: &Arc<Controller>,
        controller_client: &Arc<ControllerClient>,
        repair: &Arc<Repair>,
        unclean: &Arc<UncleanElections>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            controller: Arc::clone(controller),
            controller_client: Arc::clone(controller_client),
            repair: Arc::clone(repair),
            unclean: Arc::clone(unclean),
        })
    }

    /// Registers this node, waits for the local metadata to catch up, then reconciles the local replicas with it.
    pub(crate) async fn join(
        &self,
        peer_transport: &PeerTransport,
        own: BrokerInfo,
    ) -> Result<(), ReplicationError> {
        let registration = MetadataRecord::Broker(own).encode().freeze();
        let mut last_logged = None;
        let registered_offset = loop {
            match self.request_registration(peer_transport, &registration).await {
                Ok(mut response) => break response.try_get_i64().unwrap_or(i64::MAX),
                Err(Failure::Rejected(reason)) => return Err(ReplicationError::Rejected(reason)),
                Err(failure) => {
                    log_throttled(&mut last_logged, || {
                        let unreachable = peer_transport.unreachable_addresses().join(", ");
                        tracing::info!(
                            unreachable,
                            "waiting for a controller, which needs a majority of the metadata's voters: {failure}"
                        )
                    });
                }
            }
            tokio::time::sleep(RETRY).await;
        };

        let waiter = Arc::new(FetchWaiter::default());
        self.context.metadata.wait(&waiter);
        let image = loop {
            let image = self.context.store.advance()?;
            if image.next_offset >= registered_offset {
                break image;
            }
            waiter.wake.notified().await;
        };

        self.check_cluster_id(&image)?;
        self.context.directory.join(&image.cluster_id)?;
        peer_transport.registry.update_hello(|own| own.cluster.clone_from(&image.cluster_id));
        tracing::info!(cluster = image.cluster_id, nodes = image.brokers.len(), "joined the cluster");

        // This node may be the controller already, and other nodes' requests then reconcile too.
        let _change_lock = self.context.store.change_lock().await;
        if let Err(error) =
            self.context.replicas.reconcile(&self.context.metadata(), Confirmed).await.serve().await
        {
            tracing::error!(%error, "failed to open a partition; will retry at the next start");
        }
        Ok(())
    }

    /// Fails if `cluster.id` is set, and names another cluster than the one that this node has reached.
    fn check_cluster_id(&self, image: &MetadataImage) -> Result<(), ReplicationError> {
        let Some(pinned) = &self.context.options.cluster_id else { return Ok(()) };
        let is_member = !self.context.directory.meta().cluster_id.is_empty();
        if *pinned == image.cluster_id
            || (is_member && cluster_id::are_consecutive(pinned, &image.cluster_id))
        {
            return Ok(());
        }

        Err(ReplicationError::Rejected(format!(
            "cluster.id is {pinned}, but another seed has bootstrapped cluster {}: set cluster.id on all seeds or on none",
            image.cluster_id
        )))
    }

    /// Asks the controller to register this node. If this node's address has changed, the controller cannot contact it,
    /// so this node may not know who the controller is. A failed request is then sent to all other nodes too.
    async fn request_registration(
        &self,
        peer_transport: &PeerTransport,
        registration: &Bytes,
    ) -> Result<Bytes, Failure> {
        let requested = self
            .controller_client
            .request_controller(peer_transport, NodeRequest::Register, registration.clone(), TIMEOUT)
            .await;

        let own = peer_transport.registry.own();
        // A node that rejoined after losing data has discarded its metadata. It does not know which address it
        // registered, so assume that its address may have changed.
        let may_have_moved = self
            .context
            .metadata()
            .peer(own.node)
            .map_or(!own.cluster.is_empty(), |known| known.address != own.address);
        if !may_have_moved || matches!(requested, Ok(_) | Err(Failure::Rejected(_))) {
            return requested;
        }

        let others = peer_transport.registry.others();
        let mut responses: FuturesUnordered<_> = others
            .iter()
            .map(|address| {
                peer_transport.send_request(address, NodeRequest::Register, registration.clone(), TIMEOUT)
            })
            .collect();
        while let Some(response) = responses.next().await {
            if response.is_ok() {
                return response;
            }
        }
        requested
    }

    /// Commits a node's registration.
    pub(crate) async fn register(&self, mut broker: BrokerInfo) -> Result<Registered, Failure> {
        if self.context.is_metadata_leader() {
            // A new controller's image may lack the node's last registration. Taking the lock brings it up to date.
            drop(self.controller.change_lock().await.map_err(unreachable)?);
        }

        // Checking the claim can take a network request, so it runs without the lock.
        let checked_peer = self.context.metadata().peer(broker.id).cloned();
        self.check_claim(&broker).await?;
        let change_lock = self.controller.change_lock().await.map_err(unreachable)?;
        let image = self.context.metadata();
        if image.peer(broker.id) != checked_peer.as_ref() {
            return Err(unreachable("the node's registration was changed concurrently"));
        }

        let directory = broker.peer.as_ref().map(|peer| peer.directory);
        if directory.is_some_and(|directory| image.gone.contains_key(&directory)) {
            return Err(Failure::Rejected(cannot_return(broker.id)));
        }
        let replaced = checked_peer.filter(|known| Some(known.directory) != directory);
        if replaced.is_some() || !image.brokers.contains_key(&broker.id) {
            self.check_listeners(&image, &broker)?;
        }
        if let Some(replaced) = replaced {
            return self.replace_directory(&change_lock, broker, &replaced).await;
        }

        let mut records = self.forget_former_addresses(&image);
        if image.cluster_id.is_empty() {
            records.push(MetadataRecord::Cluster { id: self.new_cluster_id() });
        }

        let mut replica = self.context.metadata.replica();
        if let Some(peer) = &mut broker.peer {
            if peer.replica == NO_REPLICA {
                peer.replica = match image.brokers.get(&broker.id).and_then(|known| known.peer.as_ref()) {
                    Some(known) => known.replica,
                    None => self.context.next_metadata_replica(&image, &peer.address),
                };
            }
            replica = peer.replica;
        }

        let own = self.context.node_id();
        if broker.id == own && self.context.metadata.is_alone() && image.brokers.keys().all(|id| *id == own) {
            // Omit the peer info on a single node, as a standalone node does.
            broker.peer = None;
        } else if broker.id != own
            && let Some(this) = image.brokers.get(&own).filter(|this| this.peer.is_none())
        {
            // A second node is joining, and needs the peer info that was omitted.
            records.push(MetadataRecord::Broker(BrokerInfo { peer: self.own_peer(), ..(*this).clone() }));
        }

        records.push(MetadataRecord::Broker(broker));
        let image = self.context.store.commit(&change_lock, &records).await.map_err(unreachable)?;
        Ok(Registered { next_offset: image.next_offset, metadata_replica: replica })
    }

    /// Rejects a node whose listeners conflict with those of a live node.
    fn check_listeners(&self, image: &MetadataImage, broker: &BrokerInfo) -> Result<(), Failure> {
        for other in image.brokers.values() {
            if other.id != broker.id
                && self.membership.is_alive(other.id)
                && let Some(reason) = listener_conflict(broker, other)
            {
                return Err(Failure::Rejected(reason));
            }
        }
        Ok(())
    }

    /// The configured cluster ID, or a random one.
    fn new_cluster_id(&self) -> String {
        let options = &self.context.options;
        let high = u128::from((options.entropy)());
        let low = u128::from((options.entropy)());
        options.cluster_id.clone().unwrap_or_else(|| kafka_uuid(Uuid::from_u128(high << 64 | low)))
    }

    /// This node's peer address, metadata replica ID and directory ID.
    fn own_peer(&self) -> Option<PeerInfo> {
        let Hello { address, replica, directory, .. } = self.context.peer_transport.as_ref()?.registry.own();
        Some(PeerInfo { address, replica, directory })
    }
}
