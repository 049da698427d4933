//! What a node hears of the others: whether they are there, whom they hear themselves, and what they lead.

use std::{
    collections::{BTreeMap, HashMap},
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::FutureExt;
use log_store::ReplicaId;
use tokio::time::Instant;

use super::{ClusterView, Membership, routing::Router};
use crate::{
    NodeFault, Partition,
    metadata::TopicInfo,
    partition::replicas::CHANGES_APART,
    peers::{Failure, PATIENCE, Question, unreachable},
    storage::background::Job,
    supervise,
};

/// How often a node asks another one for its pulse.
pub(crate) const PULSE: Duration = Duration::from_millis(100);
/// A node that was silent for so long counts as gone.
pub(crate) const GONE: Duration = Duration::from_millis(700);
// A heartbeat has these flags among the IDs of the nodes that its sender hears, where older versions ignore them.
/// The node wants no leadership: its disk is full, it stops, or it is on probation (`progress`).
const TAKES_NO_RECORDS: i32 = -1;
const DISK_IS_FULL: i32 = -2;
const DISK_IS_SLOW: i32 = -3;
/// Probation is its only reason to want no leadership.
const ONLY_ON_PROBATION: i32 = -4;
/// The flags of the faults that fail the cluster's health check.
const FAULTS: [(NodeFault, i32); 7] = [
    (NodeFault::FullDisk, DISK_IS_FULL),
    (NodeFault::StalledDisk, -5),
    (NodeFault::OfflineReplicas, -6),
    (NodeFault::UnclaimedFiles, -7),
    (NodeFault::MetadataLags, -8),
    (NodeFault::CutOff, -9),
    (NodeFault::RecoveredApart, -10),
];

/// A partition's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// Its node.
    pub node: i32,
    /// The leader epoch.
    pub epoch: i32,
    /// The nodes whose replicas are in sync with it, itself among them.
    pub in_sync: Vec<i32>,
}

/// What another node said last.
pub(super) struct Heard {
    /// When it last answered; `None` if it does not run.
    at: Option<Instant>,
    /// When it last answered before it refused connections.
    ended: Option<Instant>,
    address: Arc<str>,
    /// The nodes that it hears.
    hears: Vec<i32>,
    /// How far its clock is ahead of this node's.
    ahead_ms: i64,
    /// Its count of changes when it said what it leads.
    version: u64,
    leads: Leads,
}

/// The epoch of each replica that leads on a node, and which replicas are in sync with it.
type Leads = HashMap<ReplicaId, (i32, u32)>;

impl Heard {
    pub(crate) fn is_alive(&self) -> bool {
        self.at.is_some_and(|at| at.elapsed() < GONE)
    }
}

impl ClusterView {
    /// Readers exclude each other, so that code that locks twice hangs in every test, not only when a writer comes between.
    fn heard(&self) -> std::sync::MutexGuard<'_, HashMap<i32, Heard>> {
        crate::lock(&self.heard)
    }

    pub(crate) fn is_alive(&self, node: i32) -> bool {
        self.heard().get(&node).is_some_and(Heard::is_alive)
    }

    /// Whether a node was heard at any time since the start.
    pub(super) fn has_heard(&self, node: i32) -> bool {
        self.heard().contains_key(&node)
    }

    /// The addresses of the nodes that this one reaches directly, and that hear the node at `address`.
    pub(super) fn relays_to(&self, address: &str) -> Vec<Arc<str>> {
        let Some(target) = self.wire.book.node_at(address) else { return Vec::new() };
        let heard = self.heard();
        let relays =
            heard.iter().filter(|(node, it)| **node != target && it.is_alive() && it.hears.contains(&target));
        let mut relays: Vec<_> = relays.map(|(_, it)| Arc::clone(&it.address)).collect();
        drop(heard);
        relays.retain(|relay| self.wire.relay_of(relay).is_none());
        relays
    }
}

