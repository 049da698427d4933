//! A node among the others of its cluster. `joining` is how it comes in, `rejoining` how it comes back after a loss, `hearing` what the
//! nodes tell each other; here stand the answers to their questions, and what a node does for the cluster as long as it runs.
//!
//! ```text
//!  first start   greet the other founders until a majority is there -> metadata group with a replica on each founder
//!                one of them belongs to a cluster already -> get a number for the own replica of the metadata from its leader
//!  each start    register with the metadata's leader -> wait until the registration is applied here -> image is complete
//!  run           each node asks each other one ten times a second for its pulse: is it there, whom does it hear itself; and for
//!                what it leads, if that changed
//! ```
//! The founders are the nodes that `--seeds` names. Each of them begins the metadata group with the same first entry, so
//! all of them begin the same group, in whatever order they start. The group's first leader gives the cluster its id.

pub(crate) mod elections;
pub(crate) mod events;
pub(crate) mod health;
mod heartbeat;
mod identity;
mod liveness;
pub mod placement;
pub(crate) mod progress;
pub(crate) mod reconfiguration;
mod registration;
mod rejoin;
pub(crate) mod repair;
pub(crate) mod replica_stats;
mod routing;

use std::{
    collections::HashMap,
    fmt,
    net::TcpListener,
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, future::BoxFuture};
use log_store::{LogId, ReplicaId};
use tokio::time::Instant;
use uuid::Uuid;

pub use self::heartbeat::Leader;
pub(crate) use self::registration::Founding;
use self::{
    heartbeat::{GONE, Heard},
    liveness::{IsrChanges, Liveness},
};
use crate::{
    FetchWaiter, Node, Partition, ReplicationError,
    metadata::{METADATA_TOPIC_ID, MetadataImage, MetadataRecord, PRODUCER_ID_BLOCK, TopicInfo},
    peers::{
        Failure, Question, Wire,
        net::{Net, Sealing, Tcp},
    },
    raft::transport::Target,
};

/// How often the leader looks at which replicas are in sync.
const SYNC_CHECK: Duration = Duration::from_millis(500);
/// A follower rests when it had nothing to do for so long, or up to twice as long. In simulations that is to happen all the time.
const REST_AFTER: Duration = Duration::from_millis(if cfg!(test) { 200 } else { 10_000 });
/// When so many have gone to rest, their memory is given back to the system.
const MANY_RESTED: usize = 100;
/// How soon a replica is created again that could not be.
const CREATED_AGAIN: Duration = Duration::from_secs(10);
/// After so many of these looks it also compares groups without moves with the metadata.
const COMPARED_EVERY: u64 = 20;
/// How long a client's answer waits until this node knows of the change that another one made for it.
const CATCH_UP: Duration = Duration::from_secs(1);
/// How long an answer of the metadata's leader may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(5);
/// Stands for the replica of the metadata of a node that has none yet.
pub(crate) const NO_REPLICA: ReplicaId = ReplicaId(0);
/// How soon something that could not be done yet is tried again.
const RETRY: Duration = Duration::from_millis(50);

/// How a node is part of a cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    pub(crate) net: Arc<dyn Net>,
    /// Where the other nodes reach it, `host:port`.
    pub(crate) address: String,
    pub(crate) seeds: Vec<String>,
    /// Whether topics with fewer than three replicas get more when nodes join. The broker's own always do.
    pub(crate) topics_grow: bool,
    /// Whether a new cluster needs all seeds, and not only a majority.
    pub(crate) founds_with_all: bool,
}

impl ClusterOptions {
    /// A node that listens for the others with `listener`, which they reach at `address` (`host:port`). Together with the nodes at
    /// the addresses of `seeds`, where its own may be, too, it founds a cluster if there is none yet.
    /// With `topics_grow`, topics with fewer than three replicas get more when nodes join; the broker's own always do.
    pub fn new(
        listener: TcpListener,
        address: String,
        seeds: Vec<String>,
        topics_grow: bool,
        sealing: Option<Arc<dyn Sealing>>,
    ) -> Self {
        let net = Arc::new(Tcp::new(Some(listener), sealing));
        Self { net, address, seeds, topics_grow, founds_with_all: false }
    }

