//! The connections between the nodes of a cluster.
//!
//! ```text
//!  groups ── Transport ──┬─ hurried: votes, heartbeats, questions between nodes ──> TCP ──> answers ── Replicas, Node
//!                        └─ bulk: entries and snapshots                          ──> TCP ──>
//! ```
//! Each node calls each other one, with one connection for each of the two kinds, so that a large append holds up no
//! heartbeat. All groups share them. `codec` has the messages, `frame` the greeting and the framing, `link` the
//! side that asks, `relay` the way around a broken link.
//!
//! Two nodes that greet each other check that they belong together ([`Book::check`]). After that they trust each other:
//! without TLS ([`net::Sealing`]), any program that can connect to this port can change the cluster's data.

mod codec;
pub(crate) mod frame;
mod link;
pub(crate) mod net;
pub(crate) mod promises;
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

use arc_swap::ArcSwap;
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

use self::{
    codec::Pieces,
    frame::{APPEND, Hello, Messages, Outgoing, Request, answer_head, hear_hello, say_hello, say_refusal},
    link::{Dialer, Link},
    net::{Net, Stream},
    promises::{Promises, former_life},
};
use crate::{
    Node, ReplicationError,
    entry::TypeConfig,
    features::Levels,
    lock,
    metadata::{METADATA_TOPIC_ID, MetadataImage},
    replicas::Replicas,
    snapshot::SnapshotContents,
    transport::{Answer, Target, Transport},
};

/// How long a greeting may take.
const GREETING: Duration = Duration::from_secs(2);
/// How soon a replica is looked for again whose node is not known.
const UNKNOWN: Duration = Duration::from_millis(200);
/// How long a vote, a heartbeat or a question to another node may take.
const SHORT: Duration = Duration::from_millis(1000);
/// How long a node may take to write entries.
const LONG: Duration = Duration::from_secs(10);
/// How long a node may take to install a snapshot.
const LONGEST: Duration = Duration::from_secs(60);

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
}