impl Membership {
    /// What others hear of this node. An empty heartbeat, as from a node that is starting, counts as none.
    pub(crate) fn pulse(&self) -> Bytes {
        if self.has_withdrawn() {
            return Bytes::new();
        }
        let mut out = BytesMut::with_capacity(32);
        out.put_i32(self.context.node_id());
        out.put_u64(self.context.replicas.changes().load(Ordering::Relaxed));
        out.put_i64((self.context.options.now)());
        let (is_full, progress) = (self.context.space.admit().is_err(), self.context.replicas.progress());
        let (cannot_lead, is_on_probation) = (is_full || self.is_leaving(), progress.is_on_probation());
        let flags = [
            (cannot_lead || is_on_probation).then_some(TAKES_NO_RECORDS),
            (is_on_probation && !cannot_lead).then_some(ONLY_ON_PROBATION),
            is_full.then_some(DISK_IS_FULL),
            progress.is_disk_slow().then_some(DISK_IS_SLOW),
        ];
        let has = |fault| self.cluster.as_ref().is_some_and(|it| it.liveness.has_fault(fault));
        let flags = flags.into_iter().chain(FAULTS.map(|(fault, flag)| has(fault).then_some(flag)));
        self.life_signs().into_iter().chain(flags.flatten()).for_each(|node| out.put_i32(node));
        out.freeze()
    }

    /// What this node leads: its count of changes, then replica, epoch and replicas in sync of each partition.
    pub(crate) fn leads(&self) -> Bytes {
        let mut out = BytesMut::new();
        // The count is read before the partitions: if one changes in between, the node sends the list again.
        out.put_u64(self.context.replicas.changes().load(Ordering::Relaxed));
        for partition in
            self.context.replicas.partitions().into_iter().chain([Arc::clone(&self.context.metadata)])
        {
            if let Ok(offsets) = partition.offsets()
                && !partition.is_stuck()
            {
                out.put_u64(partition.replica().0);
                out.put_i32(offsets.epoch);
                out.put_u32(partition.in_sync());
            }
        }
        out.freeze()
    }

    /// Asks a node for its pulse, and for what it leads if that has changed.
    async fn take_pulse(&self, cluster: &ClusterView, address: &Arc<str>) -> Result<(), Failure> {
        let asked = Instant::now();
        let answer = cluster
            .wire
            .ask(address, Question::Pulse, cluster.wire.promise(&self.context.replicas), GONE)
            .await;
        if answer == Err(Failure::Down) {
            let mut heard = cluster.heard();
            heard
                .values_mut()
                .filter(|heard| heard.address == *address)
                .for_each(|heard| heard.ended = heard.at.take().or(heard.ended));
        }
        let mut pulse = answer?;
        if asked.elapsed() > GONE {
            // this process stood still, and the answer is from before that
            return Ok(());
        }
        // a node that starts has no pulse yet
        let (Ok(node), Ok(version)) = (pulse.try_get_i32(), pulse.try_get_u64()) else { return Ok(()) };
        let ahead_ms = pulse.try_get_i64().unwrap_or(0) - (self.context.options.now)();
        let at = Some(Instant::now());
        let mut hears = Vec::with_capacity(pulse.len() / 4);
        while let Ok(node) = pulse.try_get_i32() {
            hears.push(node);
        }
        let heard = |cluster: &ClusterView, told: Option<(u64, Leads)>| {
            let mut heard = cluster.heard();
            let last = heard.entry(node).or_insert_with(|| Heard {
                at,
                ended: None,
                address: Arc::clone(address),
                hears: Vec::new(),
                ahead_ms,
                version: u64::MAX,
                leads: HashMap::new(),
            });
            (last.at, last.ahead_ms) = (at, ahead_ms);
            // it may have come back elsewhere
            last.address = Arc::clone(address);
            let was_full = last.hears.contains(&DISK_IS_FULL);
            last.hears.clone_from(&hears);
            if let Some((version, leads)) = told {
                if version.abs_diff(last.version) >= CHANGES_APART {
                    cluster.starts.fetch_add(1, Ordering::Relaxed);
                }
                (last.version, last.leads) = (version, leads);
                cluster.told.fetch_add(1, Ordering::Relaxed);
            }
            let version = last.version;
            if was_full != hears.contains(&DISK_IS_FULL) {
                let is_any_full = heard.values().any(|it| it.hears.contains(&DISK_IS_FULL));
                cluster.has_full_peers.store(is_any_full, Ordering::Relaxed);
            }
            version
        };
        // A node that was not heard counts again only once its leaders are known: they may have replaced those here.
        let is_known = cluster.heard().get(&node).is_some_and(|it| it.is_alive() || it.version == version);
        if is_known && heard(cluster, None) == version {
            return Ok(());
        }
        let mut told = cluster.wire.ask(address, Question::Leaders, Bytes::new(), PATIENCE).await?;
        let version = told.try_get_u64().map_err(unreachable)?;
        let mut leads = HashMap::with_capacity(told.len() / 16);
        while told.len() >= 16 {
            leads.insert(ReplicaId(told.get_u64()), (told.get_i32(), told.get_u32()));
        }
        heard(cluster, Some((version, leads)));
        Ok(())
    }

