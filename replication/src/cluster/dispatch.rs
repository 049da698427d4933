//! Handles the requests from peers that are not addressed to a Raft group.
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, future::BoxFuture};
use log_store::ReplicaId;
use uuid::Uuid;

use super::{
    elections::{Elections, unclean::UncleanElections},
    reconfiguration::Reconfiguration,
    registration::Registration,
    repair::Repair,
};
use crate::{
    Partition,
    context::NodeContext,
    membership::Membership,
    metadata::{MetadataRecord, controller_client::ControllerClient},
    peers::{Failure, PATIENCE, Question, RequestHandler, unreachable},
};

/// Answers the requests of clients that another node passed on. `None`: only the leader of the metadata can, and this node has
/// done nothing.
pub type ClientHandler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// Routes each request from a peer to the component that handles it.
pub(crate) struct Dispatcher {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) controller_client: Arc<ControllerClient>,
    pub(crate) elections: Arc<Elections>,
    pub(crate) unclean: Arc<UncleanElections>,
    pub(crate) reconfiguration: Arc<Reconfiguration>,
    pub(crate) repair: Arc<Repair>,
    pub(crate) registration: Arc<Registration>,
    pub(crate) clients: std::sync::OnceLock<ClientHandler>,
    /// Locked while this node passes the registration of another one on to the leader of the metadata. Two nodes that take each other for
    /// the leader end their exchange here.
    pub(crate) registering: tokio::sync::Mutex<()>,
}

impl Dispatcher {
    /// Answers another node.
    pub(crate) async fn answer(&self, question: Question, body: Bytes) -> Result<Bytes, Failure> {
        match question {
            Question::Pulse => Ok(self.membership.pulse()),
            Question::TakeOver => {
                let replica = ReplicaId((&body[..]).try_get_u64().map_err(unreachable)?);
                self.elections.take_over(replica).await;
                Ok(Bytes::new())
            }
            Question::Leaders => Ok(self.membership.leads()),
            Question::Survey => Ok(self.membership.holdings(body)),
            Question::LogEnds => Ok(self.unclean.log_ends(body)),
            Question::LeadAlone => {
                self.unclean.lead_alone(body).await.map(|()| Bytes::new()).map_err(unreachable)
            }
            Question::Register | Question::Rejoin => {
                // a new node may know only this one
                if !self.context.leads_metadata()
                    && let Some(wire) = &self.context.wire
                    && let Ok(_one_at_a_time) = self.registering.try_lock()
                {
                    let leader = self.controller_client.address_of_leader(wire)?;
                    let response = wire.ask(&leader, question, body, PATIENCE).await;
                    if matches!(response, Err(Failure::Refused(_))) {
                        // If the controller rejects this node's connections, that says nothing about the node that asks.
                        wire.ask(&leader, Question::Pulse, Bytes::new(), PATIENCE)
                            .await
                            .map_err(unreachable)?;
                    }
                    return response;
                }
                if question == Question::Rejoin {
                    return self.registration.let_rejoin(body).await;
                }
                let MetadataRecord::Broker(broker) = MetadataRecord::decode(&body).map_err(unreachable)?
                else {
                    return Err(Failure::Unreachable("a registration without a broker".to_owned()));
                };
                let (registered, replica) = self.registration.register(broker).await?;
                let mut out = BytesMut::with_capacity(16);
                out.put_i64(registered);
                out.put_u64(replica.0);
                Ok(out.freeze())
            }
            Question::ProducerIds => {
                let first = self.context.store.take_producer_ids().await.map_err(unreachable)?;
                Ok(Bytes::copy_from_slice(&first.to_be_bytes()))
            }
            Question::ReadIndex => {
                self.context.metadata.confirm_leadership().await.map_err(unreachable)?;
                let committed = self.context.metadata.offsets().map_err(unreachable)?.high_watermark;
                Ok(Bytes::copy_from_slice(&committed.to_be_bytes()))
            }
            Question::Settled => {
                self.reconfiguration.forget_moves(body).await.map_err(unreachable)?;
                Ok(Bytes::new())
            }
            Question::Renew => {
                self.repair.renew(body).await.map_err(unreachable)?;
                Ok(Bytes::new())
            }
            Question::MoveLeader => {
                let bytes = &mut &body[..];
                let topic = Uuid::from_u128(bytes.try_get_u128().map_err(unreachable)?);
                let partition = bytes.try_get_i32().map_err(unreachable)?;
                let to = bytes.try_get_i32().map_err(unreachable)?;
                let known = self.context.metadata().topics_by_id.get(&topic).cloned();
                let known = known.ok_or_else(|| unreachable("there is no such topic"))?;
                // not asked for more than once in turn
                match self.membership.leader(&known, partition) {
                    Some(leader) if leader.node == self.context.node_id() => {
                        self.elections
                            .move_leader(&known, partition, to)
                            .boxed()
                            .await
                            .map_err(unreachable)?;
                        Ok(Bytes::new())
                    }
                    _ => Err(unreachable("it does not lead the partition")),
                }
            }
            Question::Client => match self.clients.get() {
                Some(handler) => {
                    let answer =
                        handler(body).await.ok_or_else(|| unreachable("it does not lead the metadata"))?;
                    let mut out = BytesMut::with_capacity(8 + answer.len());
                    out.put_i64(self.context.metadata().next_offset);
                    out.put_slice(&answer);
                    Ok(out.freeze())
                }
                None => Err(Failure::Unreachable("this node is starting".to_owned())),
            },
        }
    }

    /// Has requests answered that other nodes pass on because this one leads the metadata.
    pub(crate) fn answer_clients(&self, handler: ClientHandler) {
        if self.context.wire.is_some() {
            // set once
            let _ = self.clients.set(handler);
        }
    }
}

impl RequestHandler for Dispatcher {
    fn handle(&self, question: Question, body: Bytes) -> BoxFuture<'_, Result<Bytes, Failure>> {
        self.answer(question, body).boxed()
    }

    fn is_alive(&self, node: i32) -> bool {
        self.membership.is_alive(node)
    }

    fn needs_reserve(&self, partition: &Partition) -> bool {
        self.membership.needs_reserve(partition)
    }
}