    /// Whether a cluster is founded only when every seed is up and belongs to none.
    #[must_use]
    pub fn founding_with_all(self, founds_with_all: bool) -> Self {
        Self { founds_with_all, ..self }
    }

    /// The founders' addresses, sorted.
    pub(crate) fn founders(&self) -> Vec<String> {
        let mut founders = self.seeds.clone();
        founders.push(self.address.clone());
        founders.sort();
        founders.dedup();
        founders
    }

    /// The replica of the metadata that a founder has.
    pub(crate) fn replica(&self) -> ReplicaId {
        let place = self.founders().iter().position(|founder| *founder == self.address);
        ReplicaId(place.unwrap_or(0) as u64 + 1)
    }
}

/// Answers the requests of clients that another node passed on. `None`: only the leader of the metadata can, and this node has
/// done nothing.
pub type ClientHandler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// What this node knows of the others.
pub(crate) struct Cluster {
    pub(crate) wire: Arc<Wire>,
    heard: Mutex<HashMap<i32, Heard>>,
    pub(crate) liveness: Liveness,
    /// Counts what other nodes told of their leaders.
    told: AtomicU64,
    /// Whether any other node said last that its disk is full.
    has_full_peers: AtomicBool,
    /// Counts the starts of other nodes.
    starts: AtomicU64,
    clients: std::sync::OnceLock<ClientHandler>,
    /// Locked while this node passes the registration of another one on to the leader of the metadata. Two nodes that take each other for
    /// the leader end their exchange here.
    registering: tokio::sync::Mutex<()>,
    /// Whether this node is about to stop.
    pub(crate) is_leaving: AtomicBool,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("wire", &self.wire).finish_non_exhaustive()
    }
}

impl Cluster {
    pub(crate) fn new(wire: Arc<Wire>) -> Self {
        Self {
            wire,
            heard: Mutex::default(),
            liveness: Liveness::default(),
            told: AtomicU64::new(0),
            has_full_peers: AtomicBool::new(false),
            starts: AtomicU64::new(0),
            clients: std::sync::OnceLock::new(),
            registering: tokio::sync::Mutex::default(),
            is_leaving: AtomicBool::new(false),
        }
    }
}