    /// Whether a node answers. This one always does.
    pub(crate) fn is_alive(&self, node: i32) -> bool {
        node == self.context.node_id() || self.cluster.as_ref().is_some_and(|cluster| cluster.is_alive(node))
    }

    /// How long ago a node's process ended. `None` if it runs, or its host is silent.
    pub(crate) fn ended_ago(&self, node: i32) -> Option<Duration> {
        Some(self.cluster.as_ref()?.heard().get(&node).filter(|it| it.at.is_none())?.ended?.elapsed())
    }

    /// Whether this node hears neither most nodes nor most voters of the metadata: the others may go on without it.
    pub(crate) fn is_cut_off(&self) -> bool {
        let image = self.context.metadata();
        let (heard, all) = self.heard_among(image.brokers.keys().copied());
        let hears_quorum = || {
            let voters = self.context.metadata.voters();
            let nodes = voters
                .iter()
                .filter_map(|voter| self.context.place_of(&self.context.metadata, ReplicaId(*voter)));
            2 * self.heard_among(nodes).0 > voters.len()
        };
        self.cluster.is_some() && 2 * heard <= all && !hears_quorum()
    }

    /// Whether a partition led here may have another leader by now: the nodes of its group that this one does not hear are a majority,
    /// one of them says that it leads in a later epoch, or this node has withdrawn.
    pub(crate) fn may_be_replaced(&self, partition: &Partition) -> bool {
        let Some(cluster) = self.cluster.as_ref().filter(|_| !partition.is_alone()) else { return false };
        let image = self.context.metadata();
        let topic = image.topics_by_id.get(&partition.topic_id());
        topic.is_some_and(|topic| {
            let (heard, all) = self.heard_among(topic.counted_nodes(partition.index()));
            let epoch = partition.offsets().map_or(i32::MAX, |offsets| offsets.epoch);
            let leads_later = |other: &Heard| {
                let mut led =
                    topic.replicas_of(partition.index()).iter().filter_map(|it| other.leads.get(it));
                led.any(|(led, _)| *led > epoch)
            };
            2 * heard < all || self.has_withdrawn() || cluster.heard().values().any(leads_later)
        })
    }

    /// How many of these nodes this one hears, itself among them, and how many they are.
    fn heard_among(&self, nodes: impl Iterator<Item = i32>) -> (usize, usize) {
        nodes.fold((0, 0), |(heard, all), node| (heard + usize::from(self.is_alive(node)), all + 1))
    }

    /// Whether another node may be given leadership: it responds, can connect to this one, and has not asked for none.
    pub(crate) fn accepts_leadership(&self, node: i32) -> bool {
        let own = self.context.node_id();
        self.is_willing_to_lead(node) && self.says(node, |hears| hears.contains(&own))
    }

    /// Whether another node responds, and has not asked for no leadership.
    pub(crate) fn is_willing_to_lead(&self, node: i32) -> bool {
        self.says(node, |hears| !hears.contains(&TAKES_NO_RECORDS))
    }

    /// Whether another node would accept leadership but for its probation.
    pub(crate) fn is_only_on_probation(&self, node: i32) -> bool {
        self.says(node, |hears| hears.contains(&ONLY_ON_PROBATION) && hears.contains(&self.context.node_id()))
    }

    /// The faults that another node reports.
    pub(crate) fn faults_of(&self, node: i32) -> Vec<NodeFault> {
        let reported = FAULTS.iter().filter(|(_, flag)| self.says(node, |hears| hears.contains(flag)));
        reported.map(|(fault, _)| *fault).collect()
    }

