//! Implements openraft's network layer on top of `Transport`.
//!
//! `Transport` is the seam that simulations replace, as `Disk` is for files. `PeerTransport` implements it over TCP.
//! `NoPeers`, for a standalone node, reports every peer as unreachable.

use std::{
    fmt,
    future::Future,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{
    FutureExt, Stream, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use log_store::ReplicaId;
use openraft::{
    AnyError, EmptyNode, OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    errors::{RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, stream_append_sequential},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
    type_config::alias::{SnapshotOf, VoteOf},
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use uuid::Uuid;

use super::{entry::TypeConfig, snapshot::SnapshotContents};
use crate::{
    Partition, lock,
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

/// Sends Raft requests to the replicas on other nodes.
pub(crate) trait Transport: fmt::Debug + Send + Sync {
    /// Called with each new metadata image, to update node addresses.
    fn learn(&self, _image: &Arc<MetadataImage>) {}

    /// Sends an AppendEntries request.
    fn append(
        &self,
        peer: Target,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> RpcFuture<'_, AppendEntriesResponse<TypeConfig>>;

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
    ) -> RpcFuture<'_, AppendEntriesResponse<TypeConfig>> {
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

/// Replication to a replica is throttled if the replica is missing more than this many bytes of committed data. The
/// throttle does not apply while a commit is waiting for that replica.
pub(crate) const FAR_BEHIND: u64 = 4 << 20;
/// How often a throttled replication request checks whether it is holding up a commit.
const URGENCY_CHECK: Duration = Duration::from_millis(100);

/// Rate-limits replication to replicas that are far behind.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// Bytes per second.
    rate: AtomicU64,
    /// The earliest time at which the next request may be sent.
    free: Mutex<Instant>,
    /// Whether replication to learners is paused.
    paused: watch::Sender<bool>,
}

impl Default for Throttle {
    fn default() -> Self {
        Self {
            rate: AtomicU64::new(u64::MAX),
            free: Mutex::new(Instant::now()),
            paused: watch::Sender::default(),
        }
    }
}

impl Throttle {
    /// Sets the rate, in bytes per second.
    pub(crate) fn set(&self, rate: u64) {
        self.rate.store(rate.max(1), Ordering::Relaxed);
    }

    /// Pauses or resumes all reassignment traffic.
    pub(crate) fn pause(&self, paused: bool) {
        self.paused.send_if_modified(|was| std::mem::replace(was, paused) != paused);
    }

    /// Waits until the rate limit admits `bytes`, or until `is_urgent` returns true.
    async fn take(&self, bytes: u64, is_urgent: impl Fn() -> bool) {
        if is_urgent() {
            return;
        }
        let rate = self.rate.load(Ordering::Relaxed);
        let begins = {
            let mut free = lock(&self.free);
            let begins = (*free).max(Instant::now());
            *free = begins + Duration::from_secs_f64(bytes as f64 / rate as f64);
            begins
        };
        while Instant::now() < begins && !is_urgent() {
            tokio::time::sleep_until(begins.min(Instant::now() + URGENCY_CHECK)).await;
        }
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
    transport: Arc<dyn Transport>,
    throttle: Arc<Throttle>,
    own: Weak<Partition>,
    target: Target,
    /// Whether the next request is the first of its stream. openraft starts a new stream for each probe of the
    /// follower's log end.
    is_first: bool,
}

impl Peer {
    /// In a two-voter group, allows the follower's match index to move back, which openraft otherwise forbids. In such
    /// a group, a follower that loses writes keeps its replica instead of getting a new one (see `Bootstrap::rejoin`).
    /// The leader must therefore resend entries that the follower had already acknowledged.
    async fn allow_log_revert(&self) {
        let raft_handle =
            self.own.upgrade().filter(|own| own.voters().len() == 2).and_then(|own| own.raft_handle());
        if let Some(raft_handle) = raft_handle {
            // Use a timeout to avoid a deadlock: the Raft task may be waiting for this stream to end.
            let _ = timeout(
                RAFT_TASK_TIMEOUT,
                raft_handle.trigger().allow_next_revert(&self.target.replica.0, true),
            )
            .await;
        }
    }

    /// If reassignments are paused and the peer is a learner, returns a future that completes when they resume.
    fn pause(&self) -> Option<BoxFuture<'static, ()>> {
        let is_held = *self.throttle.paused.borrow()
            && self.target.topic != METADATA_TOPIC_ID
            && !self.own.upgrade()?.voters().contains(&self.target.replica.0);
        let mut paused = is_held.then(|| self.throttle.paused.subscribe())?;
        Some(async move { _ = paused.wait_for(|paused| !paused).await }.boxed())
    }
}

/// Whether a follower whose log ends at index `last` is [`FAR_BEHIND`].
fn is_far_behind(leader: &Partition, last: u64) -> bool {
    let log = leader.log();
    let missing = log.bytes_after(last);
    let uncommitted = || log.bytes_after(leader.committed().map_or(0, |it| it.index));
    missing > FAR_BEHIND && missing.saturating_sub(uncommitted()) > FAR_BEHIND
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        let Self { transport, throttle, own, topic, partition } = self;
        let target = Target { topic: *topic, partition: *partition, replica: ReplicaId(target) };
        let (transport, throttle) = (Arc::clone(transport), Arc::clone(throttle));
        Peer { transport, throttle, own: Weak::clone(own), target, is_first: true }
    }
}

/// How long a replication stream waits for the local Raft task.
const RAFT_TASK_TIMEOUT: Duration = Duration::from_secs(1);

/// How long to wait for an unreachable node before reporting an error to openraft. The wait is limited because openraft
/// cannot purge entries that are waiting to be sent.
const UNREACHABLE_WAIT: Duration = Duration::from_secs(5);

/// How long to delay a request that only updates the commit index. If new entries follow in that time, their request
/// carries the update instead. The delay also applies to consumers that fetch from a follower: they see the last
/// records of a burst this much later.
const COMMIT_UPDATE_DELAY: Duration = Duration::from_millis(2);

/// Drops an empty AppendEntries request if another request follows within `COMMIT_UPDATE_DELAY`. The stream's very
/// first request may be a heartbeat, so it is always sent immediately.
fn coalesce_commit_updates(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> {
    stream::unfold((requests.fuse(), true), |(mut requests, is_first)| async move {
        let mut request = requests.next().await?;
        if !is_first
            && request.entries.is_empty()
            && let Ok(Some(next)) = timeout(COMMIT_UPDATE_DELAY, requests.next()).await
        {
            request = next;
        }
        Some((request, (requests, false)))
    })
}

type Streamed<'a> =
    Result<BoxStream<'a, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>;

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotContents;

    /// Does not poll `input` while the peer is unreachable. Polling reads entries from the log, so thousands of Raft
    /// groups would otherwise each hold a MiB of entries that they cannot send.
    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> BoxFuture<'s, Streamed<'s>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let Some(absence) = self.transport.absence(self.target).or_else(|| self.pause()) else {
            self.is_first = true;
            // Nodes serve clients from their local metadata replica, so send metadata commits without delay.
            let is_metadata = self.target.topic == METADATA_TOPIC_ID;
            let input = if is_metadata { input.boxed() } else { coalesce_commit_updates(input).boxed() };
            return stream_append_sequential(self, input, option);
        };
        async {
            let _ = timeout(UNREACHABLE_WAIT, absence).await;
            let error =
                AnyError::error(format!("the node of replica {} is unreachable", self.target.replica));
            Err(RPCError::Unreachable(Unreachable::new(&error)))
        }
        .boxed()
    }

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        let last = request.prev_log_id.map_or(0, |last| last.index);
        // A new leader cannot serve until it has found the follower's log end. Requests that probe for the log end
        // therefore bypass the throttle.
        let may_probe = std::mem::take(&mut self.is_first);
        if self.pause().is_some() {
            return Err(RPCError::Unreachable(Unreachable::new(&AnyError::error("moves are paused"))));
        }
        if let Some(own) = self.own.upgrade() {
            // Never fail a stream's first request here. After errors, openraft waits up to a second between attempts,
            // until a request succeeds. Retention may run twice during one wait and leave the follower behind the
            // retained log again. The follower would then get one snapshot after another, and never any entries.
            if !may_probe && own.is_purge_blocked_by(last) {
                let error =
                    AnyError::error(format!("replica {} is behind the retained log", self.target.replica));
                return Err(RPCError::Unreachable(Unreachable::new(&error)));
            }
            let bytes = request.entries.iter().map(|entry| entry.payload.size() as u64).sum();
            if bytes > 0 && !may_probe && is_far_behind(&own, last) {
                drop(own);
                let is_urgent = || self.own.upgrade().is_none_or(|own| own.waits_for(self.target.replica));
                self.throttle.take(bytes, is_urgent).await;
            }
        }
        let response = self.transport.append(self.target, request).await.map_err(RPCError::Unreachable)?;
        if response == AppendEntriesResponse::Conflict {
            self.allow_log_revert().await;
        }
        Ok(response)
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
