//! Handles the requests from peers that are not addressed to a Raft group.
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, future::BoxFuture};
use log_store::ReplicaId;
use uuid::Uuid;

use super::{
    elections::{Elections, unclean::UncleanElections},
    reconfiguration::Reconfiguration,
    registration::{Registered, Registration},
    repair::Repair,
};
use crate::{
    NodeId, Partition,
    context::{NodeContext, release_pauses::BEFORE_RELEASE},
    controller::{Controller, client::ControllerClient},
    membership::Membership,
    metadata::{MetadataRecord, erasures::Report},
    peers::{Failure, NodeRequest, RequestHandler, TIMEOUT, cancellation::Cancellation, unreachable},
    tier::Tier,
};

/// Handles client requests forwarded by another node. Returns `None`, without side effects, if the request needs the
/// controller and this node is not the controller.
pub type ClientHandler = Arc<dyn Fn(Bytes, Cancellation) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// Routes each request from a peer to the component that handles it.
pub(crate) struct Dispatcher {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) controller: Arc<Controller>,
    pub(crate) controller_client: Arc<ControllerClient>,
    pub(crate) elections: Arc<Elections>,
    pub(crate) unclean: Arc<UncleanElections>,
    pub(crate) reconfiguration: Arc<Reconfiguration>,
    pub(crate) repair: Arc<Repair>,
    pub(crate) registration: Arc<Registration>,
    pub(crate) tier: Arc<Tier>,
    pub(crate) clients: std::sync::OnceLock<ClientHandler>,
    /// This mutex is held while forwarding another node's registration to the controller. Without it, two nodes that
    /// each believe the other is the controller would forward the registration back and forth.
    pub(crate) registering: tokio::sync::Mutex<()>,
}

impl Dispatcher {
    /// Handles a request from another node.
    pub(crate) async fn respond(&self, node_request: NodeRequest, body: Bytes) -> Result<Bytes, Failure> {
        match node_request {
            NodeRequest::NodeHeartbeat => Ok(self.membership.node_heartbeat()),
            NodeRequest::TakeOver => {
                let replica = ReplicaId((&body[..]).try_get_u64().map_err(unreachable)?);
                self.elections.take_over(replica).await;
                Ok(Bytes::new())
            }
            NodeRequest::Leaders => {
                let leads = self.membership.encode_leaders(body);
                test_hook! {
                    crate::tests::cluster::scale::count_leader_bytes(leads.len());
                }
                Ok(leads)
            }
            NodeRequest::Survey => Ok(self.membership.encode_replica_stats(body)),
            NodeRequest::LogEnds => Ok(self.unclean.log_ends(body)),
            NodeRequest::LeadAlone => {
                self.unclean.lead_alone(body).await.map(|()| Bytes::new()).map_err(unreachable)
            }
            NodeRequest::Register | NodeRequest::Rejoin => self.register_or_rejoin(node_request, body).await,
            NodeRequest::ProducerIds => {
                let first = self.context.store.take_producer_ids().await.map_err(unreachable)?;
                Ok(Bytes::copy_from_slice(&first.to_be_bytes()))
            }
            NodeRequest::ReadIndex => {
                // A response without an offset tells a leader not to delete its uploaded records yet.
                if body == BEFORE_RELEASE && !self.context.permits_release().await {
                    return Ok(Bytes::new());
                }
                self.context.metadata.confirm_leadership().await.map_err(unreachable)?;
                let committed = self.context.metadata.offsets().map_err(unreachable)?.high_watermark;
                Ok(Bytes::copy_from_slice(&committed.to_be_bytes()))
            }
            NodeRequest::Settled => {
                self.reconfiguration.complete_reassignments(body).await.map_err(unreachable)?;
                Ok(Bytes::new())
            }
            NodeRequest::Renew => {
                self.repair.renew(body).await.map_err(unreachable)?;
                Ok(Bytes::new())
            }
            NodeRequest::Checkpoint => self.tier.answer_controller(body).await.map_err(unreachable),
            NodeRequest::Erasure => {
                let reports = Report::decode_all(&body).map_err(unreachable)?;
                self.controller.note_erasure_reports(reports).await.map_err(unreachable)?;
                Ok(Bytes::new())
            }
            NodeRequest::MoveLeader => self.move_leader(&body).await,
            NodeRequest::Client => self.handle_client(body, Cancellation::default()).await,
        }
    }

