//! Implements openraft's network layer on top of `Transport`.
//!
//! `Transport` is the seam that simulations replace, as `Disk` is for files. `PeerTransport` implements it over TCP.
//! `NoPeers`, for a standalone node, reports every peer as unreachable.

use std::{
    fmt,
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

use super::{entry::TypeConfig, pipeline::Pipeline, snapshot::SnapshotContents, throttle::Throttle};
use crate::{
    Partition,
    metadata::{METADATA_TOPIC_ID, MetadataImage},
};

/// A peer's response, or the reason why it is unreachable.
pub(crate) type RpcFuture<'a, T> = BoxFuture<'a, Result<T, Unreachable<TypeConfig>>>;

/// A replica on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) topic: Uuid,
    pub(crate) partition: i32,
    pub(crate) replica: ReplicaId,
}

/// One of the connections to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Channel {
    /// For small requests that must not wait behind records.
    Priority,
    /// For the records of the worker with this index.
    Bulk(u16),
}

/// A follower's response to an AppendEntries request.
#[derive(Debug)]
pub(crate) struct AppendReply {
    pub(crate) response: AppendEntriesResponse<TypeConfig>,
    /// Whether consumers read from the follower, so that it needs the commit index promptly.
    pub(crate) has_readers: bool,
}

/// Sends Raft requests to the replicas on other nodes.
pub(crate) trait Transport: fmt::Debug + Send + Sync {
    /// Called with each new metadata image, to update node addresses.
    fn learn(&self, _image: &Arc<MetadataImage>) {}

    /// Sends an AppendEntries request. Requests on one channel normally arrive in the order of their first polls.
    fn append(
        &self,
        peer: Target,
        request: AppendEntriesRequest<TypeConfig>,
        channel: Channel,
    ) -> RpcFuture<'_, AppendReply>;

    /// Whether the peer accepts requests with merged batches; see `merged`.
    fn accepts_merged(&self, _peer: Target) -> bool {
        false
    }

    /// Sends a vote request, or a pre-vote request if `is_pre_vote` is set.
    fn vote(
        &self,
        peer: Target,
        request: VoteRequest<TypeConfig>,
        is_pre_vote: bool,
    ) -> RpcFuture<'_, VoteResponse<TypeConfig>>;

    /// If the peer's node is unreachable, returns a future that completes when a retry is worthwhile.
    fn absence(&self, _peer: Target) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Notifies the peer of a leadership transfer.
    fn transfer_leadership(
        &self,
        peer: Target,
        _request: TransferLeaderRequest<TypeConfig>,
    ) -> RpcFuture<'_, ()> {
        no_route(peer)
    }

    /// Sends a snapshot to a peer that lacks entries which were purged here.
    fn snapshot(
        &self,
        peer: Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> RpcFuture<'_, SnapshotResponse<TypeConfig>>;
}

/// The transport of a node without peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NoPeers;

fn no_route<T: Send + 'static>(peer: Target) -> RpcFuture<'static, T> {
    let error = AnyError::error(format!("no route to replica {}", peer.replica));
    async move { Err(Unreachable::new(&error)) }.boxed()
}

impl Transport for NoPeers {
    fn append(
        &self,
        peer: Target,
        _request: AppendEntriesRequest<TypeConfig>,
        _channel: Channel,
    ) -> RpcFuture<'_, AppendReply> {
        no_route(peer)
    }

    fn vote(
        &self,
        peer: Target,
        _request: VoteRequest<TypeConfig>,
        _is_pre_vote: bool,
    ) -> RpcFuture<'_, VoteResponse<TypeConfig>> {
        no_route(peer)
    }

    fn snapshot(
        &self,
        peer: Target,
        _vote: VoteOf<TypeConfig>,
        _snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> RpcFuture<'_, SnapshotResponse<TypeConfig>> {
        no_route(peer)
    }
}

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

/// openraft's network client for one remote replica.
#[derive(Debug)]
pub(crate) struct Peer {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) throttle: Arc<Throttle>,
    pub(super) own: Weak<Partition>,
    pub(super) target: Target,
}

impl Peer {
    /// In a two-voter group, allows the follower's match index to move back, which openraft otherwise forbids. In such
    /// a group, a follower that loses writes keeps its replica instead of getting a new one (see `Bootstrap::rejoin`).
    /// The leader must therefore resend entries that the follower had already acknowledged.
    pub(super) async fn allow_log_revert(&self) {
        let Some(own) = self.own.upgrade().filter(|own| own.voters().len() == 2) else { return };
        own.forget_followers();
        if let Some(raft_handle) = own.raft_handle() {
            // Use a timeout to avoid a deadlock: the Raft task may be waiting for this stream to end.
            let _ = timeout(
                RAFT_TASK_TIMEOUT,
                raft_handle.trigger().allow_next_revert(&self.target.replica.0, true),
            )
            .await;
        }
    }

    /// If reassignments are paused and the peer is a learner, returns a future that completes when they resume.
    pub(super) fn pause(&self) -> Option<BoxFuture<'static, ()>> {
        let is_held = *self.throttle.paused.borrow()
            && self.target.topic != METADATA_TOPIC_ID
            && !self.own.upgrade()?.voters().contains(&self.target.replica.0);
        let mut paused = is_held.then(|| self.throttle.paused.subscribe())?;
        Some(async move { _ = paused.wait_for(|paused| !paused).await }.boxed())
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        let Self { transport, throttle, own, topic, partition } = self;
        let target = Target { topic: *topic, partition: *partition, replica: ReplicaId(target) };
        let (transport, throttle) = (Arc::clone(transport), Arc::clone(throttle));
        Peer { transport, throttle, own: Weak::clone(own), target }
    }
}

/// How long a replication stream waits for the local Raft task.
const RAFT_TASK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for an unreachable node before reporting an error to openraft. The wait is limited because openraft
/// cannot purge entries that are waiting to be sent.
const UNREACHABLE_WAIT: Duration = Duration::from_secs(5);

type Streamed<'a> =
    Result<BoxStream<'a, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>;

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotContents;

    /// Does not poll `input` while the peer is unreachable. Polling reads entries from the log, so thousands of Raft
    /// groups would otherwise each hold a MiB of entries that they cannot send.
    fn stream_append<'s, S>(&'s mut self, input: S, _option: RPCOption) -> BoxFuture<'s, Streamed<'s>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let Some(absence) = self.transport.absence(self.target).or_else(|| self.pause()) else {
            return async move { Ok(Pipeline::new(self, input).boxed()) }.boxed();
        };
        async {
            let _ = timeout(UNREACHABLE_WAIT, absence).await;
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
