//! Connects a group with its replicas on other nodes.
//!
//! [`Transport`] is the interface that a simulation can replace, as `Disk` is for files. `peers` implements it with TCP;
//! [`NoPeers`], for a node without others, answers that the peer cannot be reached.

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

/// The answer of a peer, or the reason why it cannot be reached.
pub(crate) type Answer<'a, T> = BoxFuture<'a, Result<T, Unreachable<TypeConfig>>>;

/// A replica on another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    /// The partition's topic.
    pub(crate) topic: Uuid,
    /// The partition.
    pub(crate) partition: i32,
    /// The replica.
    pub(crate) replica: ReplicaId,
}

/// Sends Raft requests to the replicas on other nodes.
pub(crate) trait Transport: fmt::Debug + Send + Sync {
    /// Called with each new image of the metadata, which says where nodes are reached.
    fn learn(&self, _image: &Arc<MetadataImage>) {}

    /// Sends entries for the peer's log.
    fn append(
        &self,
        peer: Target,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Answer<'_, AppendEntriesResponse<TypeConfig>>;

    /// Asks for the peer's vote; with `before`, only whether it would give it, ahead of an election.
    fn vote(
        &self,
        peer: Target,
        request: VoteRequest<TypeConfig>,
        before: bool,
    ) -> Answer<'_, VoteResponse<TypeConfig>>;

    /// If the last try to reach the peer's node failed: a future that ends when it is worth another try.
    fn absence(&self, _peer: Target) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Tells the peer that this leader hands over.
    fn hand_over(&self, peer: Target, _request: TransferLeaderRequest<TypeConfig>) -> Answer<'_, ()> {
        no_way(peer)
    }

    /// Sends a snapshot to a peer that lacks entries which were purged here.
    fn snapshot(
        &self,
        peer: Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> Answer<'_, SnapshotResponse<TypeConfig>>;
}

/// The transport of a node without peers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NoPeers;

fn no_way<T: Send + 'static>(peer: Target) -> Answer<'static, T> {
    let error = AnyError::error(format!("there is no way to replica {}", peer.replica));
    async move { Err(Unreachable::new(&error)) }.boxed()
}

impl Transport for NoPeers {
    fn append(
        &self,
        peer: Target,
        _request: AppendEntriesRequest<TypeConfig>,
    ) -> Answer<'_, AppendEntriesResponse<TypeConfig>> {
        no_way(peer)
    }

    fn vote(
        &self,
        peer: Target,
        _request: VoteRequest<TypeConfig>,
        _before: bool,
    ) -> Answer<'_, VoteResponse<TypeConfig>> {
        no_way(peer)
    }

    fn snapshot(
        &self,
        peer: Target,
        _vote: VoteOf<TypeConfig>,
        _snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> Answer<'_, SnapshotResponse<TypeConfig>> {
        no_way(peer)
    }
}

/// A replica that lacks so many committed bytes is far behind. It is throttled, unless a commit waits for it.
pub(crate) const FAR_BEHIND: u64 = 4 << 20;
/// How often a throttled request checks whether a commit waits for it.
const URGENCY_CHECK: Duration = Duration::from_millis(100);

/// Holds back what this node sends to replicas that are far behind.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// Bytes a second.
    rate: AtomicU64,
    /// When the bytes that were let through so far will have been sent at that rate.
    free: Mutex<Instant>,
    /// Whether replicas that do not vote yet get nothing.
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
    /// Changes the rate, bytes a second.
    pub(crate) fn set(&self, rate: u64) {
        self.rate.store(rate.max(1), Ordering::Relaxed);
    }

    /// Holds all moves, or lets them go on.
    pub(crate) fn pause(&self, paused: bool) {
        self.paused.send_if_modified(|was| std::mem::replace(was, paused) != paused);
    }

    /// Waits until so many bytes may be sent, or until they are urgent.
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

/// Connects openraft with the peers of a partition's group.
#[derive(Clone, Debug)]
pub(crate) struct Peers {
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) throttle: Arc<Throttle>,
    /// The replica here.
    pub(crate) own: Weak<Partition>,
    pub(crate) topic: Uuid,
    pub(crate) partition: i32,
}

