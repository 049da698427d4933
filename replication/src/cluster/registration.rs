//! How a node comes into its cluster: it meets the other founders or asks a cluster that is there, and registers at each start.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use futures_util::{StreamExt, future::join_all, stream::FuturesUnordered};
use log_store::{ReplicaId, data_directory::kafka_uuid};
use tokio::{sync::mpsc, time::Instant};
use uuid::Uuid;

use super::{
    Cluster, NO_REPLICA, PATIENCE, RETRY,
    elections::{balance_leaders, watch_leaders},
    follow,
    heartbeat::{PULSE, take_pulses},
    liveness::watch_nodes,
    placement::place,
    repair::mend_replicas,
    rest_followers, unreachable, watch_replicas,
};
use crate::{
    FetchWaiter, Node, ReplicationError,
    metadata::{BrokerInfo, MetadataImage, MetadataRecord, PeerInfo},
    peers::{Failure, Question, cannot_return, frame::Hello},
};

/// How long a node that was here before waits for answers of the seeds. A node that is up answers within milliseconds.
const GREETING: Duration = Duration::from_millis(300);
/// With [`Founding::All`]: how long a founder waits for a call from a cluster that it belonged to before it lost its disk.
const FOUNDING_DELAY: Duration = Duration::from_secs(2);
/// How often a node that waits for the others says so.
const SAY_AGAIN: Duration = Duration::from_secs(5);

/// How many of the seeds it takes to found a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Founding {
    Majority,
    All,
    /// This node has belonged to a cluster.
    Never,
}

