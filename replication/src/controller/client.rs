//! Sends requests to the active controller and retries them across failovers. Also forwards client requests to a given node.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

use bytes::{Buf, Bytes};
use log_store::Threshold;

use crate::{
    NodeId, ReplicationError,
    context::{CATCH_UP, NodeContext, release_pauses::BEFORE_RELEASE},
    lock,
    membership::{Membership, heartbeat::LIVENESS_TIMEOUT},
    metadata::{METADATA_TOPIC_ID, MetadataImage, PRODUCER_ID_BLOCK},
    peers::{Failure, NodeRequest, PeerTransport, RETRY, TIMEOUT},
    raft::transport::Target,
};

/// How many IDs of a block a node gives out.
const USED_PRODUCER_IDS: Threshold<i64> = Threshold::new("producer ID block", 1..=PRODUCER_ID_BLOCK);
/// How often a member of a cluster checks whether it has enough producer IDs in reserve.
const RESERVE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Sends requests to the active controller, which may be this node.
pub(crate) struct ControllerClient {
    pub(crate) context: Arc<NodeContext>,
    membership: Arc<Membership>,
    /// The unused IDs of this node's producer ID blocks.
    producer_ids: Mutex<VecDeque<i64>>,
    /// Held while a block is fetched. The remaining IDs are given out meanwhile.
    fetching_producer_ids: tokio::sync::Mutex<()>,
}