impl Question {
    const ALL: [Self; 12] = [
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

/// What this node tells about itself, and what it knows of the others.
#[derive(Debug)]
pub(crate) struct Book {
    own: Mutex<Hello>,
    places: Mutex<Places>,
    image: ArcSwap<MetadataImage>,
    pub(crate) promises: Promises,
    /// Why nobody can count on this node any more.
    disowned: watch::Sender<Option<ReplicationError>>,
    /// Whether this node was taken out of the cluster.
    is_gone: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Places {
    nodes: HashMap<i32, Arc<str>>,
    /// By replicas of the metadata, which have to be found before there is an image.
    voters: HashMap<ReplicaId, Arc<str>>,
    /// Whether one of the nodes that were met belongs to a cluster.
    met_cluster: bool,
    /// The levels up to which nodes know features.
    features: HashMap<i32, Levels>,
}

impl Book {
    fn new(own: Hello, promises: Promises) -> Self {
        Self {
            own: Mutex::new(own),
            places: Mutex::default(),
            image: ArcSwap::default(),
            promises,
            disowned: watch::Sender::default(),
            is_gone: watch::Sender::default(),
        }
    }

    pub(crate) fn own(&self) -> Hello {
        lock(&self.own).clone()
    }

    /// Changes what this node tells about itself.
    pub(crate) fn tell(&self, change: impl FnOnce(&mut Hello)) {
        change(&mut lock(&self.own));
    }

    /// Whether another node belongs to this one's cluster. The error is for the person who started it.
    fn check(&self, other: &Hello) -> Result<(), String> {
        let own = self.own();
        let place = format!("node {} at {}", own.node, own.address);
        if !own.cluster.is_empty() && !other.cluster.is_empty() && own.cluster != other.cluster {
            return Err(format!(
                "{place} belongs to cluster {}, and the data directory of node {} to cluster {}: start it with the seeds of \
                 its own cluster, or with an empty data directory",
                own.cluster, other.node, other.cluster
            ));
        }
        if own.node == other.node && own.directory != other.directory {
            return Err(format!(
                "{place} has the number {} already: give each node a --node-id of its own",
                own.node
            ));
        }
        let both_new = own.cluster.is_empty() && other.cluster.is_empty();
        if both_new && own.founders != other.founders {
            return Err(format!(
                "the seeds differ: {place} was started with {}, and node {} with {}. Give all nodes of a new cluster the same \
                 --seeds",
                own.founders.join(","),
                other.node,
                other.founders.join(",")
            ));
        }
        let image = self.image.load();
        if let Some((name, level)) = image.features.unknown_to(&other.features) {
            return Err(format!(
                "cluster {} has level {level} of feature {name}, which the program of node {} does not know: start a newer one",
                own.cluster, other.node
            ));
        }
        if image.gone.contains_key(&other.directory) {
            return Err(format!(
                "node {} was taken out of cluster {}, and its data directory cannot come back: start it on an empty one",
                other.node, own.cluster
            ));
        }
        let known = image.brokers.get(&other.node).and_then(|broker| broker.peer.as_ref());
        if let Some(known) = known.filter(|known| known.directory != other.directory) {
            return Err(format!(
                "node {} of cluster {} has the data directory {}, and this one is {}: start it on its own data directory, or \
                 give this node another --node-id",
                other.node, own.cluster, known.directory, other.directory
            ));
        }
        Ok(())
    }

    /// Why nobody may count on another node: it lost what it had promised. The words are for the person who started it.
    fn loss(&self, other: &Hello) -> Option<String> {
        let image = self.image.load();
        let is_member = !other.cluster.is_empty();
        let known = image.brokers.get(&other.node).and_then(|broker| broker.peer.as_ref());
        if is_member && known.is_some_and(|known| known.replica < other.replica) {
            // it has rejoined, and this node's metadata does not say so yet
            return None;
        }
        let evidence = match is_member
            && image.gone.contains_key(&former_life(other.directory, other.replica))
        {
            true => "its replicas were replaced by others than those that it started with".to_owned(),
            false => format!(
                "it had written round {} of its write-ahead log, as node {} knows, and started with round {}",
                self.promises.lost(other)?,
                self.own().node,
                other.run?.after
            ),
        };
        Some(format!(
            "node {} lost records or votes: {evidence}. Its disk forgot the rest, or an old copy of its data directory was put back",
            other.node
        ))
    }

    /// Notes that another node does not count on this one any more.
    fn disown(&self, greeted_as: &Hello, loss: &str, by: &Hello) {
        let own = lock(&self.own);
        if (own.replica, own.is_suspect) != (greeted_as.replica, greeted_as.is_suspect) {
            // the answer to a greeting from before it began to rejoin
            return;
        }
        let node = own.node;
        self.disowned.send_replace(Some(match by.is_suspect {
            Some(_) => ReplicationError::Suspect(loss.to_owned()),
            None => ReplicationError::Refused(format!(
                "{loss}. Node {node} cannot rejoin by itself, because node {} runs an earlier version",
                by.node
            )),
        }));
    }

    /// Checks that a connection to `address` has reached the node that it was meant for. A stale name or a reused IP address can lead to
    /// another member. An address that no node advertises, as a seed may have, can lead to any other node.
    fn check_address(&self, address: &str, other: &Hello) -> Result<(), String> {
        let own = self.own();
        let are_founders =
            [address, &other.address].iter().all(|it| own.founders.iter().any(|founder| founder == it));
        let is_misdirected = other.address != address
            && (are_founders || self.node_at(address).is_some_and(|node| node != other.node));
        match is_misdirected || other.directory == own.directory {
            true => Err(format!("the address leads to node {} at {}", other.node, other.address)),
            false => Ok(()),
        }
    }

    /// The node that advertises an address.
    pub(crate) fn node_at(&self, address: &str) -> Option<i32> {
        lock(&self.places).nodes.iter().filter(|(_, at)| ***at == *address).map(|(node, _)| *node).min()
    }

    /// Notes where a node is reached.
    fn met(&self, other: Hello) {
        let address = &Arc::from(other.address.as_str());
        // a node that comes to a cluster has a replica of the metadata only once it is registered; until then it counts itself among the
        // founders, where its number is another one's
        let has_replica = !other.cluster.is_empty() || self.own().cluster.is_empty();
        // the same goes for one that ended while it rejoined
        let image = self.image.load();
        let mut brokers = image.brokers.values().filter(|broker| broker.id != other.node);
        let has_replica = has_replica
            && !brokers.any(|it| it.peer.as_ref().is_some_and(|peer| peer.replica == other.replica));
        self.promises.met(&other);
        let mut places = lock(&self.places);
        places.features.insert(other.node, other.features);
        places.met_cluster |= !other.cluster.is_empty();
        places.nodes.insert(other.node, Arc::clone(address));
        if has_replica {
            places.voters.insert(other.replica, Arc::clone(address));
        }
    }

    /// Whether one of the nodes that were met belongs to a cluster.
    pub(crate) fn has_met_cluster(&self) -> bool {
        lock(&self.places).met_cluster
    }

    /// The levels up to which a node knows features; `None` if it was not met.
    pub(crate) fn levels_of(&self, node: i32) -> Option<Levels> {
        lock(&self.places).features.get(&node).cloned()
    }

    /// Why nobody can count on this node any more, if another node has said so.
    pub(crate) fn why_disowned(&self) -> Option<ReplicationError> {
        self.disowned.borrow().clone()
    }

    /// Waits for [`Book::why_disowned`].
    pub(crate) async fn disowned(&self) -> ReplicationError {
        // the sender lives as long as this book
        let why = self.disowned.subscribe().wait_for(Option::is_some).await.ok().and_then(|why| why.clone());
        why.unwrap_or(ReplicationError::Stopping)
    }

    /// Notes that this node was taken out of the cluster.
    pub(crate) fn leaves(&self) {
        self.is_gone.send_replace(true);
    }

    /// Waits until this node was taken out of the cluster.
    pub(crate) async fn taken_out(&self) {
        // the sender lives as long as this book
        let _ = self.is_gone.subscribe().wait_for(|gone| *gone).await;
    }

    /// Notes where a replica of the metadata is before its node was met.
    fn expect(&self, replica: ReplicaId, address: &str) {
        lock(&self.places).voters.entry(replica).or_insert_with(|| Arc::from(address));
    }

    pub(crate) fn learn(&self, image: &Arc<MetadataImage>) {
        let before = self.image.swap(Arc::clone(image));
        if Arc::ptr_eq(&before.brokers, &image.brokers) {
            return;
        }
        let mut places = lock(&self.places);
        // the address of a node that has not registered again may be older than the one at which it was met
        let changed = image.brokers.values().filter(|broker| before.brokers.get(&broker.id) != Some(broker));
        for broker in changed {
            if let Some(peer) = &broker.peer {
                let former = before.brokers.get(&broker.id).and_then(|former| former.peer.as_ref());
                if former.is_some_and(|former| former.replica < peer.replica) {
                    self.promises.forgive(peer.directory, peer.replica);
                }
                let address: Arc<str> = Arc::from(peer.address.as_str());
                places.nodes.insert(broker.id, Arc::clone(&address));
                places.voters.insert(peer.replica, address);
            }
        }
    }

    pub(crate) fn address_of(&self, target: Target) -> Option<Arc<str>> {
        if target.topic == METADATA_TOPIC_ID {
            return lock(&self.places).voters.get(&target.replica).cloned();
        }
        let image = self.image.load();
        let node = image.topics_by_id.get(&target.topic)?.node_of(target.partition, target.replica)?;
        self.address_of_node(node)
    }

    pub(crate) fn address_of_node(&self, node: i32) -> Option<Arc<str>> {
        lock(&self.places).nodes.get(&node).cloned()
    }

    /// The addresses of all other nodes that are known.
    pub(crate) fn others(&self) -> Vec<Arc<str>> {
        let own = self.own().address;
        let places = lock(&self.places);
        let mut others: Vec<_> = places.nodes.values().chain(places.voters.values()).cloned().collect();
        others.sort();
        others.dedup();
        others.retain(|address| **address != *own);
        others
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

/// The transport over TCP.
pub(crate) struct Wire {
    pub(crate) book: Arc<Book>,
    /// The number of this node's run.
    run: u64,
    net: Arc<dyn Net>,
    links: Mutex<HashMap<Arc<str>, Arc<Links>>>,
    runtime: tokio::runtime::Handle,
    replicas: OnceLock<Weak<Replicas>>,
    node: OnceLock<Weak<Node>>,
    listening: Mutex<Option<AbortHandle>>,
    stopped: AtomicBool,
    /// A simulated fault: the replica with this ID rejects every append.
    #[cfg(test)]
    pub(crate) rejects_entries_of: std::sync::atomic::AtomicU64,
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
        promises: Promises,
        net: Arc<dyn Net>,
        runtime: tokio::runtime::Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            run: own.run.map_or(0, |run| run.id),
            book: Arc::new(Book::new(own, promises)),
            net,
            links: Mutex::default(),
            runtime,
            replicas: OnceLock::new(),
            node: OnceLock::new(),
            listening: Mutex::default(),
            stopped: AtomicBool::new(false),
            #[cfg(test)]
            rejects_entries_of: 0.into(),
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
    pub(crate) fn answer_for(&self, node: &Arc<Node>) {
        let _ = self.node.set(Arc::downgrade(node));
    }

    /// Ends all connections, and makes no new ones.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Release);
        if let Some(listening) = lock(&self.listening).take() {
            listening.abort();
        }
        lock(&self.links).clear();
    }

    /// Changes what this node tells about itself, and makes new connections, so that the others judge it anew.
    pub(crate) fn greet_anew(&self, change: impl FnOnce(&mut Hello)) {
        let mut own = lock(&self.book.own);
        change(&mut own);
        self.book.disowned.send_replace(None);
        drop(own);
        lock(&self.links).clear();
    }

    pub(crate) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    async fn accept(self: Arc<Self>) {
        // dropped with this task, which ends all of them
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = self.net.accept() => match accepted {
                    Ok(stream) => {
                        let wire = Arc::clone(&self);
                        connections.spawn(async move {
                            if let Err(error) = wire.serve(stream).await {
                                tracing::info!("connection of another node ended: {error}");
                            }
                        });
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

    async fn serve(self: Arc<Self>, mut stream: Box<dyn Stream>) -> io::Result<()> {
        if let Some(sealing) = self.net.sealing() {
            stream = timeout(GREETING, sealing.answer(stream)).await??;
        }
        let greeting = async {
            let other = hear_hello(&mut stream).await?;
            let loss = self.book.loss(&other).filter(|_| other.is_suspect != Some(true));
            let is_gone = self.book.image.load().gone.contains_key(&other.directory);
            let stranger = self.book.check(&other).err();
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
        if let Some(address) = &other.relay_to {
            return self.relay(stream, address).await;
        }
        let (node, directory) = (other.node, other.directory);
        let is_suspect = other.is_suspect == Some(true);
        if !is_suspect {
            self.book.met(other);
        }
        let (mut from, mut to) = tokio::io::split(stream);
        let (answered, mut answers) = mpsc::unbounded_channel::<(u64, Result<Pieces, Failure>)>();
        let receive = async {
            let mut messages = Messages::default();
            while let Some(message) = messages.next(&mut from).await? {
                if self.book.image.load().gone.contains_key(&directory) {
                    // it connects again, and hears then that it was taken out
                    return Err(io::Error::other(format!("node {node} was taken out of the cluster")));
                }
                let request = Request::decode(message)?;
                let (wire, answered) = (Arc::clone(&self), answered.clone());
                // it goes on even if the connection ends
                tokio::spawn(async move {
                    let number = request.number;
                    let answer = match is_suspect && request.kind != Question::Rejoin.kind() {
                        true => Err(Failure::Unreachable("a suspect may only ask to rejoin".to_owned())),
                        false => wire.answer(request).await,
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

    /// Rare requests are boxed, so that the task of each append is small.
    async fn answer(&self, request: Request) -> Result<Pieces, Failure> {
        let Request { kind, replica, body, .. } = request;
        let malformed = |error: io::Error| Failure::Unreachable(format!("a malformed request: {error}"));
        if let Some(question) = Question::of(kind) {
            if question == Question::Pulse {
                self.note_promise(&mut body.clone());
            }
            return match self.node.get().and_then(Weak::upgrade) {
                Some(node) => Box::pin(node.answer(question, body)).await.map(|answer| vec![answer]),
                // it is there, and leads nothing yet
                None if question == Question::Pulse => Ok(Vec::new()),
                None => Err(Failure::Unreachable("this node is starting".to_owned())),
            };
        }
        let replicas = self.replicas.get().and_then(Weak::upgrade);
        let replicas = replicas.ok_or_else(|| Failure::Unreachable("this node is stopping".to_owned()))?;
        let unreachable = |error: Unreachable<TypeConfig>| Failure::Unreachable(error.to_string());
        let mut answer = match kind {
            APPEND => {
                let request = codec::get_append(body).map_err(malformed)?;
                #[cfg(test)]
                if self.rejects_entries_of.load(Ordering::Relaxed) == replica.0 {
                    return Err(Failure::Unreachable("planted".to_owned()));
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
                let voted = Box::pin(replicas.vote(replica, request, kind == PRE_VOTE)).await;
                voted.map(|it| codec::put_voted(&it)).map_err(unreachable)
            }
            HAND_OVER => {
                let request = codec::get_hand_over(body).map_err(malformed)?;
                Box::pin(replicas.hand_over(replica, request)).await.map(|()| Vec::new()).map_err(unreachable)
            }
            SNAPSHOT => {
                let (vote, snapshot) = codec::get_snapshot(body).map_err(malformed)?;
                let installed = Box::pin(replicas.install(replica, vote, snapshot)).await;
                installed.map(|it| codec::put_installed(&it)).map_err(unreachable)
            }
            kind => Err(Failure::Unreachable(format!("this node knows no request of kind {kind}"))),
        }?;
        // what the answer promises is in this round or an earlier one
        answer.push(self.promise(&replicas));
        Ok(answer)
    }

    /// This node's run and its last durable round (`promises`).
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
        self.ask_replica(peer, kind, Ok(body), SHORT, codec::get_voted).boxed()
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