impl Node {
    /// Asks the leader of the metadata, which may be this node.
    async fn ask_leader(
        &self,
        cluster: &Cluster,
        question: Question,
        body: Bytes,
        patience: Duration,
    ) -> Result<Bytes, Failure> {
        if self.leads_metadata() {
            return self.answer(question, body).await;
        }
        let address = self.address_of_leader(cluster)?;
        // what a client wants must not be done twice: the answer may take as long as the client waits, unless another node leads now
        let patience = if question == Question::Client { patience } else { PATIENCE };
        let leader = self.controller();
        let is_replaced = async {
            while leader.is_none_or(|node| self.is_alive(node)) || self.controller() == leader {
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            answer = cluster.wire.ask(&address, question, body, patience) => answer,
            () = is_replaced => Err(Failure::Unreachable("it is gone, and another node leads the metadata".to_owned())),
        }
    }

    /// Where the leader of the metadata is reached, which is another node.
    fn address_of_leader(&self, cluster: &Cluster) -> Result<Arc<str>, Failure> {
        let unknown = || Failure::Unreachable("no node leads it yet".to_owned());
        let (replica, _) =
            self.metadata.leader().filter(|(it, _)| *it != self.metadata.replica()).ok_or_else(unknown)?;
        let target = Target { topic: METADATA_TOPIC_ID, partition: 0, replica };
        cluster.wire.book.address_of(target).ok_or_else(unknown)
    }

    /// Answers another node.
    pub(crate) async fn answer(&self, question: Question, body: Bytes) -> Result<Bytes, Failure> {
        match question {
            Question::Pulse => Ok(self.pulse()),
            Question::TakeOver => {
                let replica = ReplicaId((&body[..]).try_get_u64().map_err(unreachable)?);
                self.take_over(replica).await;
                Ok(Bytes::new())
            }
            Question::Leaders => Ok(self.leads()),
            Question::Survey => Ok(self.holdings(body)),
            Question::LogEnds => Ok(self.log_ends(body)),
            Question::LeadAlone => self.lead_alone(body).await.map(|()| Bytes::new()).map_err(unreachable),
            Question::Register | Question::Rejoin => {
                // a new node may know only this one
                if !self.leads_metadata()
                    && let Some(cluster) = &self.cluster
                    && let Ok(_one_at_a_time) = cluster.registering.try_lock()
                {
                    let leader = self.address_of_leader(cluster)?;
                    let response = cluster.wire.ask(&leader, question, body, PATIENCE).await;
                    if matches!(response, Err(Failure::Refused(_))) {
                        // If the controller rejects this node's connections, that says nothing about the node that asks.
                        cluster
                            .wire
                            .ask(&leader, Question::Pulse, Bytes::new(), PATIENCE)
                            .await
                            .map_err(unreachable)?;
                    }
                    return response;
                }
                if question == Question::Rejoin {
                    return self.let_rejoin(body).await;
                }
                let MetadataRecord::Broker(broker) = MetadataRecord::decode(&body).map_err(unreachable)?
                else {
                    return Err(Failure::Unreachable("a registration without a broker".to_owned()));
                };
                let (registered, replica) = self.register(broker).await?;
                let mut out = BytesMut::with_capacity(16);
                out.put_i64(registered);
                out.put_u64(replica.0);
                Ok(out.freeze())
            }
            Question::ProducerIds => {
                let first = self.controller.take_producer_ids().await.map_err(unreachable)?;
                Ok(Bytes::copy_from_slice(&first.to_be_bytes()))
            }
            Question::ReadIndex => {
                self.metadata.confirm_leadership().await.map_err(unreachable)?;
                let committed = self.metadata.offsets().map_err(unreachable)?.high_watermark;
                Ok(Bytes::copy_from_slice(&committed.to_be_bytes()))
            }
            Question::Settled => {
                self.forget_moves(body).await.map_err(unreachable)?;
                Ok(Bytes::new())
            }
            Question::Renew => {
                self.renew(body).await.map_err(unreachable)?;
                Ok(Bytes::new())
            }
            Question::MoveLeader => {
                let bytes = &mut &body[..];
                let topic = Uuid::from_u128(bytes.try_get_u128().map_err(unreachable)?);
                let partition = bytes.try_get_i32().map_err(unreachable)?;
                let to = bytes.try_get_i32().map_err(unreachable)?;
                let known = self.metadata().topics_by_id.get(&topic).cloned();
                let known = known.ok_or_else(|| unreachable("there is no such topic"))?;
                // not asked for more than once in turn
                match self.leader(&known, partition) {
                    Some(leader) if leader.node == self.options.broker.id => {
                        self.move_leader(&known, partition, to).boxed().await.map_err(unreachable)?;
                        Ok(Bytes::new())
                    }
                    _ => Err(unreachable("it does not lead the partition")),
                }
            }
            Question::Client => match self.cluster.as_ref().and_then(|cluster| cluster.clients.get()) {
                Some(handler) => {
                    let answer =
                        handler(body).await.ok_or_else(|| unreachable("it does not lead the metadata"))?;
                    let mut out = BytesMut::with_capacity(8 + answer.len());
                    out.put_i64(self.metadata().next_offset);
                    out.put_slice(&answer);
                    Ok(out.freeze())
                }
                None => Err(Failure::Unreachable("this node is starting".to_owned())),
            },
        }
    }

    /// Whether this node decides about topics, settings and ids.
    pub fn leads_metadata(&self) -> bool {
        self.metadata.offsets().is_ok()
    }

    /// Whether requests that change the cluster are handled here. If not, [`Node::pass_on`] takes them to the node that does. A node
    /// alone handles them even while it cannot.
    pub fn decides(&self) -> bool {
        self.cluster.is_none() || self.leads_metadata()
    }

    /// [`Node::decides`], and as long as the result is kept the node does not hand that over: a change that it begins is not refused.
    pub async fn deciding(&self) -> Option<impl Drop + '_> {
        let kept = self.deciding.read().await;
        // without a quorum the request waits for one, as on any other node
        (self.cluster.is_none() || self.is_active_controller()).then_some(kept)
    }

