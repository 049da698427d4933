//! Carries Raft requests to other nodes.
//!
//! `Transport` is the seam that simulations replace, as `Disk` is for files. `PeerTransport` implements it over TCP.
//! `NoPeers`, for a standalone node, reports every peer as unreachable.

use std::{fmt, sync::Arc};

use futures_util::{FutureExt, future::BoxFuture};
use log_store::ReplicaId;
use openraft::{
    AnyError,
    errors::Unreachable,
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, TransferLeaderRequest, VoteRequest,
        VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf},
};
use uuid::Uuid;

use super::{entry::TypeConfig, snapshot::SnapshotContents};
use crate::{NodeId, metadata::MetadataImage};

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

    /// The ID of the peer's node, if it is known.
    fn node_of(&self, _peer: Target) -> Option<NodeId> {
        None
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
