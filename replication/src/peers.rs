//! The connections between the nodes of a cluster.
//!
//! ```text
//!  groups ── Transport ──┬─ hurried: votes, heartbeats, questions between nodes ──> TCP ──> answers ── Replicas, Dispatcher
//!                        └─ bulk: entries and snapshots                          ──> TCP ──>
//! ```
//! Each node calls each other one, with one connection for each of the two kinds, so that a large append holds up no
//! heartbeat. All groups share them. `codec` has the messages, `frame` the greeting and the framing, `link` the
//! side that asks, `relay` the way around a broken link.
//!
//! Two nodes that greet each other check that they belong together ([`Book::check`]). After that they trust each other:
//! without TLS ([`net::Sealing`]), any program that can connect to this port can change the cluster's data.
//!
//! `registry` knows the peers and admits their connections. `lost_writes` detects peers that lost acknowledged writes, and
//! `known_loss` records that this node did. `net` and `resolver` open connections; `probe` identifies the node at an address.

mod codec;
pub(crate) mod frame;
pub(crate) mod fuzz;
pub(crate) mod known_loss;
mod link;
pub(crate) mod lost_writes;
pub(crate) mod net;
pub(crate) mod probe;
mod registry;
mod relay;
mod resolver;

use std::{
    collections::HashMap,
    fmt, io,
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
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
use tokio::{
    io::AsyncWriteExt,
    sync::{mpsc, watch},
    task::{AbortHandle, JoinSet},
    time::timeout,
};

pub(crate) use self::registry::{Book, cannot_return, id_in_use};
use self::{
    codec::Pieces,
    frame::{APPEND, Hello, Messages, Outgoing, Request, answer_head, hear_hello, say_hello, say_refusal},
    link::{Dialer, Link},
    lost_writes::Promises,
    net::{Net, Stream},
};
use crate::{
    Partition, lock,
    metadata::{METADATA_TOPIC_ID, MetadataImage},
    partition::replicas::Replicas,
    raft::{
        entry::TypeConfig,
        snapshot::SnapshotContents,
        transport::{Answer, Target, Transport},
    },
};

/// How long a greeting may take.
const GREETING: Duration = Duration::from_secs(2);
/// Most connections that have not greeted yet; a further one closes the oldest.
const MOST_GREETINGS: usize = 64;
/// How long a greeting waits for another process with the same node ID to respond.
const RIVAL_TIMEOUT: Duration = Duration::from_millis(250);
/// How soon a replica is looked for again whose node is not known.
const UNKNOWN: Duration = Duration::from_millis(200);
/// How long a vote, a heartbeat or a question to another node may take.
const SHORT: Duration = Duration::from_millis(1000);
/// How long a node may take to write entries.
const LONG: Duration = Duration::from_secs(10);
/// How long a node may take to install a snapshot.
const LONGEST: Duration = Duration::from_secs(60);
/// How long an answer of the metadata's leader may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);
/// How soon something that could not be done yet is tried again.
pub(crate) const RETRY: Duration = Duration::from_millis(50);

/// What a request asks for, if it is not [`APPEND`].
const VOTE: u8 = 2;
const PRE_VOTE: u8 = 3;
const SNAPSHOT: u8 = 4;
const HAND_OVER: u8 = 5;

/// A question to another node rather than to one of its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// Are you there? Have your leaders changed?
    Pulse,
    /// Which replicas lead there?
    Leaders,
    /// To the leader of the metadata: here is a node that starts.
    Register,
    /// To the leader of the metadata: producer ids for this node.
    ProducerIds,
    /// To the leader of the metadata: a request of a client.
    Client,
    /// Lead this partition: its leader could not hand over.
    TakeOver,
    /// To the leader of the metadata: these replicas have moved.
    Settled,
    /// To the leader of a partition: have another node lead it.
    MoveLeader,
    /// To the leader of the metadata: these replicas are damaged.
    Renew,
    /// How full is your disk, and what do these replicas hold?
    Survey,
    /// To the leader of the metadata: this node lost what it had promised.
    Rejoin,
    /// To the controller: the offset up to which the metadata is committed, confirmed by a quorum.
    ReadIndex,
    /// Where do the logs of these replicas end, and who votes in their groups?
    LogEnds,
    /// From the controller: these replicas have won unclean elections.
    LeadAlone,
}