    async fn register_or_rejoin(&self, node_request: NodeRequest, body: Bytes) -> Result<Bytes, Failure> {
        // A new node may know no address other than this node's, so forward its request to the controller.
        if !self.context.is_metadata_leader()
            && let Some(peer_transport) = &self.context.peer_transport
            && let Ok(_one_at_a_time) = self.registering.try_lock()
        {
            let controller = self.controller_client.controller_address(peer_transport)?;
            let response = peer_transport.send_request(&controller, node_request, body, TIMEOUT).await;
            if matches!(response, Err(Failure::Rejected(_))) {
                // The controller rejected either the forwarded registration or this node's own connection. Send a
                // heartbeat to find out which: if the connection was rejected, the heartbeat fails too.
                peer_transport
                    .send_request(&controller, NodeRequest::NodeHeartbeat, Bytes::new(), TIMEOUT)
                    .await
                    .map_err(unreachable)?;
            }
            return response;
        }

        if node_request == NodeRequest::Rejoin {
            return self.registration.handle_rejoin(body).await;
        }

        let MetadataRecord::Broker(broker) = MetadataRecord::decode(&body).map_err(unreachable)? else {
            return Err(Failure::Unreachable("a registration without a broker".to_owned()));
        };
        let Registered { next_offset, metadata_replica } = self.registration.register(broker).await?;
        let mut out = BytesMut::with_capacity(16);
        out.put_i64(next_offset);
        out.put_u64(metadata_replica.0);
        Ok(out.freeze())
    }

    async fn move_leader(&self, mut body: &[u8]) -> Result<Bytes, Failure> {
        let topic_id = Uuid::from_u128(body.try_get_u128().map_err(unreachable)?);
        let partition = body.try_get_i32().map_err(unreachable)?;
        let to = NodeId(body.try_get_i32().map_err(unreachable)?);
        let topic = self.context.metadata().topics_by_id.get(&topic_id).cloned();
        let topic = topic.ok_or_else(|| unreachable("there is no such topic"))?;

        // A peer has already forwarded this request once. If this node is not the leader, fail instead of forwarding it
        // again.
        let leader = self.membership.leader(&topic, partition);
        if leader.is_none_or(|leader| leader.node != self.context.node_id()) {
            return Err(unreachable("the node is not the partition leader"));
        }

        self.elections.move_leader(&topic, partition, to).boxed().await.map_err(unreachable)?;
        Ok(Bytes::new())
    }

    /// Installs the handler for forwarded client requests.
    pub(crate) fn set_client_handler(&self, handler: ClientHandler) {
        if self.context.peer_transport.is_some() {
            // Only the first call takes effect.
            let _ = self.clients.set(handler);
        }
    }
}

impl RequestHandler for Dispatcher {
    fn handle(&self, node_request: NodeRequest, body: Bytes) -> BoxFuture<'_, Result<Bytes, Failure>> {
        self.respond(node_request, body).boxed()
    }

    fn handle_client(
        &self,
        body: Bytes,
        cancellation: Cancellation,
    ) -> BoxFuture<'_, Result<Bytes, Failure>> {
        Box::pin(async move {
            let handler = self.clients.get().ok_or_else(|| unreachable("this node is starting"))?;
            let reply = handler(body, cancellation)
                .await
                .ok_or_else(|| unreachable("the node is not the controller"))?;

            let mut out = BytesMut::with_capacity(8 + reply.len());
            out.put_i64(self.context.metadata().next_offset);
            out.put_slice(&reply);
            Ok(out.freeze())
        })
    }

    fn is_alive(&self, node: NodeId) -> bool {
        self.membership.is_alive(node)
    }

    fn needs_reserve(&self, partition: &Partition) -> bool {
        self.membership.needs_reserve(partition)
    }
}