    /// Whether another node is alive, and `holds` for the IDs and flags of its last heartbeat.
    fn says(&self, node: i32, holds: impl FnOnce(&[i32]) -> bool) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.heard().get(&node).is_some_and(|it| it.is_alive() && holds(&it.hears))
    }

    /// Whether this node hears a majority of a partition's nodes, itself among them, and its links to them are not congested. Another leader
    /// would have no more bandwidth, and would truncate the records that were acknowledged with `acks=1`.
    pub(crate) fn reaches_majority(&self, partition: &Partition) -> bool {
        let image = self.context.metadata();
        let is_congested = |node| self.cluster.as_ref().is_some_and(|it| it.wire.is_congested(node));
        image.topics_by_id.get(&partition.topic_id()).is_some_and(|topic| {
            let nodes = || topic.counted_nodes(partition.index());
            2 * nodes().filter(|node| self.is_alive(*node) && !is_congested(*node)).count() > nodes().count()
        })
    }

    /// Whether the other voters of the metadata could commit without this one: a majority responds, with working disks and without congestion.
    pub(crate) fn other_voters_work(&self) -> bool {
        let (Some(cluster), voters) = (&self.cluster, self.context.metadata.voters()) else { return false };
        let nodes = voters
            .iter()
            .filter_map(|voter| self.context.place_of(&self.context.metadata, ReplicaId(*voter)));
        let works = |node: &i32| {
            self.says(*node, |hears| !hears.contains(&DISK_IS_SLOW)) && !cluster.wire.is_congested(*node)
        };
        2 * nodes.filter(works).count() > voters.len()
    }

    /// Whether another node says that it reaches no majority of these nodes. A leader replicates over the connections that it opens itself,
    /// so it does not help that the others reach it.
    pub(crate) fn is_isolated(&self, node: i32, nodes: &[i32]) -> bool {
        self.says(node, |hears| {
            2 * nodes.iter().filter(|it| **it == node || hears.contains(it)).count() <= nodes.len()
        })
    }

    /// Whether this node hears at least two others, and they hear other nodes but not it. A node that is starting hears nobody yet.
    pub(crate) fn is_unreachable(&self) -> bool {
        let (own, others) = (self.context.node_id(), self.life_signs());
        let hears_only_others = |hears: &[i32]| !hears.contains(&own) && hears.iter().any(|node| *node >= 0);
        others.len() >= 2 && others.iter().all(|it| self.says(*it, hears_only_others))
    }

    /// Whether at least two other nodes, and most of those that respond, say that their disks work.
    pub(crate) fn other_disks_work(&self) -> bool {
        let others = self.life_signs();
        let working =
            others.iter().filter(|it| self.says(**it, |hears| !hears.contains(&DISK_IS_SLOW))).count();
        working >= 2 && 2 * working > others.len()
    }

    /// Whether a partition's replicas that respond and have free space are no majority.
    pub(crate) fn needs_reserve(&self, partition: &Partition) -> bool {
        let image = self.context.metadata();
        let Some(topic) = image.topics_by_id.get(&partition.topic_id()) else { return false };
        let has_space = |node: &i32| match *node == self.context.node_id() {
            true => self.context.space.admit().is_ok(),
            false => self.says(*node, |hears| !hears.contains(&DISK_IS_FULL)),
        };
        let nodes = || topic.counted_nodes(partition.index());
        2 * nodes().filter(has_space).count() <= nodes().count()
    }

    /// Whether a leader has to reject records because a follower with a full disk would have to store them.
    pub(crate) fn followers_are_full(&self, partition: &Partition) -> bool {
        if partition.is_internal()
            || !self.cluster.as_ref().is_some_and(|it| it.has_full_peers.load(Ordering::Relaxed))
        {
            return false;
        }
        let image = self.context.metadata();
        let topic = image.topics_by_id.get(&partition.topic_id());
        let mut nodes = topic.into_iter().flat_map(|topic| topic.counted_nodes(partition.index()));
        nodes.any(|node| self.says(node, |hears| hears.contains(&DISK_IS_FULL)))
            && self.needs_reserve(partition)
    }

    /// The other nodes that this one hears, sorted.
    pub(crate) fn life_signs(&self) -> Vec<i32> {
        let Some(cluster) = &self.cluster else { return Vec::new() };
        let heard = cluster.heard();
        let mut living: Vec<_> =
            heard.iter().filter(|(_, it)| it.is_alive()).map(|(node, _)| *node).collect();
        living.sort_unstable();
        living
    }

    /// How far the clocks of most nodes are ahead of this one's.
    pub(crate) fn behind_ms(&self) -> i64 {
        let Some(cluster) = &self.cluster else { return 0 };
        let heard = cluster.heard();
        let others = heard.values().filter(|it| it.is_alive()).map(|it| it.ahead_ms);
        let mut ahead: Vec<i64> = others.chain([0]).collect();
        ahead.sort_unstable();
        ahead[(ahead.len() - 1) / 2]
    }

    /// The other nodes that this one hears, each with those that it hears. Changes whenever [`Membership::is_gone`] may.
    pub(crate) fn views(&self) -> BTreeMap<i32, Vec<i32>> {
        let Some(cluster) = &self.cluster else { return BTreeMap::new() };
        let heard = cluster.heard();
        let living = heard.iter().filter(|(_, it)| it.is_alive());
        living.map(|(node, it)| (*node, it.hears.clone())).collect()
    }

    /// Whether no majority of these nodes hears one of them. Those that this node does not hear itself are not asked.
    pub(crate) fn is_gone(&self, node: i32, nodes: &[i32]) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        let own = self.context.node_id();
        let heard = cluster.heard();
        let hears = |by: &&i32| {
            let by = **by;
            by == node
                || by == own && heard.get(&node).is_some_and(Heard::is_alive)
                || heard.get(&by).is_some_and(|it| it.is_alive() && it.hears.contains(&node))
        };
        node != own && 2 * nodes.iter().filter(hears).count() <= nodes.len()
    }

    /// Whether a node has said that this replica leads there, in this epoch or a later one.
    pub(crate) fn is_said_to_lead(&self, node: i32, replica: ReplicaId, epoch: i32) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        let heard = cluster.heard();
        let lead = heard.get(&node).and_then(|heard| heard.leads.get(&replica));
        lead.is_some_and(|(led, _)| *led >= epoch)
    }

    /// Changes whenever another leader of a partition, or other replicas in sync, may be known.
    pub(crate) fn leaders_version(&self) -> u64 {
        let told = self.cluster.as_ref().map_or(0, |cluster| cluster.told.load(Ordering::Relaxed));
        self.context.replicas.changes().load(Ordering::Relaxed).wrapping_add(told)
    }

    /// The leader of a partition. One that has failed is still named during the time of an election, so that clients retry.
    pub(crate) fn leader(&self, topic: &TopicInfo, partition: i32) -> Option<Leader> {
        let leader = self.last_leader(topic, partition)?;
        let down = self.down_nodes();
        let nodes = || topic.counted_nodes(partition);
        let has_quorum = || 2 * nodes().filter(|node| !down.contains(node)).count() > nodes().count();
        (down.is_empty() || !down.contains(&leader.node) && has_quorum()).then_some(leader)
    }

    fn last_leader(&self, topic: &TopicInfo, partition: i32) -> Option<Leader> {
        let here = self.context.replicas.partition(topic.id, partition);
        let nodes = topic.partitions.get(usize::try_from(partition).ok()?)?;
        // the leader's last check may be older than a replica that is being added
        let votes = |node: i32| {
            topic.is_settled()
                || topic.replica(partition, node).is_none_or(|it| !topic.moves.joining.contains(&it))
        };
        let among = |leader: i32, in_sync: u32| {
            let bits = nodes.iter().enumerate().filter(|(place, _)| in_sync >> place & 1 == 1);
            bits.map(|(_, node)| *node).filter(|node| *node == leader || votes(*node)).collect()
        };
        if let Some(here) = &here
            && let Ok(offsets) = here.offsets()
            && !self.may_be_replaced(here)
            && !here.is_stuck()
        {
            let in_sync = among(self.context.node_id(), here.in_sync());
            return Some(Leader { node: self.context.node_id(), epoch: offsets.epoch, in_sync });
        }
        let cluster = self.cluster.as_ref()?;
        let heard = cluster.heard();
        let told = nodes.iter().filter_map(|node| {
            let (epoch, in_sync) = heard.get(node)?.leads.get(&topic.replica(partition, *node)?)?;
            Some(Leader { node: *node, epoch: *epoch, in_sync: among(*node, *in_sync) })
        });
        let told = told.max_by_key(|leader| leader.epoch);
        drop(heard);
        // the replica here may have heard of a new leader sooner than the other node said so
        let seen =
            here.filter(|here| here.is_online()).and_then(|here| Some((here.replica(), here.leader()?)));
        match seen {
            Some((own, (replica, epoch))) if told.as_ref().is_none_or(|told| told.epoch < epoch) => {
                if cluster.liveness.is_leaderless(own) {
                    return None;
                }
                let node =
                    topic.node_of(partition, replica).filter(|node| *node != self.context.node_id())?;
                let in_sync = nodes
                    .iter()
                    .copied()
                    .filter(|it| *it == node || self.is_alive(*it) && votes(*it))
                    .collect();
                Some(Leader { node, epoch, in_sync })
            }
            _ => told,
        }
    }

    /// For a partition that is led here: about how many bytes of batches the replica on each other node lacks.
    pub(crate) fn bytes_behind(&self, topic: &TopicInfo, partition: &Partition) -> Vec<(i32, u64)> {
        if partition.is_alone() || partition.offsets().is_err() {
            return Vec::new();
        }
        let behind = partition.bytes_behind().into_iter();
        behind
            .filter_map(|(replica, bytes)| Some((topic.node_of(partition.index(), replica)?, bytes)))
            .collect()
    }

    /// Waits until every partition of these topics is served or its topic is deleted, but no longer than `patience`.
    pub(crate) async fn led(&self, topics: &[Arc<TopicInfo>], patience: Duration) {
        let all = async {
            for topic in topics {
                for partition in 0..i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX) {
                    // a follower here knows of a new leader before that one has committed its first entry
                    let serves = |Leader { node, epoch, .. }| {
                        node == self.context.node_id()
                            || topic
                                .replica(partition, node)
                                .is_some_and(|it| self.is_said_to_lead(node, it, epoch))
                    };
                    while !self.leader(topic, partition).is_some_and(serves)
                        && self.context.metadata().topics_by_id.contains_key(&topic.id)
                    {
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                }
            }
        };
        if tokio::time::timeout(patience, all).await.is_err() {
            tracing::warn!("partitions of new topics have no leader yet");
        }
    }
}

