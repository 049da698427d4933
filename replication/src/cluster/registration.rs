//! Registers a node with the controller at each start. `identity` decides who holds a node ID, and `rejoin` readmits a node
//! that lost acknowledged writes.

mod identity;
mod rejoin;

use std::{collections::BTreeSet, sync::Arc};

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, stream::FuturesUnordered};
use log_store::{ReplicaId, data_directory::kafka_uuid};
use uuid::Uuid;

use super::{bootstrap::say, repair::Repair};
use crate::{
    FetchWaiter, ReplicationError,
    context::NodeContext,
    membership::Membership,
    metadata::{
        BrokerInfo, MetadataRecord, NO_REPLICA, PeerInfo, controller::Controller,
        controller_client::ControllerClient,
    },
    peers::{Failure, PATIENCE, Question, RETRY, Wire, cannot_return, frame::Hello, unreachable},
};

/// Why clients could not use a new node together with another one. An address on the loopback interface is no such reason by itself:
/// containers advertise one, each with a port of its own.
fn misleads_clients(new: &BrokerInfo, other: &BrokerInfo) -> Option<String> {
    let names =
        |broker: &BrokerInfo| broker.endpoints.iter().map(|(name, ..)| name.clone()).collect::<BTreeSet<_>>();
    if !other.endpoints.is_empty() && names(new).is_disjoint(&names(other)) {
        return Some(format!(
            "node {} has the listeners {:?}, and node {} has {:?}: clients need a listener of one name on all nodes",
            new.id,
            names(new),
            other.id,
            names(other)
        ));
    }
    let (_, host, port) =
        new.endpoints.first().filter(|_| new.endpoints.iter().all(|it| other.endpoints.contains(it)))?;
    Some(format!(
        "nodes {} and {} both tell clients to connect to {host}:{port}: give each an address of its own with --listen or --advertise",
        other.id, new.id
    ))
}

/// Registers this node and, on the controller, admits other nodes.
pub(crate) struct Registration {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    controller_client: Arc<ControllerClient>,
    repair: Arc<Repair>,
}