impl Question {
    const ALL: [Self; 14] = [
        Self::Pulse,
        Self::Leaders,
        Self::Register,
        Self::ProducerIds,
        Self::Client,
        Self::TakeOver,
        Self::Settled,
        Self::MoveLeader,
        Self::Renew,
        Self::Survey,
        Self::Rejoin,
        Self::ReadIndex,
        Self::LogEnds,
        Self::LeadAlone,
    ];

    fn kind(self) -> u8 {
        16 + self as u8
    }

    fn of(kind: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|question| question.kind() == kind)
    }
}

/// Why another node did not answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// It cannot be reached or cannot answer at the moment.
    #[error("{0}")]
    Unreachable(String),
    /// Its machine says that no such process runs.
    #[error("it does not run")]
    Down,
    /// It will never accept this.
    #[error("{0}")]
    Refused(String),
}

/// The result of a request, as its answer has it.
#[derive(Clone, Copy)]
enum Status {
    Done = 0,
    Failed = 1,
    Refused = 2,
}

impl Status {
    fn of(status: u8) -> Self {
        match status {
            0 => Self::Done,
            2 => Self::Refused,
            _ => Self::Failed,
        }
    }
}

/// Both connections to one node.
#[derive(Debug)]
struct Links {
    hurried: Link,
    bulk: Link,
    /// The address of the node that relays both connections, unless they are direct.
    relay: watch::Sender<Option<Arc<str>>>,
}

pub(crate) fn unreachable(error: impl fmt::Display) -> Failure {
    Failure::Unreachable(error.to_string())
}

/// The calls from the peer connections into the components above them, which this module must not import.
pub(crate) trait RequestHandler: Send + Sync {
    /// Handles a request that is not addressed to a Raft group.
    fn handle(&self, question: Question, body: Bytes) -> BoxFuture<'_, Result<Bytes, Failure>>;

    fn is_alive(&self, node: i32) -> bool;

    /// Whether the partition can commit only if this follower uses its reserved disk space.
    fn needs_reserve(&self, partition: &Partition) -> bool;
}

/// The transport over TCP.
pub(crate) struct Wire {
    pub(crate) book: Arc<Book>,
    /// The number of this node's run.
    run: u64,
    net: Arc<dyn Net>,
    links: Mutex<HashMap<Arc<str>, Arc<Links>>>,
    runtime: tokio::runtime::Handle,
    replicas: OnceLock<Weak<Replicas>>,
    node: OnceLock<Weak<dyn RequestHandler>>,
    listening: Mutex<Option<AbortHandle>>,
    stopped: AtomicBool,
    /// A simulated fault: the replica with this ID rejects every append.
    #[cfg(test)]
    pub(crate) rejects_entries_of: std::sync::atomic::AtomicU64,
    /// A simulated fault: requests for votes are sent late.
    #[cfg(test)]
    pub(crate) delays_votes: AtomicBool,
}

impl fmt::Debug for Wire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wire").field("book", &self.book).finish_non_exhaustive()
    }
}