/// Connects openraft with one peer.
#[derive(Debug)]
pub(crate) struct Peer {
    transport: Arc<dyn Transport>,
    throttle: Arc<Throttle>,
    own: Weak<Partition>,
    target: Target,
    /// Whether the next request is the first of its stream. openraft begins a stream for each probe of where the peer's log ends.
    is_first: bool,
}

impl Peer {
    /// Lets the leader of two voters send entries again that the peer has confirmed before. The peer's node may have lost them, and
    /// keeps its replica then (`cluster::registration::rejoin`). Without this call openraft never goes back behind a confirmed entry.
    async fn allow_forgetting(&self) {
        let core = self.own.upgrade().filter(|own| own.voters().len() == 2).and_then(|own| own.core());
        if let Some(core) = core {
            // the core may be waiting for the end of this stream
            let _ =
                timeout(CORE_ANSWERS, core.trigger().allow_next_revert(&self.target.replica.0, true)).await;
        }
    }

    /// While moves are paused and the peer is a new replica: a future that ends with the pause.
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

/// How long a stream of entries waits for its own core.
const CORE_ANSWERS: Duration = Duration::from_secs(1);

/// How long a group waits for an absent node before it tells openraft, which purges no entries that wait to be sent.
const ABSENT: Duration = Duration::from_secs(5);

/// How long a request that only says what is committed waits for one with entries, which says that too. Consumers that read from a
/// follower get the last records before a pause so much later.
const NOTICE_WAITS: Duration = Duration::from_millis(2);

/// Leaves out requests without entries if another request follows soon. The first one goes at once: it may be a heartbeat.
fn without_needless_notices(
    requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> {
    stream::unfold((requests.fuse(), true), |(mut requests, is_first)| async move {
        let mut request = requests.next().await?;
        if !is_first
            && request.entries.is_empty()
            && let Ok(Some(next)) = timeout(NOTICE_WAITS, requests.next()).await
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

    /// What `input` gives is read from the log. For a node that is not there, nothing is: thousands of groups would read, and hold,
    /// a MiB each.
    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> BoxFuture<'s, Streamed<'s>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let Some(absence) = self.transport.absence(self.target).or_else(|| self.pause()) else {
            self.is_first = true;
            // all nodes answer from their replicas of the metadata, so these hear of each commit at once
            let is_metadata = self.target.topic == METADATA_TOPIC_ID;
            let input = if is_metadata { input.boxed() } else { without_needless_notices(input).boxed() };
            return stream_append_sequential(self, input, option);
        };
        async {
            let _ = timeout(ABSENT, absence).await;
            let error =
                AnyError::error(format!("the node of replica {} does not answer", self.target.replica));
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
        // a new leader serves only after its probes, so they do not wait for the throttle
        let may_probe = std::mem::take(&mut self.is_first);
        if self.pause().is_some() {
            return Err(RPCError::Unreachable(Unreachable::new(&AnyError::error("moves are paused"))));
        }
        if let Some(own) = self.own.upgrade() {
            // openraft pauses up to a second after errors, until a request succeeds. Retention may run twice in that time, so a follower
            // whose first request was cut off too would get one snapshot after the other, and never an entry.
            if !may_probe && own.is_held_up_by(last) {
                let error =
                    AnyError::error(format!("replica {} is behind what is kept", self.target.replica));
                return Err(RPCError::Unreachable(Unreachable::new(&error)));
            }
            let bytes = request.entries.iter().map(|entry| entry.payload.size() as u64).sum();
            if bytes > 0 && !may_probe && is_far_behind(&own, last) {
                drop(own);
                let is_urgent = || self.own.upgrade().is_none_or(|own| own.waits_for(self.target.replica));
                self.throttle.take(bytes, is_urgent).await;
            }
        }
        let answer = self.transport.append(self.target, request).await.map_err(RPCError::Unreachable)?;
        if answer == AppendEntriesResponse::Conflict {
            self.allow_forgetting().await;
        }
        Ok(answer)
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
        self.transport.hand_over(self.target, request).await.map(Ok).map_err(RPCError::Unreachable)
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