impl Registration {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        controller: &Arc<Controller>,
        controller_client: &Arc<ControllerClient>,
        repair: &Arc<Repair>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            controller: Arc::clone(controller),
            controller_client: Arc::clone(controller_client),
            repair: Arc::clone(repair),
        })
    }

    /// Registers this node with the cluster and waits until its metadata is complete. Then makes the replicas match it.
    pub(crate) async fn join(&self, wire: &Wire, own: BrokerInfo) -> Result<(), ReplicationError> {
        let registration = MetadataRecord::Broker(own).encode().freeze();
        let mut said = None;
        let registered = loop {
            match self.ask_to_register(wire, &registration).await {
                Ok(mut answer) => break answer.try_get_i64().unwrap_or(i64::MAX),
                Err(Failure::Refused(reason)) => return Err(ReplicationError::Refused(reason)),
                Err(failure) => {
                    say(&mut said, || {
                        let unreachable = wire.unreachable_addresses().join(", ");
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
            if image.next_offset >= registered {
                break image;
            }
            waiter.wake.notified().await;
        };
        if let Some(pinned) = self.context.options.cluster_id.as_ref().filter(|id| **id != image.cluster_id) {
            return Err(ReplicationError::Refused(format!(
                "cluster.id is {pinned}, but another seed has founded cluster {}: set cluster.id on all seeds or on none",
                image.cluster_id
            )));
        }
        self.context.directory.join(&image.cluster_id)?;
        wire.book.tell(|own| own.cluster.clone_from(&image.cluster_id));
        tracing::info!(
            cluster = image.cluster_id,
            nodes = image.brokers.len(),
            "this node belongs to the cluster"
        );
        if let Err(error) = self.context.replicas.reconcile(&image).await.serve().await {
            tracing::error!(%error, "a partition could not be opened: it is tried again at the next start");
        }
        Ok(())
    }

    /// Asks the controller to register this node. After a change of address no controller finds the node, so it asks the others too.
    async fn ask_to_register(&self, wire: &Wire, registration: &Bytes) -> Result<Bytes, Failure> {
        let asked =
            self.controller_client.ask_leader(wire, Question::Register, registration.clone(), PATIENCE).await;
        let own = wire.book.own();
        // a node that has rejoined does not know its registered address
        let may_have_moved = self
            .context
            .metadata()
            .peer(own.node)
            .map_or(!own.cluster.is_empty(), |known| known.address != own.address);
        if !may_have_moved || matches!(asked, Ok(_) | Err(Failure::Refused(_))) {
            return asked;
        }
        let others = wire.book.others();
        let mut responses: FuturesUnordered<_> = others
            .iter()
            .map(|at| wire.ask(at, Question::Register, registration.clone(), PATIENCE))
            .collect();
        while let Some(response) = responses.next().await {
            if response.is_ok() {
                return response;
            }
        }
        asked
    }

    /// Writes a node into the metadata. Returns the offset behind it, and the node's replica of the metadata.
    pub(crate) async fn register(&self, mut broker: BrokerInfo) -> Result<(i64, ReplicaId), Failure> {
        let judged = self.context.metadata().peer(broker.id).cloned();
        self.check_claim(&broker).await?;
        let turn = self.controller.turn().await.map_err(unreachable)?;
        let image = self.context.metadata();
        if image.peer(broker.id) != judged.as_ref() {
            return Err(unreachable("the node's registration has changed meanwhile"));
        }
        let directory = broker.peer.as_ref().map(|peer| peer.directory);
        if directory.is_some_and(|directory| image.gone.contains_key(&directory)) {
            return Err(Failure::Refused(cannot_return(broker.id)));
        }
        let replaced = judged.filter(|known| Some(known.directory) != directory);
        if replaced.is_some() || !image.brokers.contains_key(&broker.id) {
            let living =
                image.brokers.values().filter(|it| it.id != broker.id && self.membership.is_alive(it.id));
            if let Some(why) = living.filter_map(|other| misleads_clients(&broker, other)).next() {
                return Err(Failure::Refused(why));
            }
        }
        if let Some(replaced) = replaced {
            return self.replace_directory(&turn, broker, &replaced).await;
        }
        let mut records = self.forget_former_addresses(&image);
        if image.cluster_id.is_empty() {
            let id = u128::from((self.context.options.entropy)()) << 64
                | u128::from((self.context.options.entropy)());
            let id =
                self.context.options.cluster_id.clone().unwrap_or_else(|| kafka_uuid(Uuid::from_u128(id)));
            records.push(MetadataRecord::Cluster { id });
        }
        let known = image.brokers.get(&broker.id).and_then(|known| known.peer.as_ref());
        let mut replica = self.context.metadata.replica();
        if let Some(peer) = &mut broker.peer {
            if peer.replica == NO_REPLICA {
                peer.replica = known.map_or_else(
                    || self.context.next_metadata_replica(&image, &peer.address),
                    |it| it.replica,
                );
            }
            replica = peer.replica;
        }
        let own = self.context.node_id();
        if broker.id == own && self.context.metadata.is_alone() && image.brokers.keys().all(|id| *id == own) {
            // as long as it has no others, earlier versions of the program can read its metadata
            broker.peer = None;
        } else if broker.id != own
            && let Some(this) = image.brokers.get(&own).filter(|this| this.peer.is_none())
        {
            records.push(MetadataRecord::Broker(BrokerInfo { peer: self.own_peer(), ..(*this).clone() }));
        }
        records.push(MetadataRecord::Broker(broker));
        let image = self.context.store.commit(&turn, &records).await.map_err(unreachable)?;
        Ok((image.next_offset, replica))
    }

    /// How other nodes know this one.
    fn own_peer(&self) -> Option<PeerInfo> {
        let Hello { address, replica, directory, .. } = self.context.wire.as_ref()?.book.own();
        Some(PeerInfo { address, replica, directory })
    }
}