impl Wire {
    /// The transport of a node that is `own`.
    pub(crate) fn new(
        own: Hello,
        pinned_cluster: Option<String>,
        promises: Promises,
        net: Arc<dyn Net>,
        runtime: tokio::runtime::Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            run: own.run.map_or(0, |run| run.id),
            book: Arc::new(Book::new(own, pinned_cluster, promises)),
            net,
            links: Mutex::default(),
            runtime,
            replicas: OnceLock::new(),
            node: OnceLock::new(),
            listening: Mutex::default(),
            stopped: AtomicBool::new(false),
            #[cfg(test)]
            rejects_entries_of: 0.into(),
            #[cfg(test)]
            delays_votes: false.into(),
        })
    }

    /// Notes where the founders of the cluster are, whose replicas of the metadata are numbered in their order.
    pub(crate) fn expect_founders(&self) {
        for (replica, address) in (1..).map(ReplicaId).zip(self.book.own().founders) {
            self.book.expect(replica, &address);
        }
    }

    /// Answers other nodes from now on.
    pub(crate) fn listen(self: &Arc<Self>, replicas: &Arc<Replicas>) {
        let _ = self.replicas.set(Arc::downgrade(replicas));
        let listening = self.runtime.spawn(Arc::clone(self).accept()).abort_handle();
        *lock(&self.listening) = Some(listening);
    }

    /// Answers questions to the node, too.
    pub(crate) fn answer_for(&self, node: Weak<dyn RequestHandler>) {
        let _ = self.node.set(node);
    }

    /// Handles a request that this node addresses to itself, without a connection.
    pub(crate) async fn ask_locally(&self, question: Question, body: Bytes) -> Result<Bytes, Failure> {
        let node = self.node.get().and_then(Weak::upgrade).ok_or(Failure::Down)?;
        node.handle(question, body).await
    }

    /// Ends all connections, and makes no new ones.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        if let Some(listening) = lock(&self.listening).take() {
            listening.abort();
        }
        self.net.close();
        lock(&self.links).clear();
    }

    /// Changes what this node tells about itself, and makes new connections, so that the others judge it anew.
    pub(crate) fn greet_anew(&self, change: impl FnOnce(&mut Hello)) {
        self.book.tell_anew(change);
        lock(&self.links).clear();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    async fn accept(self: Arc<Self>) {
        // dropped with this task, which ends all of them
        let mut connections = JoinSet::new();
        // those whose greetings have not ended, the oldest first
        let mut greeting = std::collections::VecDeque::<(tokio::task::AbortHandle, Weak<()>)>::new();
        loop {
            tokio::select! {
                accepted = self.net.accept() => match accepted {
                    Ok(stream) => {
                        greeting.retain(|(_, greets)| greets.strong_count() > 0);
                        if greeting.len() >= MOST_GREETINGS && let Some((oldest, _)) = greeting.pop_front() {
                            oldest.abort();
                            tokio::task::yield_now().await;
                        }
                        let (wire, greets) = (Arc::clone(&self), Arc::new(()));
                        let watched = Arc::downgrade(&greets);
                        let connection = connections.spawn(async move {
                            if let Err(error) = wire.serve(stream, greets).await {
                                tracing::info!("connection of another node ended: {error}");
                            }
                        });
                        greeting.push_back((connection, watched));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "could not accept a connection of another node");
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                },
                Some(_) = connections.join_next() => {}
            }
        }
    }

    /// `greets` is dropped when the greeting has ended.
    async fn serve(self: Arc<Self>, mut stream: Box<dyn Stream>, greets: Arc<()>) -> io::Result<()> {
        if let Some(sealing) = self.net.sealing() {
            stream = timeout(GREETING, sealing.answer(stream)).await??;
        }
        let greeting = async {
            let other = hear_hello(&mut stream).await?;
            if other.node == probe::NOBODY {
                say_hello(&mut stream, &self.book.own()).await?;
                return Err(io::Error::other("it only asked who listens here"));
            }
            let loss = self.book.loss(&other).filter(|_| other.is_suspect != Some(true));
            let is_gone = self.book.is_gone(&other) && !self.book.is_foreign(&other);
            let stranger = match self.book.check(&other) {
                Ok(()) => self.rival_of(&other).await,
                Err(refusal) => Some(refusal),
            };
            let lost = u64::from(loss.is_some() && stranger.is_none());
            let relay_to = other.relay_to.clone().filter(|to| self.book.node_at(to).is_some());
            say_hello(&mut stream, &Hello { lost, is_gone, relay_to: relay_to.clone(), ..self.book.own() })
                .await?;
            let refusal = stranger.or(loss).unwrap_or_default();
            say_refusal(&mut stream, &refusal).await?;
            match refusal.is_empty() {
                true => Ok(Hello { relay_to, ..other }),
                false => Err(io::Error::other(refusal)),
            }
        };
        let other = timeout(GREETING, greeting).await??;
        drop(greets);
        if let Some(address) = &other.relay_to {
            return self.relay(stream, address).await;
        }
        let (is_suspect, is_claimant) = (other.is_suspect == Some(true), self.book.is_claimant(&other));
        if !is_suspect && !is_claimant {
            self.book.met(other.clone());
        }
        let is_allowed = move |kind| match Question::of(kind) {
            Some(Question::Rejoin) => true,
            Some(Question::Pulse | Question::Register) => !is_suspect,
            _ => !is_suspect && !is_claimant,
        };
        let (mut from, mut to) = tokio::io::split(stream);
        let (answered, mut answers) = mpsc::unbounded_channel::<(u64, Result<Pieces, Failure>)>();
        let receive = async {
            let mut messages = Messages::default();
            while let Some(message) = messages.next(&mut from).await? {
                // it connects again, and is judged anew
                if self.book.is_gone(&other) || self.book.is_claimant(&other) != is_claimant {
                    return Err(io::Error::other(format!(
                        "the registration of node {} has changed",
                        other.node
                    )));
                }
                let request = Request::decode(message)?;
                let (wire, answered) = (Arc::clone(&self), answered.clone());
                // it goes on even if the connection ends
                tokio::spawn(async move {
                    let number = request.number;
                    let answer = match is_allowed(request.kind) {
                        true => wire.answer(request).await,
                        false => Err(Failure::Unreachable(
                            "the controller has not admitted this node yet".to_owned(),
                        )),
                    };
                    let _ = answered.send((number, answer));
                });
            }
            Ok(())
        };
        let send = async {
            let mut batch = Vec::new();
            while answers.recv_many(&mut batch, 64).await > 0 {
                let mut outgoing = Outgoing::default();
                for (number, answer) in batch.drain(..) {
                    let (status, body) = match answer {
                        Ok(body) => (Status::Done, body),
                        Err(Failure::Refused(reason)) => (Status::Refused, vec![reason.into()]),
                        Err(failure) => (Status::Failed, vec![failure.to_string().into()]),
                    };
                    outgoing.push(answer_head(status as u8, number, &body)?);
                    outgoing.extend(body);
                }
                to.write_all_buf(&mut outgoing).await?;
                to.flush().await?;
            }
            Ok(())
        };
        tokio::select! {
            received = receive => received,
            sent = send => sent,
        }
    }

    /// Why a node is rejected if another process with its ID responds.
    async fn rival_of(&self, other: &Hello) -> Option<String> {
        let is_heard = self.node.get()?.upgrade()?.is_alive(other.node);
        let address = self
            .book
            .address_of_node(other.node)
            .filter(|_| is_heard && !self.book.promises.is_last_run(other))?;
        let heartbeat = self.ask(&address, Question::Pulse, Bytes::new(), RIVAL_TIMEOUT).await.ok()?;
        // after a restart, this has reached the caller itself
        let is_rival = other.run.is_some() && !heartbeat.is_empty() && !self.book.promises.is_last_run(other);
        is_rival.then(|| id_in_use(other.node, &address))
    }

    /// Rare requests are boxed, so that the task of each append is small.
    async fn answer(&self, request: Request) -> Result<Pieces, Failure> {
        let Request { kind, replica, body, .. } = request;
        let malformed = |error: io::Error| Failure::Unreachable(format!("a malformed request: {error}"));
        if let Some(question) = Question::of(kind) {
            if question == Question::Pulse {
                self.note_promise(&mut body.clone());
            }
            return match self.node.get().and_then(Weak::upgrade) {
                Some(node) => node.handle(question, body).await.map(|answer| vec![answer]),
                // it is there, and leads nothing yet
                None if question == Question::Pulse => Ok(Vec::new()),
                None => Err(Failure::Unreachable("this node is starting".to_owned())),
            };
        }
        let replicas = self.replicas.get().and_then(Weak::upgrade);
        let replicas = replicas.ok_or_else(|| Failure::Unreachable("this node is stopping".to_owned()))?;
        let unreachable = |error: Unreachable<TypeConfig>| Failure::Unreachable(error.to_string());
        let check_sender = |vote: &VoteOf<TypeConfig>| {
            let sender = ReplicaId(vote.leader_id.voted_for);
            match replicas.by_replica(replica).is_some_and(|own| self.book.is_former_member(&own, sender)) {
                true => Err(Failure::Unreachable(format!("replica {sender} is no longer assigned"))),
                false => Ok(()),
            }
        };
        let mut answer = match kind {
            APPEND => {
                let request = codec::get_append(body).map_err(malformed)?;
                check_sender(&request.vote)?;
                test_hook! {
                    if self.rejects_entries_of.load(Ordering::Relaxed) == replica.0 {
                        return Err(Failure::Unreachable("planted".to_owned()));
                    }
                }
                replicas
                    .append(replica, request, |partition| {
                        self.node
                            .get()
                            .and_then(Weak::upgrade)
                            .is_some_and(|node| node.needs_reserve(partition))
                    })
                    .await
                    .map(|it| codec::put_appended(&it))
                    .map_err(unreachable)
            }
            VOTE | PRE_VOTE => {
                let request = codec::get_vote_request(body).map_err(malformed)?;
                // a pre-vote names the last leader, and changes nothing
                if kind == VOTE {
                    check_sender(&request.vote)?;
                }
                let voted = Box::pin(replicas.vote(replica, request, kind == PRE_VOTE)).await;
                voted.map(|it| codec::put_voted(&it)).map_err(unreachable)
            }
            HAND_OVER => {
                let request = codec::get_hand_over(body).map_err(malformed)?;
                check_sender(request.from_leader())?;
                Box::pin(replicas.hand_over(replica, request)).await.map(|()| Vec::new()).map_err(unreachable)
            }
            SNAPSHOT => {
                let (vote, snapshot) = codec::get_snapshot(body).map_err(malformed)?;
                check_sender(&vote)?;
                let installed = Box::pin(replicas.install(replica, vote, snapshot)).await;
                installed.map(|it| codec::put_installed(&it)).map_err(unreachable)
            }
            kind => Err(Failure::Unreachable(format!("this node knows no request of kind {kind}"))),
        }?;
        // what the answer promises is in this round or an earlier one
        answer.push(self.promise(&replicas));
        Ok(answer)
    }

    /// This node's run and its last durable round (`lost_writes`).
    pub(crate) fn promise(&self, replicas: &Replicas) -> Bytes {
        let mut promise = BytesMut::with_capacity(16);
        promise.put_u64(self.run);
        promise.put_u64(replicas.durable_round());
        promise.freeze()
    }

    fn note_promise(&self, bytes: &mut Bytes) {
        // older versions send none
        if let (Ok(run), Ok(round)) = (bytes.try_get_u64(), bytes.try_get_u64()) {
            self.book.promises.heard(run, round);
        }
    }

    fn links(&self, address: &Arc<str>) -> Result<Arc<Links>, Failure> {
        let links = &mut *lock(&self.links);
        if self.is_stopped() {
            return Err(Failure::Unreachable("this node is stopping".to_owned()));
        }
        if self.book.is_shunned(address) {
            return Err(Failure::Unreachable("it is an address from before the cluster moved".to_owned()));
        }
        // a link's task ends early only in a panic
        if let Some(links) = links.get(address).filter(|it| it.hurried.is_running() && it.bulk.is_running()) {
            return Ok(Arc::clone(links));
        }
        let (relay, silenced) = (watch::Sender::default(), Arc::default());
        let new = || Link::new(self.dialer(address), relay.subscribe(), Arc::clone(&silenced), &self.runtime);
        let new = Arc::new(Links { hurried: new(), bulk: new(), relay });
        links.insert(Arc::clone(address), Arc::clone(&new));
        Ok(new)
    }

    /// The addresses to which the last connection attempt failed, sorted.
    pub(crate) fn unreachable_addresses(&self) -> Vec<String> {
        let others = self.book.others();
        let links = lock(&self.links);
        let is_down = |address: &&Arc<str>| links.get(*address).is_some_and(|it| it.hurried.is_down());
        others.iter().filter(is_down).map(ToString::to_string).collect()
    }

    /// Whether entries for a node wait for bandwidth.
    pub(crate) fn is_congested(&self, node: i32) -> bool {
        let Some(address) = self.book.address_of_node(node) else { return false };
        lock(&self.links).get(&address).is_some_and(|links| links.bulk.is_congested())
    }

    fn dialer(&self, address: &Arc<str>) -> Dialer {
        Dialer { address: Arc::clone(address), book: Arc::clone(&self.book), net: Arc::clone(&self.net) }
    }

    /// Asks the node at an address.
    pub(crate) async fn ask(
        &self,
        address: &Arc<str>,
        question: Question,
        body: Bytes,
        patience: Duration,
    ) -> Result<Bytes, Failure> {
        let links = self.links(address)?;
        let link = if question == Question::Client { &links.bulk } else { &links.hurried };
        link.ask(question.kind(), ReplicaId(0), vec![body], patience).await
    }

    /// Asks a replica, and reads its answer.
    async fn ask_replica<T>(
        &self,
        target: Target,
        kind: u8,
        body: io::Result<Pieces>,
        patience: Duration,
        read: fn(&mut Bytes) -> io::Result<T>,
    ) -> Result<T, Unreachable<TypeConfig>> {
        let unreachable = |error: String| Unreachable::new(&AnyError::error(error));
        let body = body.map_err(|error| unreachable(error.to_string()))?;
        let address = self.book.address_of(target);
        let address = address
            .ok_or_else(|| unreachable(format!("it is not known where replica {} is", target.replica)))?;
        let links = self.links(&address).map_err(|failure| unreachable(failure.to_string()))?;
        let link = if patience == SHORT { &links.hurried } else { &links.bulk };
        let answer = link.ask(kind, target.replica, body, patience).await;
        let mut answer = answer.map_err(|failure| unreachable(format!("{address}: {failure}")))?;
        let read = read(&mut answer).map_err(|error| unreachable(format!("{address}: {error}")))?;
        self.note_promise(&mut answer);
        Ok(read)
    }
}