    /// The node that decides about topics, settings and ids, if one is known.
    pub fn controller(&self) -> Option<i32> {
        if self.leads_metadata() {
            return Some(self.options.broker.id);
        }
        let (replica, _) = self.metadata.leader()?;
        let image = self.metadata();
        let mut brokers = image.brokers.values();
        brokers
            .find(|broker| broker.peer.as_ref().is_some_and(|peer| peer.replica == replica))
            .map(|it| it.id)
    }

    /// Producer ids from the metadata's leader: the first of a block.
    pub(crate) async fn ask_for_producer_ids(&self) -> Result<std::ops::Range<i64>, ReplicationError> {
        let mut answer = self.insist(Question::ProducerIds, Bytes::new(), PATIENCE).await?;
        let first = answer.try_get_i64().ok();
        first.map(|first| first..first + PRODUCER_ID_BLOCK).ok_or(ReplicationError::NotLeader)
    }

    /// An image with every change that was committed before this call, as a quorum has confirmed. Only such an image shows that a topic is
    /// gone: [`Node::metadata`] may not know it yet.
    ///
    /// # Errors
    /// The controller cannot be reached or has no quorum, or this node does not catch up with it in time.
    pub async fn confirmed_metadata(&self) -> Result<Arc<MetadataImage>, ReplicationError> {
        if let Some(image) = self.complete_metadata() {
            return Ok(image);
        }
        let mut response = self.insist(Question::ReadIndex, Bytes::new(), CATCH_UP).await?;
        let committed = response.try_get_i64().map_err(|_| ReplicationError::NotLeader)?;
        self.metadata_upto(committed).await.ok_or(ReplicationError::NotLeader)
    }