impl ControllerClient {
    pub(crate) fn new(context: &Arc<NodeContext>, membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            producer_ids: Default::default(),
            fetching_producer_ids: Default::default(),
        })
    }

    /// A linearizable metadata read: the image has every change committed before this call, as confirmed by a quorum.
    /// Use it to prove that a topic does not exist, since `Node::metadata` may be stale.
    ///
    /// # Errors
    /// The controller cannot be reached or has no quorum, or this node does not catch up with it in time.
    pub(crate) async fn confirmed_metadata(&self) -> Result<Arc<MetadataImage>, ReplicationError> {
        if let Some(image) = self.context.complete_metadata() {
            return Ok(image);
        }
        let committed = self.committed_offset().await?;
        self.context.wait_for_metadata(committed).await.ok_or(ReplicationError::NotLeader)
    }

    /// Like [`Self::confirmed_metadata`], for a leader that is about to release records: to delete them from the
    /// replicas because the bucket has them. `None` means that the controller has paused releases, so the records must stay.
    pub(crate) async fn metadata_for_release(&self) -> Result<Option<Arc<MetadataImage>>, ReplicationError> {
        if self.context.peer_transport.is_none() {
            if !self.context.permits_release().await {
                return Ok(None);
            }
            return self.confirmed_metadata().await.map(Some);
        }

        let body = Bytes::from_static(BEFORE_RELEASE);
        let mut response = self.request_controller_with_retry(NodeRequest::ReadIndex, body, CATCH_UP).await?;
        // During a pause, the response has no offset.
        let Ok(committed) = response.try_get_i64() else { return Ok(None) };

        let image = self.context.wait_for_metadata(committed).await.ok_or(ReplicationError::NotLeader)?;
        Ok(Some(image))
    }

    /// The metadata log's high watermark, from a controller that has confirmed its leadership with a quorum.
    pub(crate) async fn committed_offset(&self) -> Result<i64, ReplicationError> {
        if self.context.peer_transport.is_none() && self.context.metadata.is_alone() {
            return Ok(self.context.metadata.offsets()?.high_watermark);
        }
        let mut response =
            self.request_controller_with_retry(NodeRequest::ReadIndex, Bytes::new(), CATCH_UP).await?;
        take_i64(&mut response)
    }

    /// Forwards a client request to the controller and waits for the change to reach the local metadata.
    ///
    /// # Errors
    /// The controller is unknown or does not respond in time.
    pub(crate) async fn forward_to_controller(
        &self,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, ReplicationError> {
        let mut response = self.request_controller_with_retry(NodeRequest::Client, request, timeout).await?;
        let metadata_offset = take_i64(&mut response)?;

        // Ignore a timeout: the change is committed either way.
        self.context.wait_for_metadata(metadata_offset).await;
        Ok(response)
    }

    /// Forwards a client request to another node.
    ///
    /// # Errors
    /// The node does not respond in time, or its heartbeats stop meanwhile.
    pub(crate) async fn forward_to_node(
        &self,
        node: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, ReplicationError> {
        let peer_transport = self.context.peer_transport.as_ref().ok_or(ReplicationError::NotLeader)?;
        let address = peer_transport.registry.address_of_node(node).ok_or(ReplicationError::NotLeader)?;

        // Give up once the node counts as down: its partitions get new leaders, which the caller should try instead.
        let is_down = async {
            tokio::time::sleep(LIVENESS_TIMEOUT).await;
            while self.membership.is_alive(node) {
                tokio::time::sleep(RETRY).await;
            }
        };
        let mut response = tokio::select! {
            biased;
            response = peer_transport.send_request(&address, NodeRequest::Client, request, timeout) => {
                response.map_err(|_| ReplicationError::NotLeader)?
            }
            () = is_down => return Err(ReplicationError::NotLeader),
        };

        let _metadata_offset = take_i64(&mut response)?;
        Ok(response)
    }

    /// Allocates a producer ID that is unique over the cluster's lifetime.
    ///
    /// # Errors
    /// The metadata group could not commit a new block.
    pub(crate) async fn next_producer_id(&self) -> Result<i64, ReplicationError> {
        loop {
            let next = lock(&self.producer_ids).pop_front();
            if let Some(id) = next {
                return Ok(id);
            }
            self.refill_producer_ids(0).await?;
        }
    }

    /// Fetches a block of producer IDs, unless more than `reserve` are left.
    async fn refill_producer_ids(&self, reserve: usize) -> Result<(), ReplicationError> {
        let _fetching = self.fetching_producer_ids.lock().await;
        let left = lock(&self.producer_ids).len();
        if left > reserve {
            return Ok(());
        }

        let first = if self.context.is_metadata_leader() {
            self.context.store.take_producer_ids().await?
        } else {
            self.request_producer_ids().await?.start
        };
        lock(&self.producer_ids).extend(first..first + USED_PRODUCER_IDS.get());
        Ok(())
    }

    /// Requests a block of producer IDs from the controller.
    pub(crate) async fn request_producer_ids(&self) -> Result<Range<i64>, ReplicationError> {
        let mut response =
            self.request_controller_with_retry(NodeRequest::ProducerIds, Bytes::new(), TIMEOUT).await?;
        let first = take_i64(&mut response)?;
        Ok(first..first + PRODUCER_ID_BLOCK)
    }

    /// Sends a request to the controller, retrying until the timeout.
    pub(crate) async fn request_controller_with_retry(
        &self,
        node_request: NodeRequest,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, ReplicationError> {
        let Some(peer_transport) = &self.context.peer_transport else {
            return Err(ReplicationError::NotLeader);
        };

        let attempts = async {
            loop {
                match self.request_controller(peer_transport, node_request, body.clone(), timeout).await {
                    Ok(response) => return response,
                    Err(failure) => tracing::debug!(%failure, "controller request failed; retrying"),
                }
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::time::timeout(timeout, attempts).await.map_err(|_| ReplicationError::NotLeader)
    }

    /// Sends a request to the controller, which may be this node.
    pub(crate) async fn request_controller(
        &self,
        peer_transport: &PeerTransport,
        node_request: NodeRequest,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, Failure> {
        if self.context.is_metadata_leader() {
            return peer_transport.handle_locally(node_request, body).await;
        }
        let address = self.controller_address(peer_transport)?;

        // A client request must not run twice. So wait for the client's full timeout, and give up earlier only if the
        // controller is replaced.
        let timeout = if node_request == NodeRequest::Client { timeout } else { TIMEOUT };
        let addressed = self.context.controller();
        let is_replaced = async {
            loop {
                let is_down = addressed.is_some_and(|node| !self.membership.is_alive(node));
                if is_down && self.context.controller() != addressed {
                    return;
                }
                tokio::time::sleep(RETRY).await;
            }
        };

        tokio::select! {
            response = peer_transport.send_request(&address, node_request, body, timeout) => response,
            () = is_replaced => Err(Failure::Unreachable("the controller is down and has been replaced".to_owned())),
        }
    }

    /// The controller's address. Fails if the controller is unknown or is this node.
    pub(crate) fn controller_address(&self, peer_transport: &PeerTransport) -> Result<Arc<str>, Failure> {
        let unknown = || Failure::Unreachable("no controller has been elected yet".to_owned());
        let (replica, _) = self.context.metadata.leader().ok_or_else(unknown)?;
        if replica == self.context.metadata.replica() {
            return Err(unknown());
        }

        let target = Target { topic: METADATA_TOPIC_ID, partition: 0, replica };
        peer_transport.registry.address_of(target).ok_or_else(unknown)
    }
}

/// Keeps half a block of producer IDs in reserve, so that a new producer does not wait for the election of a controller.
pub(crate) async fn keep_producer_ids(client: Weak<ControllerClient>) {
    while let Some(client) = client.upgrade() {
        let reserve = USED_PRODUCER_IDS.get() as usize / 2;
        if let Err(error) = client.refill_producer_ids(reserve).await {
            tracing::debug!(%error, "failed to reserve producer IDs; will retry");
        }

        drop(client);
        tokio::time::sleep(RESERVE_CHECK_INTERVAL).await;
    }
}

/// Removes the number at the start of a response. A response without one counts as a failed request.
fn take_i64(response: &mut Bytes) -> Result<i64, ReplicationError> {
    response.try_get_i64().map_err(|_| ReplicationError::NotLeader)
}