impl Transport for Wire {
    fn learn(&self, image: &Arc<MetadataImage>) {
        self.book.learn(image);
    }

    fn absence(&self, peer: Target) -> Option<BoxFuture<'static, ()>> {
        match self.book.address_of(peer).and_then(|address| self.links(&address).ok()) {
            Some(links) => links.hurried.is_down().then(|| links.hurried.reached().boxed()),
            None => Some(tokio::time::sleep(UNKNOWN).boxed()),
        }
    }

    fn append(
        &self,
        peer: Target,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Answer<'_, AppendEntriesResponse<TypeConfig>> {
        let patience = if request.entries.is_empty() { SHORT } else { LONG };
        let body = codec::put_append(request);
        self.ask_replica(peer, APPEND, body, patience, codec::get_appended).boxed()
    }

    fn vote(
        &self,
        peer: Target,
        mut request: VoteRequest<TypeConfig>,
        before: bool,
    ) -> Answer<'_, VoteResponse<TypeConfig>> {
        // only `elections` lets these groups elect, after it found that nobody leads: no lease may stand in the way
        request.leadership_transfer |= peer.topic != METADATA_TOPIC_ID;
        let kind = if before { PRE_VOTE } else { VOTE };
        let body = codec::put_vote_request(&request);
        async move {
            test_hook! {
                if self.delays_votes.load(Ordering::Relaxed) {
                    tokio::time::sleep(Duration::from_millis(120)).await;
                }
            }
            self.ask_replica(peer, kind, Ok(body), SHORT, codec::get_voted).await
        }
        .boxed()
    }

    fn hand_over(&self, peer: Target, request: TransferLeaderRequest<TypeConfig>) -> Answer<'_, ()> {
        let body = codec::put_hand_over(&request);
        self.ask_replica(peer, HAND_OVER, Ok(body), SHORT, |_| Ok(())).boxed()
    }

    fn snapshot(
        &self,
        peer: Target,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotContents>,
    ) -> Answer<'_, SnapshotResponse<TypeConfig>> {
        let body = codec::put_snapshot(&vote, snapshot);
        self.ask_replica(peer, SNAPSHOT, Ok(body), LONGEST, codec::get_installed).boxed()
    }
}
