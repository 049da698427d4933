//! Implements openraft's network layer on top of `Transport`.

use std::{
    future::Future,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::{FutureExt, Stream, StreamExt, future::BoxFuture, stream::BoxStream};
use log_store::ReplicaId;
use openraft::{
    AnyError, EmptyNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::RPCOption,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf},
};
use tokio::time::timeout;
use uuid::Uuid;

use super::{pipeline::Pipeline, throttle::Throttle};
use crate::{
    NodeId, Partition,
    metadata::METADATA_TOPIC_ID,
    raft::{
        entry::TypeConfig,
        snapshot::SnapshotContents,
        transport::{Channel, Target, Transport},
    },
};

/// How long to wait for an unreachable node before reporting an error to openraft. The wait is limited because openraft
/// cannot purge entries that are waiting to be sent.
const UNREACHABLE_WAIT: Duration = Duration::from_secs(5);

/// The responses to a stream of AppendEntries requests.
type AppendResponses<'a> = BoxStream<'a, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// openraft's network factory for one partition.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) throttle: Arc<Throttle>,
    /// The local replica.
    pub(crate) own: Weak<Partition>,
    pub(crate) topic: Uuid,
    pub(crate) partition: i32,
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        Peer {
            transport: Arc::clone(&self.transport),
            throttle: Arc::clone(&self.throttle),
            own: Weak::clone(&self.own),
            target: Target { topic: self.topic, partition: self.partition, replica: ReplicaId(target) },
        }
    }
}

/// openraft's network client for one remote replica.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) throttle: Arc<Throttle>,
    pub(super) own: Weak<Partition>,
    pub(super) target: Target,
}

impl Peer {
    pub(super) fn node(&self) -> Option<NodeId> {
        self.transport.node_of(self.target)
    }

    /// If reassignments are paused and the peer is a learner, returns a future that completes when they resume.
    pub(super) fn pause(&self) -> Option<BoxFuture<'static, ()>> {
        let is_paused = *self.throttle.paused.borrow();
        if !is_paused || self.target.topic == METADATA_TOPIC_ID {
            return None;
        }
        let is_voter = self.own.upgrade()?.voters().contains(&self.target.replica.0);
        if is_voter {
            return None;
        }

        let mut paused = self.throttle.paused.subscribe();
        Some(async move { _ = paused.wait_for(|paused| !paused).await }.boxed())
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotContents;

    /// Does not poll `input` while the peer is unreachable. Polling reads entries from the log, so thousands of Raft
    /// groups would otherwise each hold a MiB of entries that they cannot send.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResponses<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let Some(peer_returns) = self.transport.absence(self.target).or_else(|| self.pause()) else {
            return async move { Ok(Pipeline::new(self, input).boxed()) }.boxed();
        };

        // The stream fails even if the peer returns in time. openraft then starts a new one.
        async {
            let _ = timeout(UNREACHABLE_WAIT, peer_returns).await;
            let error =
                AnyError::error(format!("the node of replica {} is unreachable", self.target.replica));
            Err(RPCError::Unreachable(Unreachable::new(&error)))
        }
        .boxed()
    }

    /// openraft sends all its requests with `stream_append`.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let reply = self.transport.append(self.target, request, Channel::Priority).await;
        reply.map(|reply| reply.response).map_err(RPCError::Unreachable)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.transport.vote(self.target, request, false).await.map_err(RPCError::Unreachable)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.transport.vote(self.target, request, true).await.map_err(RPCError::Unreachable)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.transport.transfer_leadership(self.target, request).await.map(Ok).map_err(RPCError::Unreachable)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
        _cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.transport.snapshot(self.target, vote, snapshot).await.map_err(StreamingError::Unreachable)
    }
}