/// A task that ends with its owner.
struct AbortOnDrop(tokio::task::JoinHandle<()>);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Asks all other nodes for their pulse, as long as the node exists.
pub(crate) async fn take_pulses(membership: Weak<Membership>) {
    let mut asked: HashMap<Arc<str>, AbortOnDrop> = HashMap::new();
    loop {
        let others = match membership.upgrade() {
            Some(membership) => {
                let Some(cluster) = &membership.cluster else { return };
                // on the worker, so that a disk that stands still does not stop the thread that serves clients
                let (book, data) =
                    (Arc::clone(&cluster.wire.book), membership.context.options.data_dir.clone());
                let commits = membership.context.replicas.last_commits();
                membership
                    .context
                    .flusher
                    .files()
                    .add(Job::Run(Box::new(move |disk| book.promises.save(disk, &data, commits))));
                cluster.wire.book.others()
            }
            None => return,
        };
        asked.retain(|address, _| others.contains(address));
        for address in others {
            asked.entry(Arc::clone(&address)).or_insert_with(|| {
                let membership = Weak::clone(&membership);
                let run = move || take_pulses_of(Weak::clone(&membership), Arc::clone(&address));
                AbortOnDrop(tokio::spawn(supervise("heartbeats of a node", run)))
            });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

async fn take_pulses_of(membership: Weak<Membership>, address: Arc<str>) {
    let mut router = Router::new(Arc::clone(&address));
    while let Some(membership) = membership.upgrade() {
        if let Some(cluster) = &membership.cluster {
            let result = membership.take_pulse(cluster, &address).boxed().await;
            router.update(cluster, matches!(result, Ok(()) | Err(Failure::Refused(_))));
        }
        drop(membership);
        tokio::time::sleep(PULSE).await;
    }
}