    /// Waits for an image that includes all records below an offset, at most for [`CATCH_UP`].
    pub(crate) async fn metadata_upto(&self, offset: i64) -> Option<Arc<MetadataImage>> {
        let caught_up = async {
            while self.metadata().next_offset < offset {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            self.metadata()
        };
        tokio::time::timeout(CATCH_UP, caught_up).await.ok()
    }

    /// Has requests answered that other nodes pass on because this one leads the metadata.
    pub fn answer_clients(&self, handler: ClientHandler) {
        if let Some(cluster) = &self.cluster {
            // set once
            let _ = cluster.clients.set(handler);
        }
    }

    /// Passes the request of a client on to the leader of the metadata, and waits until this node knows of the change, too.
    ///
    /// # Errors
    /// None is known, or it does not answer in time.
    pub async fn pass_on(&self, request: Bytes, patience: Duration) -> Result<Bytes, ReplicationError> {
        let mut answer = self.insist(Question::Client, request, patience).await?;
        let changed = answer.try_get_i64().map_err(|_| ReplicationError::NotLeader)?;
        // the change is made, whether this node knows of it or not
        self.metadata_upto(changed).await;
        Ok(answer)
    }

    /// Has another node answer the request of a client.
    ///
    /// # Errors
    /// It does not respond in time, or its heartbeats stop meanwhile.
    pub async fn ask_node(
        &self,
        node: i32,
        request: Bytes,
        patience: Duration,
    ) -> Result<Bytes, ReplicationError> {
        let cluster = self.cluster.as_ref().ok_or(ReplicationError::NotLeader)?;
        let address = cluster.wire.book.address_of_node(node).ok_or(ReplicationError::NotLeader)?;
        // by then its partitions get other leaders, which the caller should ask instead
        let is_down = async {
            tokio::time::sleep(GONE).await;
            while self.is_alive(node) {
                tokio::time::sleep(RETRY).await;
            }
        };
        let mut answer = tokio::select! {
            biased;
            answer = cluster.wire.ask(&address, Question::Client, request, patience) => {
                answer.map_err(|_| ReplicationError::NotLeader)?
            }
            () = is_down => return Err(ReplicationError::NotLeader),
        };
        // how far that node knows the metadata
        answer.try_get_i64().map_err(|_| ReplicationError::NotLeader)?;
        Ok(answer)
    }

    /// Asks the leader of the metadata until it answers.
    pub(crate) async fn insist(
        &self,
        question: Question,
        body: Bytes,
        patience: Duration,
    ) -> Result<Bytes, ReplicationError> {
        let Some(cluster) = &self.cluster else { return Err(ReplicationError::NotLeader) };
        let asked = async {
            loop {
                match self.ask_leader(cluster, question, body.clone(), patience).await {
                    Ok(answer) => return answer,
                    Err(failure) => tracing::debug!(%failure, "the leader of the metadata is asked again"),
                }
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::time::timeout(patience, asked).await.map_err(|_| ReplicationError::NotLeader)
    }
}

fn unreachable(error: impl fmt::Display) -> Failure {
    Failure::Unreachable(error.to_string())
}

/// Applies changes of the metadata that other nodes decide, as long as the node exists.
async fn follow(node: Weak<Node>) {
    let waiter = Arc::new(FetchWaiter::default());
    let Some(metadata) = node.upgrade().map(|node| Arc::clone(&node.metadata)) else { return };
    metadata.wait(&waiter);
    loop {
        let lacks_replicas = {
            let Some(node) = node.upgrade() else { return };
            let _turn = node.controller.turn().await;
            let caught_up = match node.controller.advance() {
                Ok(image) => node.replicas.reconcile(&image).await.serve().await,
                Err(error) => Err(error),
            };
            match caught_up {
                Ok(()) if node.metadata().gone.contains_key(&node.directory.meta().directory_id) => {
                    if let Some(cluster) = &node.cluster {
                        cluster.wire.book.leaves();
                    }
                }
                Ok(()) => {}
                Err(ReplicationError::Stopping) => return,
                Err(error) => {
                    tracing::error!(%error, "a change of the cluster's metadata could not be followed")
                }
            }
            node.replicas.lacks_replicas()
        };
        let again = if lacks_replicas { CREATED_AGAIN } else { Duration::MAX };
        let _ = tokio::time::timeout(again, waiter.wake.notified()).await;
    }
}

impl Node {
    /// Tells the replicas of a group what is committed, if one of them may not have heard of it: the message with that comes only once,
    /// and a follower that missed it would keep the last records from its readers until there are more. `since` then it is committed.
    /// Returns whether one was told.
    fn remind(&self, partition: &Partition, topic: &TopicInfo, since: Instant) -> bool {
        let silent = partition.silent_for(since.elapsed()).into_iter();
        let mut nodes = silent.filter_map(|replica| topic.node_of(partition.index(), replica));
        let is_needed = nodes.any(|node| self.is_alive(node));
        if is_needed && let Some(core) = partition.core() {
            // If the Raft task has ended or its queue is full, the other groups do not wait: the next check tries again.
            let _ = tokio::task::unconstrained(core.trigger().heartbeat()).now_or_never();
        }
        is_needed
    }
}

/// Tends the groups whose replicas come or go, and notes for each partition led here which replicas are in sync: those on living nodes that
/// have everything that was committed at the last look.
async fn watch_replicas(node: Weak<Node>) {
    // the last committed entry of each group, and when it was first seen
    let mut committed: HashMap<ReplicaId, (u64, Instant)> = HashMap::new();
    // groups whose living replicas had everything at their last look, with their last entry then
    let mut calm: HashMap<ReplicaId, Option<LogId>> = HashMap::new();
    let mut seen = None;
    let mut led = Vec::new();
    // the flusher's counters at the last look, if all groups were calm then: until these change, no log has
    let mut all_calm = None;
    let mut starts = None;
    for round in 0_u64.. {
        tokio::time::sleep(SYNC_CHECK).await;
        let Some(node) = node.upgrade() else { return };
        let image = node.metadata();
        let started = node.cluster.as_ref().map(|cluster| cluster.starts.load(Ordering::Relaxed));
        if std::mem::replace(&mut starts, started) != started {
            // A follower keeps its commit index only in checkpoints, so a restart may set it back. `remind` sends the index again.
            committed.values_mut().for_each(|(_, since)| *since = Instant::now());
            seen = None;
        }
        let now = Some((image.next_offset, node.leaders_version(), node.life_signs()));
        if seen != now || round.is_multiple_of(COMPARED_EVERY) {
            seen = now;
            calm.clear();
            all_calm = None;
            let all = node.replicas.partitions();
            led = all.iter().filter(|partition| partition.offsets().is_ok()).map(Arc::downgrade).collect();
            committed.retain(|replica, _| {
                node.replicas.by_replica(*replica).is_some_and(|it| it.offsets().is_ok())
            });
        }
        if node.leads_metadata()
            && let Some((_, upto)) = node.metadata.progress()
        {
            let expected = committed.get(&node.metadata.replica()).map_or(u64::MAX, |(upto, _)| *upto);
            node.tend_metadata(&image, expected);
            node.metadata.forget_unsent(expected);
            committed.insert(node.metadata.replica(), (upto, Instant::now()));
        }
        let written = Some(node.flusher.stats());
        if std::mem::replace(&mut all_calm, written) == written {
            continue;
        }
        let (mut settled, mut isr_changes) = (Vec::new(), IsrChanges::default());
        for partition in led.iter().filter_map(Weak::upgrade) {
            let end = partition.log().last_log_id();
            if calm.get(&partition.replica()) == Some(&end) {
                continue;
            }
            let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { continue };
            let moves = topic.is_moving(partition.index());
            let has_one = partition.is_alone() && topic.replicas_of(partition.index()).len() == 1;
            // a move that is taken back while it ends can leave a group that is not what the metadata says
            let is_compared = moves || !has_one && round.is_multiple_of(COMPARED_EVERY);
            if has_one && !moves || partition.offsets().is_err() {
                continue;
            }
            all_calm = None;
            let Some((progress, upto)) = partition.progress() else { continue };
            let last = committed.get(&partition.replica()).copied();
            let expected = last.map(|(upto, _)| upto);
            let since = last.filter(|(before, _)| *before == upto).map(|(_, since)| since);
            committed.insert(partition.replica(), (upto, since.unwrap_or_else(Instant::now)));
            let has_all = |(replica, index): &(ReplicaId, u64)| {
                end.is_some_and(|end| end.index == upto && upto == *index)
                    || topic.node_of(partition.index(), *replica).is_some_and(|it| !node.is_alive(it))
            };
            if let Some(since) = since
                && !node.remind(&partition, topic, since)
                && !moves
                && progress.iter().all(has_all)
            {
                calm.insert(partition.replica(), end);
            }
            // a pause lets only a change of voters end that has begun
            if is_compared && !(image.moves_are_paused() && partition.electorates().len() == 1) {
                let wanted = topic.wanted(partition.index());
                let voters = node.tend_partition(&partition, wanted, expected.unwrap_or(u64::MAX));
                settled.extend(voters.filter(|_| moves).map(|voters| (Arc::clone(&partition), voters)));
            }
            partition.forget_unsent(expected.unwrap_or(0));
            let index = usize::try_from(partition.index()).unwrap_or(usize::MAX);
            let (Some(nodes), Some(replicas)) = (topic.partitions.get(index), topic.replicas.get(index))
            else {
                continue;
            };
            let in_sync = nodes.iter().zip(replicas).enumerate().filter(|(_, (it, replica))| {
                let has = progress.iter().find(|(id, _)| id == *replica).map_or(0, |(_, index)| *index);
                // Readers leave a joining replica out. It has its bit early, so that no node sees it out of sync when the move ends.
                let unknown = if topic.moves.joining.contains(replica) { u64::MAX } else { 0 };
                **replica == partition.replica() || has >= expected.unwrap_or(unknown) && node.is_alive(**it)
            });
            let in_sync = in_sync.fold(0, |bits, (place, _)| bits | 1 << place);
            if !moves && in_sync != partition.in_sync() {
                isr_changes.add(&partition, nodes, in_sync);
            }
            partition.set_in_sync(in_sync);
        }
        isr_changes.log();
        if !settled.is_empty() {
            let node = Arc::clone(&node);
            tokio::spawn(async move { node.tell_settled(settled, image.next_offset).await });
        }
    }
}

/// Lets idle followers rest, as long as the node exists.
async fn rest_followers(node: Weak<Node>) {
    loop {
        tokio::time::sleep(REST_AFTER).await;
        let Some(replicas) = node.upgrade().map(|node| Arc::clone(&node.replicas)) else { return };
        if replicas.rest_idle().await >= MANY_RESTED {
            tokio::task::spawn_blocking(log_store::sys::return_free_memory);
        }
    }
}