impl Cluster {
    /// Waits until a seed belongs to a cluster, or `needed` founders are up, this node included.
    pub(crate) async fn meet(&self, needed: Founding) -> Result<(), ReplicationError> {
        let Hello { address, founders, .. } = self.wire.book.own();
        let others: Vec<Arc<str>> =
            founders.iter().filter(|founder| **founder != address).map(|it| Arc::from(it.as_str())).collect();
        let (mut said, begun) = (None, Instant::now());
        loop {
            let asked =
                others.iter().map(|other| self.wire.ask(other, Question::Pulse, Bytes::new(), PATIENCE));
            let answers = join_all(asked).await;
            let mut there = 1;
            let mut missing = Vec::new();
            for (other, answer) in others.iter().zip(answers) {
                match answer {
                    Ok(_) => there += 1,
                    Err(Failure::Refused(reason)) => return Err(ReplicationError::Refused(reason)),
                    Err(failure) => missing.push(format!("{other}: {failure}")),
                }
            }
            let (is_enough, awaited) = match needed {
                Founding::Majority => (there > founders.len() / 2, "a majority of the seeds"),
                Founding::All => (
                    missing.is_empty() && begun.elapsed() >= FOUNDING_DELAY,
                    "every seed, or one that belongs to a cluster",
                ),
                Founding::Never => (
                    false,
                    "a seed that has the cluster's metadata, such as the first of 'recover --survivors'",
                ),
            };
            if is_enough || self.wire.book.has_met_cluster() {
                return Ok(());
            }
            let missing = missing.join("; ");
            if !missing.is_empty() || needed == Founding::Never {
                say(&mut said, || tracing::info!("waiting for {awaited}; missing: {missing}"));
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Greets the seeds: they may have other addresses than at the last start. If most of them refuse this node, it is not where it
    /// belongs. A single one may be wrong itself.
    pub(crate) async fn greet_seeds(&self) -> Result<(), ReplicationError> {
        let Hello { address, founders, .. } = self.wire.book.own();
        let (first, mut greeted) = mpsc::unbounded_channel();
        let seeds = founders.iter().filter(|founder| **founder != address).map(|it| Arc::from(it.as_str()));
        // the seeds may all have left the cluster
        let all: BTreeSet<Arc<str>> = seeds.chain(self.wire.book.others()).collect();
        for seed in all {
            let wire = Arc::clone(&self.wire);
            let mut first = Some(first.clone());
            tokio::spawn(async move {
                while !wire.is_stopped() {
                    let answer = wire.ask(&seed, Question::Pulse, Bytes::new(), PATIENCE).await;
                    // a node that was recovered apart is a fault for as long as it responds
                    let is_there = match &answer {
                        Err(Failure::Refused(_)) => wire.book.split().is_none(),
                        answer => answer.is_ok(),
                    };
                    if let Some(first) = first.take() {
                        // nobody listens any more if the answer took long
                        let _ = first.send(answer);
                    }
                    if is_there {
                        return;
                    }
                    tokio::time::sleep(2 * PULSE).await;
                }
            });
        }
        drop(first);
        let (mut refusals, mut welcomes) = (0, 0);
        let end = Instant::now() + GREETING;
        while let Ok(Some(answer)) = tokio::time::timeout_at(end, greeted.recv()).await {
            if let Err(Failure::Refused(reason)) = answer {
                refusals += 1;
                if self.wire.book.why_disowned().is_some()
                    || 2 * refusals > founders.len()
                    || refusals > welcomes + 1
                {
                    return Err(ReplicationError::Refused(reason));
                }
                tracing::warn!("a seed does not know this node: {reason}");
            } else if answer.is_ok() {
                welcomes += 1;
            }
        }
        // of two nodes that were recovered apart, the one that runs goes on
        self.wire
            .book
            .split()
            .filter(|_| welcomes == 0)
            .map_or(Ok(()), |it| Err(ReplicationError::Refused(it)))
    }

    /// Asks the cluster for a replica of the metadata, which this node does not have yet.
    pub(crate) async fn enlist(&self, own: BrokerInfo) -> Result<ReplicaId, ReplicationError> {
        let registration = MetadataRecord::Broker(own).encode().freeze();
        let mut said = None;
        loop {
            let mut reasons = Vec::new();
            for address in self.wire.book.others() {
                match self.wire.ask(&address, Question::Register, registration.clone(), PATIENCE).await {
                    Ok(mut answer) => {
                        let (_, replica) = (answer.try_get_i64(), answer.try_get_u64());
                        return replica
                            .map(ReplicaId)
                            .map_err(|error| ReplicationError::Storage(error.to_string()));
                    }
                    Err(Failure::Refused(reason)) => return Err(ReplicationError::Refused(reason)),
                    Err(failure) => reasons.push(format!("{address}: {failure}")),
                }
            }
            let reasons = reasons.join("; ");
            say(&mut said, || tracing::info!("waiting until the cluster takes this node: {reasons}"));
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Why clients could not use a new node together with another one. An address on the loopback interface is no such reason by itself:
/// containers advertise one, each with a port of its own.
fn misleads_clients(new: &BrokerInfo, other: &BrokerInfo) -> Option<String> {
    let names =
        |broker: &BrokerInfo| broker.endpoints.iter().map(|(name, ..)| name.clone()).collect::<BTreeSet<_>>();
    if !other.endpoints.is_empty() && names(new).is_disjoint(&names(other)) {
        return Some(format!(
            "node {} has the listeners {:?}, and node {} has {:?}: clients need a listener of one name on all nodes",
            new.id,
            names(new),
            other.id,
            names(other)
        ));
    }
    let (_, host, port) =
        new.endpoints.first().filter(|_| new.endpoints.iter().all(|it| other.endpoints.contains(it)))?;
    Some(format!(
        "nodes {} and {} both tell clients to connect to {host}:{port}: give each an address of its own with --listen or --advertise",
        other.id, new.id
    ))
}

/// Calls `tell` if it was not called for some time.
pub(super) fn say(said: &mut Option<Instant>, tell: impl FnOnce()) {
    if said.is_none_or(|said| said.elapsed() >= SAY_AGAIN) {
        *said = Some(Instant::now());
        tell();
    }
}

impl Node {
    /// Registers this node with the cluster and waits until its metadata is complete. Then makes the replicas match it.
    pub(crate) async fn join(
        self: &Arc<Self>,
        cluster: &Cluster,
        own: BrokerInfo,
    ) -> Result<(), ReplicationError> {
        let registration = MetadataRecord::Broker(own).encode().freeze();
        let mut said = None;
        let registered = loop {
            match self.ask_to_register(cluster, &registration).await {
                Ok(mut answer) => break answer.try_get_i64().unwrap_or(i64::MAX),
                Err(Failure::Refused(reason)) => return Err(ReplicationError::Refused(reason)),
                Err(failure) => {
                    say(&mut said, || {
                        let unreachable = cluster.wire.unreachable_addresses().join(", ");
                        tracing::info!(
                            unreachable,
                            "waiting for a controller, which needs a majority of the metadata's voters: {failure}"
                        )
                    });
                }
            }
            tokio::time::sleep(RETRY).await;
        };
        let waiter = Arc::new(FetchWaiter::default());
        self.metadata.wait(&waiter);
        let image = loop {
            let image = self.controller.advance()?;
            if image.next_offset >= registered {
                break image;
            }
            waiter.wake.notified().await;
        };
        if let Some(pinned) = self.options.cluster_id.as_ref().filter(|id| **id != image.cluster_id) {
            return Err(ReplicationError::Refused(format!(
                "cluster.id is {pinned}, but another seed has founded cluster {}: set cluster.id on all seeds or on none",
                image.cluster_id
            )));
        }
        self.directory.join(&image.cluster_id)?;
        cluster.wire.book.tell(|own| own.cluster.clone_from(&image.cluster_id));
        tracing::info!(
            cluster = image.cluster_id,
            nodes = image.brokers.len(),
            "this node belongs to the cluster"
        );
        if let Err(error) = self.replicas.reconcile(&image).await.serve().await {
            tracing::error!(%error, "a partition could not be opened: it is tried again at the next start");
        }
        self.spawn_loop("metadata updates", follow);
        self.spawn_loop("heartbeats", take_pulses);
        self.spawn_loop("liveness", watch_nodes);
        self.spawn_loop("in-sync replicas", watch_replicas);
        self.spawn_loop("elections", watch_leaders);
        self.spawn_loop("leader balance", balance_leaders);
        self.spawn_loop("hibernation", rest_followers);
        self.spawn_loop("replica placement", place);
        self.spawn_loop("replica repair", mend_replicas);
        Ok(())
    }

    /// Asks the controller to register this node. After a change of address no controller finds the node, so it asks the others too.
    async fn ask_to_register(&self, cluster: &Cluster, registration: &Bytes) -> Result<Bytes, Failure> {
        let asked = self.ask_leader(cluster, Question::Register, registration.clone(), PATIENCE).await;
        let own = cluster.wire.book.own();
        // a node that has rejoined does not know its registered address
        let may_have_moved = self
            .metadata()
            .peer(own.node)
            .map_or(!own.cluster.is_empty(), |known| known.address != own.address);
        if !may_have_moved || matches!(asked, Ok(_) | Err(Failure::Refused(_))) {
            return asked;
        }
        let others = cluster.wire.book.others();
        let mut responses: FuturesUnordered<_> = others
            .iter()
            .map(|at| cluster.wire.ask(at, Question::Register, registration.clone(), PATIENCE))
            .collect();
        while let Some(response) = responses.next().await {
            if response.is_ok() {
                return response;
            }
        }
        asked
    }

    /// Writes a node into the metadata. Returns the offset behind it, and the node's replica of the metadata.
    pub(super) async fn register(&self, mut broker: BrokerInfo) -> Result<(i64, ReplicaId), Failure> {
        let judged = self.metadata().peer(broker.id).cloned();
        self.check_claim(&broker).await?;
        let turn = self.turn().await.map_err(unreachable)?;
        let image = self.metadata();
        if image.peer(broker.id) != judged.as_ref() {
            return Err(unreachable("the node's registration has changed meanwhile"));
        }
        let directory = broker.peer.as_ref().map(|peer| peer.directory);
        if directory.is_some_and(|directory| image.gone.contains_key(&directory)) {
            return Err(Failure::Refused(cannot_return(broker.id)));
        }
        let replaced = judged.filter(|known| Some(known.directory) != directory);
        if replaced.is_some() || !image.brokers.contains_key(&broker.id) {
            let living = image.brokers.values().filter(|it| it.id != broker.id && self.is_alive(it.id));
            if let Some(why) = living.filter_map(|other| misleads_clients(&broker, other)).next() {
                return Err(Failure::Refused(why));
            }
        }
        if let Some(replaced) = replaced {
            return self.replace_directory(&turn, broker, &replaced).await;
        }
        let mut records = self.forget_former_addresses(&image);
        if image.cluster_id.is_empty() {
            let id = u128::from((self.options.entropy)()) << 64 | u128::from((self.options.entropy)());
            let id = self.options.cluster_id.clone().unwrap_or_else(|| kafka_uuid(Uuid::from_u128(id)));
            records.push(MetadataRecord::Cluster { id });
        }
        let known = image.brokers.get(&broker.id).and_then(|known| known.peer.as_ref());
        let mut replica = self.metadata.replica();
        if let Some(peer) = &mut broker.peer {
            if peer.replica == NO_REPLICA {
                peer.replica =
                    known.map_or_else(|| self.next_metadata_replica(&image, &peer.address), |it| it.replica);
            }
            replica = peer.replica;
        }
        let own = self.options.broker.id;
        if broker.id == own && self.metadata.is_alone() && image.brokers.keys().all(|id| *id == own) {
            // as long as it has no others, earlier versions of the program can read its metadata
            broker.peer = None;
        } else if broker.id != own
            && let Some(this) = image.brokers.get(&own).filter(|this| this.peer.is_none())
        {
            records.push(MetadataRecord::Broker(BrokerInfo { peer: self.own_peer(), ..(*this).clone() }));
        }
        records.push(MetadataRecord::Broker(broker));
        let image = self.controller.commit(&turn, &records).await.map_err(unreachable)?;
        Ok((image.next_offset, replica))
    }

    /// How other nodes know this one.
    fn own_peer(&self) -> Option<PeerInfo> {
        let Hello { address, replica, directory, .. } = self.cluster.as_ref()?.wire.book.own();
        Some(PeerInfo { address, replica, directory })
    }

    /// The replica of the metadata for a node that has none: that of a founder who comes late, or a new one.
    pub(crate) fn next_metadata_replica(&self, image: &MetadataImage, address: &str) -> ReplicaId {
        let founders =
            self.cluster.as_ref().map(|cluster| cluster.wire.book.own().founders).unwrap_or_default();
        let taken: Vec<u64> =
            image.brokers.values().filter_map(|broker| Some(broker.peer.as_ref()?.replica.0)).collect();
        let members = self.metadata.members();
        let place = founders.iter().position(|founder| founder == address).map(|place| place as u64 + 1);
        let gone: Vec<u64> = image.gone.values().map(|gone| gone.replica.0).collect();
        let is_used = |id: &u64| taken.contains(id) || *id == self.metadata.replica().0 || gone.contains(id);
        let late = place.filter(|place| members.contains(place) && !is_used(place));
        let all = members.into_iter().chain(taken).chain(gone).chain([self.metadata.replica().0]);
        let last = all.max().unwrap_or(0);
        ReplicaId(late.unwrap_or(last + 1))
    }
}
