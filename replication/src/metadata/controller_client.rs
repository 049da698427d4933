//! Sends requests to the active controller and retries them across failovers. Also forwards client requests to a given node.
use std::{ops::Range, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};

use super::{METADATA_TOPIC_ID, MetadataImage, PRODUCER_ID_BLOCK};
use crate::{
    ReplicationError,
    context::{CATCH_UP, NodeContext},
    membership::{Membership, heartbeat::GONE},
    peers::{Failure, PATIENCE, Question, RETRY, Wire},
    raft::transport::Target,
};

/// Sends requests to the active controller, which may be this node.
pub(crate) struct ControllerClient {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    /// Ids of this node's block that no producer has yet.
    producer_ids: tokio::sync::Mutex<Range<i64>>,
}

impl ControllerClient {
    pub(crate) fn new(context: &Arc<NodeContext>, membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            producer_ids: Default::default(),
        })
    }

    /// An image with every change that was committed before this call, as a quorum has confirmed. Only such an image shows that a topic is
    /// gone: [`NodeContext::metadata`] may not know it yet.
    ///
    /// # Errors
    /// The controller cannot be reached or has no quorum, or this node does not catch up with it in time.
    pub(crate) async fn confirmed_metadata(&self) -> Result<Arc<MetadataImage>, ReplicationError> {
        if let Some(image) = self.context.complete_metadata() {
            return Ok(image);
        }
        let mut response = self.insist(Question::ReadIndex, Bytes::new(), CATCH_UP).await?;
        let committed = response.try_get_i64().map_err(|_| ReplicationError::NotLeader)?;
        self.context.metadata_upto(committed).await.ok_or(ReplicationError::NotLeader)
    }

    /// Passes the request of a client on to the leader of the metadata, and waits until this node knows of the change, too.
    ///
    /// # Errors
    /// None is known, or it does not answer in time.
    pub(crate) async fn pass_on(
        &self,
        request: Bytes,
        patience: Duration,
    ) -> Result<Bytes, ReplicationError> {
        let mut answer = self.insist(Question::Client, request, patience).await?;
        let changed = answer.try_get_i64().map_err(|_| ReplicationError::NotLeader)?;
        // the change is made, whether this node knows of it or not
        self.context.metadata_upto(changed).await;
        Ok(answer)
    }

    /// Has another node answer the request of a client.
    ///
    /// # Errors
    /// It does not respond in time, or its heartbeats stop meanwhile.
    pub(crate) async fn ask_node(
        &self,
        node: i32,
        request: Bytes,
        patience: Duration,
    ) -> Result<Bytes, ReplicationError> {
        let wire = self.context.wire.as_ref().ok_or(ReplicationError::NotLeader)?;
        let address = wire.book.address_of_node(node).ok_or(ReplicationError::NotLeader)?;
        // by then its partitions get other leaders, which the caller should ask instead
        let is_down = async {
            tokio::time::sleep(GONE).await;
            while self.membership.is_alive(node) {
                tokio::time::sleep(RETRY).await;
            }
        };
        let mut answer = tokio::select! {
            biased;
            answer = wire.ask(&address, Question::Client, request, patience) => {
                answer.map_err(|_| ReplicationError::NotLeader)?
            }
            () = is_down => return Err(ReplicationError::NotLeader),
        };
        // how far that node knows the metadata
        answer.try_get_i64().map_err(|_| ReplicationError::NotLeader)?;
        Ok(answer)
    }

    /// A producer id that was never given out before in the cluster's life.
    ///
    /// # Errors
    /// The metadata group could not commit a new block.
    pub(crate) async fn next_producer_id(&self) -> Result<i64, ReplicationError> {
        let mut ids = self.producer_ids.lock().await;
        if ids.is_empty() {
            *ids = match self.context.leads_metadata() {
                true => {
                    let first = self.context.store.take_producer_ids().await?;
                    first..first + PRODUCER_ID_BLOCK
                }
                false => self.ask_for_producer_ids().await?,
            };
        }
        ids.next().ok_or(ReplicationError::NotLeader)
    }

    /// Producer ids from the metadata's leader: the first of a block.
    pub(crate) async fn ask_for_producer_ids(&self) -> Result<std::ops::Range<i64>, ReplicationError> {
        let mut answer = self.insist(Question::ProducerIds, Bytes::new(), PATIENCE).await?;
        let first = answer.try_get_i64().ok();
        first.map(|first| first..first + PRODUCER_ID_BLOCK).ok_or(ReplicationError::NotLeader)
    }

    /// Asks the leader of the metadata until it answers.
    pub(crate) async fn insist(
        &self,
        question: Question,
        body: Bytes,
        patience: Duration,
    ) -> Result<Bytes, ReplicationError> {
        let Some(wire) = &self.context.wire else { return Err(ReplicationError::NotLeader) };
        let asked = async {
            loop {
                match self.ask_leader(wire, question, body.clone(), patience).await {
                    Ok(answer) => return answer,
                    Err(failure) => tracing::debug!(%failure, "the leader of the metadata is asked again"),
                }
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::time::timeout(patience, asked).await.map_err(|_| ReplicationError::NotLeader)
    }

    /// Asks the leader of the metadata, which may be this node.
    pub(crate) async fn ask_leader(
        &self,
        wire: &Wire,
        question: Question,
        body: Bytes,
        patience: Duration,
    ) -> Result<Bytes, Failure> {
        if self.context.leads_metadata() {
            return wire.ask_locally(question, body).await;
        }
        let address = self.address_of_leader(wire)?;
        // what a client wants must not be done twice: the answer may take as long as the client waits, unless another node leads now
        let patience = if question == Question::Client { patience } else { PATIENCE };
        let leader = self.context.controller();
        let is_replaced = async {
            while leader.is_none_or(|node| self.membership.is_alive(node))
                || self.context.controller() == leader
            {
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            answer = wire.ask(&address, question, body, patience) => answer,
            () = is_replaced => Err(Failure::Unreachable("it is gone, and another node leads the metadata".to_owned())),
        }
    }

    /// Where the leader of the metadata is reached, which is another node.
    pub(crate) fn address_of_leader(&self, wire: &Wire) -> Result<Arc<str>, Failure> {
        let unknown = || Failure::Unreachable("no node leads it yet".to_owned());
        let (replica, _) = self
            .context
            .metadata
            .leader()
            .filter(|(it, _)| *it != self.context.metadata.replica())
            .ok_or_else(unknown)?;
        let target = Target { topic: METADATA_TOPIC_ID, partition: 0, replica };
        wire.book.address_of(target).ok_or_else(unknown)
    }
}
