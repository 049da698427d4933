//! Brings the members of groups in line with the metadata.
//!
//! ```text
//!  metadata's leader    a topic's record names replicas that join and replicas that leave (`placement`)
//!  their nodes          create the new ones; these wait for the leader's entries and never begin a group themselves
//!  partition's leader   adds them as learners -> they have what is committed -> one change makes them voters and drops those that
//!                       leave -> tells the metadata's leader, which forgets the moves; the nodes then remove their replicas
//! ```
//! A leader that is to leave the group hands its lead to another member first. The leader works out each step from the group's
//! present members and the wanted ones. A new leader can therefore go on where the last one stopped, even in the middle of a change.
//!
//! `safety` protects the last intact replica, and `voters` chooses the metadata quorum.

mod safety;
mod voters;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::join_all;
use log_store::{EntryHead, ReplicaId};
use openraft::{ChangeMembers, EmptyNode, async_runtime::WatchReceiver};
use tokio::time::Instant;
use uuid::Uuid;

use super::elections::Elections;
use crate::{
    Partition, ReplicationError,
    context::NodeContext,
    lock,
    membership::Membership,
    metadata::{
        Gone, MetadataImage, MetadataRecord, controller::Controller, controller_client::ControllerClient,
    },
    peers::{PATIENCE, Question},
};

/// Most groups here whose members change at the same time.
const GROUPS_AT_ONCE: usize = 16;

/// How long a change may take before another group's comes first. It is tried again.
const CHANGE: Duration = Duration::from_secs(10);

/// What a group is, as its leader knows it.
#[derive(Clone, Debug)]
struct Members {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// An earlier leader began a change and did not end it.
    is_joint: bool,
    /// The leader.
    own: u64,
    /// Those that have what was committed a moment ago.
    up_to_date: BTreeSet<u64>,
    /// Those on nodes that do not respond. On an idle partition they stay up to date.
    offline: BTreeSet<u64>,
    /// Those on nodes that should not be given leadership.
    unfit: BTreeSet<u64>,
}

/// What a group should be.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Wanted {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
}

/// What a leader does next.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// The group is as it should be.
    Done,
    /// New replicas still get the records.
    Wait,
    Change(ChangeMembers<u64, EmptyNode>),
    /// The leader leaves: another replica has to do the rest.
    HandOver(u64),
}

impl Members {
    fn is_ready(&self, replica: &u64) -> bool {
        self.up_to_date.contains(replica) && !self.offline.contains(replica)
    }

    fn step(&self, wanted: &Wanted) -> Step {
        if self.is_joint {
            return Step::Change(ChangeMembers::AddVoterIds(BTreeSet::new()));
        }
        let all: BTreeSet<u64> = self.voters.union(&self.learners).copied().collect();
        let should = || wanted.voters.union(&wanted.learners);
        let missing: BTreeMap<_, _> =
            should().filter(|it| !all.contains(it)).map(|it| (*it, EmptyNode {})).collect();
        if !missing.is_empty() {
            return Step::Change(ChangeMembers::AddNodes(missing));
        }
        if self.voters == wanted.voters {
            let extra: BTreeSet<u64> =
                all.iter().copied().filter(|it| !should().any(|is| is == it)).collect();
            return match extra.is_empty() {
                true => Step::Done,
                false => Step::Change(ChangeMembers::RemoveNodes(extra)),
            };
        }
        let is_ready = |it: &u64| self.is_ready(it);
        let mut new = wanted.voters.difference(&self.voters).copied();
        // a joint configuration commits nothing without a majority of the wanted voters, not even its own reversal
        if !new.clone().all(|it| is_ready(&it)) || !is_majority(&wanted.voters, is_ready) {
            return Step::Wait;
        }
        if wanted.voters.contains(&self.own) {
            return Step::Change(ChangeMembers::ReplaceAllVoters(wanted.voters.clone()));
        }
        let heirs = wanted.voters.intersection(&self.voters).copied().filter(is_ready);
        match heirs.min_by_key(|it| self.unfit.contains(it)) {
            Some(heir) => Step::HandOver(heir),
            // only a voter can lead
            None => new.next().map_or(Step::Wait, |it| Step::Change(ChangeMembers::AddVoterIds([it].into()))),
        }
    }
}

fn is_majority(voters: &BTreeSet<u64>, counts: impl Fn(&u64) -> bool) -> bool {
    2 * voters.iter().filter(|voter| counts(voter)).count() > voters.len()
}

/// The replicas of the metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    /// The leader epoch.
    pub epoch: i32,
    /// Offset after the last committed record.
    pub high_watermark: i64,
    /// One on each node.
    pub replicas: Vec<QuorumReplica>,
}

/// A replica of the metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumReplica {
    /// Its node.
    pub node: i32,
    /// The node's data directory.
    pub directory: Uuid,
    /// Whether it votes.
    pub votes: bool,
    /// Offset after its last record; -1 if that is unknown.
    pub log_end: i64,
}

/// A partition whose group is as the metadata wants it, with its voters.
pub(crate) type Settled = (Uuid, i32, BTreeSet<u64>);

/// Reports groups that are as an image wants them; `as_of` is that image's next offset. It stands in an entry of no topic, which
/// earlier programs pass over.
pub(crate) fn report(mut settled: Vec<Settled>, as_of: i64) -> Bytes {
    settled.push((Uuid::nil(), -1, BTreeSet::from([as_of.unsigned_abs()])));
    put_settled(&settled)
}

fn put_settled(settled: &[Settled]) -> Bytes {
    let mut out = BytesMut::new();
    for (topic, partition, voters) in settled {
        out.put_slice(topic.as_bytes());
        out.put_i32(*partition);
        out.put_u32(voters.len() as u32);
        voters.iter().for_each(|voter| out.put_u64(*voter));
    }
    out.freeze()
}

fn get_settled(mut bytes: Bytes) -> std::io::Result<Vec<Settled>> {
    let mut settled = Vec::new();
    while !bytes.is_empty() {
        let (topic, partition) = (Uuid::from_u128(bytes.try_get_u128()?), bytes.try_get_i32()?);
        let voters = (0..bytes.try_get_u32()?).map(|_| Ok(bytes.try_get_u64()?));
        settled.push((topic, partition, voters.collect::<std::io::Result<_>>()?));
    }
    Ok(settled)
}

impl MetadataImage {
    /// The record of a topic without the moves of these partitions, as far as their groups are what is wanted now.
    fn settled(&self, topic: Uuid, groups: &[&Settled]) -> Option<MetadataRecord> {
        let topic = self.topics_by_id.get(&topic)?;
        let mut settled = (**topic).clone();
        for (_, partition, voters) in groups {
            let wanted: BTreeSet<u64> = topic.wanted(*partition).map(|it| it.0).collect();
            if *voters != wanted {
                continue;
            }
            let index = usize::try_from(*partition).ok()?;
            let moves = &mut settled.moves;
            let (nodes, replicas) = (&mut settled.partitions[index], &mut settled.replicas[index]);
            let stay: Vec<bool> = replicas.iter().map(|it| !moves.leaving.remove(it)).collect();
            let gone = replicas.iter().zip(&stay).filter(|(_, stays)| !**stays).map(|(it, _)| *it);
            gone.for_each(|it| {
                moves.added.remove(&it);
                moves.joining.remove(&it);
            });
            let mut stays = stay.iter();
            nodes.retain(|_| stays.next() == Some(&true));
            let mut stays = stay.iter();
            replicas.retain(|_| stays.next() == Some(&true));
            // the group is there: a replica whose node never had it must not begin another one
            moves.added.extend(&*replicas);
            replicas.iter().for_each(|it| _ = moves.joining.remove(it));
        }
        (settled != **topic).then_some(MetadataRecord::Topic(settled))
    }
}

/// Changes the voters and learners of the Raft groups that this node leads.
pub(crate) struct Reconfiguration {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    controller_client: Arc<ControllerClient>,
    elections: Arc<Elections>,
    /// Groups whose members this node is changing.
    groups: Mutex<HashSet<ReplicaId>>,
    /// When replicas here were last read through and found intact (`safety`).
    verified: Mutex<HashMap<ReplicaId, Instant>>,
    /// On the controller: the nodes that have been down beyond `replica.absence.max.ms`.
    lost: Mutex<BTreeSet<i32>>,
}

impl Reconfiguration {
    pub(crate) fn new(
        context: &Arc<NodeContext>,
        membership: &Arc<Membership>,
        controller: &Arc<Controller>,
        controller_client: &Arc<ControllerClient>,
        elections: &Arc<Elections>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            membership: Arc::clone(membership),
            controller: Arc::clone(controller),
            controller_client: Arc::clone(controller_client),
            elections: Arc::clone(elections),
            groups: Default::default(),
            verified: Default::default(),
            lost: Default::default(),
        })
    }

    /// Sets the nodes that have been down for too long to stay voters of the metadata.
    pub(crate) fn set_lost_nodes(&self, nodes: BTreeSet<i32>) {
        *lock(&self.lost) = nodes;
    }

    /// Takes the next step to bring the members of a group led here in line with what it should be. `committed` is the last entry
    /// that was committed at the look before. Returns the voters if nothing is left to do.
    fn tend(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        committed: u64,
        wanted: impl FnOnce(&Members) -> Wanted,
    ) -> Option<BTreeSet<u64>> {
        let replica = partition.replica();
        // a change that is under way may not be in the group's log yet
        if lock(&self.groups).contains(&replica) {
            return None;
        }
        let core = partition.core()?;
        let (members, is_committed) = {
            let metrics = core.metrics();
            let metrics = metrics.borrow_watched();
            let set_by = metrics.membership_config.log_id().as_ref().map(|log_id| log_id.index);
            let is_committed = set_by <= metrics.cluster_committed.as_ref().map(|log_id| log_id.index);
            let membership = metrics.membership_config.membership();
            let voters: BTreeSet<u64> = membership.voter_ids().collect();
            let learners = membership.nodes().map(|(id, _)| *id).filter(|it| !voters.contains(it)).collect();
            let progress = partition.progress().map(|(progress, _)| progress).unwrap_or_default();
            let up_to_date = progress.iter().filter(|(_, index)| *index >= committed).map(|(id, _)| id.0);
            let others = || progress.iter().map(|(id, _)| *id).filter(|id| *id != replica);
            let where_not = |holds: &dyn Fn(i32) -> bool| {
                others()
                    .filter(|id| !self.context.place_of(partition, *id).is_some_and(holds))
                    .map(|id| id.0)
                    .collect()
            };
            let members = Members {
                offline: where_not(&|node| self.membership.is_alive(node)),
                unfit: where_not(&|node| self.membership.accepts_leadership(node)),
                learners,
                is_joint: membership.get_joint_config().len() > 1,
                own: partition.replica().0,
                up_to_date: up_to_date.collect(),
                voters,
            };
            (members, is_committed)
        };
        let wanted = wanted(&members);
        let step = members.step(&wanted);
        let change = match step {
            // until then, those that leave may still be needed for an election
            Step::Done => return is_committed.then_some(members.voters),
            Step::Wait => return None,
            Step::HandOver(to) => Err(ReplicaId(to)),
            Step::Change(change) => Ok(change),
        };
        {
            let mut changing = lock(&self.groups);
            // nodes that come are needed by all other groups
            let has_room = changing.len() < GROUPS_AT_ONCE || replica == self.context.metadata.replica();
            if !has_room || !changing.insert(replica) {
                return None;
            }
        }
        if replica == self.context.metadata.replica() {
            // a leader that was alone sent no heartbeats, and the new voters would not wait for them
            core.runtime_config().tick(true);
        }
        let (partition, reconfiguration) = (Arc::clone(partition), Arc::clone(self));
        partition.lane().runtime().clone().spawn(async move {
            tracing::debug!(?partition, ?change, "the group's members change");
            match change {
                Err(heir) => {
                    let others = wanted.voters.iter().copied().filter(|it| members.voters.contains(it) && members.is_ready(it));
                    let heirs = [heir].into_iter().chain(others.map(ReplicaId)).collect();
                    if let Some(to) = reconfiguration.intact_heir(&partition, heirs).await {
                        reconfiguration.elections.hand_over(Arc::clone(&partition), to).await;
                    }
                }
                Ok(ChangeMembers::ReplaceAllVoters(voters))
                    if !reconfiguration.can_do_with(&partition, &voters).await =>
                {
                    tracing::debug!(
                        ?partition,
                        "the voters do not change yet: most of the new ones are offline, or none is known to be intact"
                    );
                }
                Ok(change) => {
                    // voters that are replaced leave the group at once, others stay until they are removed
                    let retain = !matches!(change, ChangeMembers::ReplaceAllVoters(_))
                        || replica == reconfiguration.context.metadata.replica();
                    // without a majority it would never end, and its place would be missing to other groups
                    let changed = tokio::time::timeout(CHANGE, core.change_membership(change, retain)).await;
                    let reason = match changed {
                        Ok(Ok(_)) => None,
                        Ok(Err(error)) => Some(error.to_string()),
                        Err(_) => Some(format!("no majority has agreed within {} s", CHANGE.as_secs())),
                    };
                    if let Some(reason) = reason {
                        tracing::info!(?partition, "failed to change the Raft group's members; will retry: {reason}");
                    }
                }
            }
            lock(&reconfiguration.groups).remove(&replica);
        });
        None
    }

    /// [`Reconfiguration::tend`] for a partition whose replicas come or go.
    pub(crate) fn tend_partition(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        wanted: impl Iterator<Item = ReplicaId>,
        committed: u64,
    ) -> Option<BTreeSet<u64>> {
        let voters = wanted.map(|it| it.0).collect();
        self.tend(partition, committed, |_| Wanted { voters, learners: BTreeSet::new() })
    }

    /// [`Reconfiguration::tend`] for the metadata: each node has a replica, and up to five of them vote.
    pub(crate) fn tend_metadata(self: &Arc<Self>, image: &MetadataImage, committed: u64) {
        self.tend(&self.context.metadata, committed, |members| {
            let gone = |replica: u64| image.gone.values().find(|gone| gone.replica.0 == replica);
            let voters = voters::choose(image, members, &lock(&self.lost));
            let others: Vec<u64> =
                image.brokers.keys().filter_map(|node| Some(image.peer(*node)?.replica.0)).collect();
            // a node that was taken out has to hear of it
            let hears = |it: &&u64| {
                let is_out = |gone: &&Gone| !image.brokers.contains_key(&gone.node);
                gone(**it).filter(is_out).is_some_and(|gone| self.membership.is_alive(gone.node))
                    && !members.up_to_date.contains(it)
            };
            let informed = members.learners.iter().filter(hears).copied();
            let learners = others.iter().copied().chain(informed).filter(|it| !voters.contains(it)).collect();
            Wanted { voters, learners }
        });
    }

    /// Who votes about the metadata, and how far each replica is; `None` unless this node is the active controller.
    pub(crate) fn quorum(&self) -> Option<Quorum> {
        let offsets =
            self.context.metadata.offsets().ok().filter(|_| self.membership.is_active_controller())?;
        let (image, voters, log) =
            (self.context.metadata(), self.context.metadata.voters(), self.context.metadata.log());
        let (progress, _) = self.context.metadata.progress().unwrap_or_default();
        let end_of = |replica: ReplicaId| {
            let has = progress.iter().find(|(id, _)| *id == replica).map(|(_, index)| *index)?;
            // the first entry that it lacks begins where its log ends
            let next = log.heads(has + 1..has + 2).ok()?.into_iter().next();
            Some(next.map_or(offsets.log_end, |head| match head {
                EntryHead::Control { offset, .. } => offset,
                EntryHead::Batch { header, .. } => header.base_offset,
            }))
        };
        let replicas = image.brokers.values().map(|broker| {
            let own = broker.id == self.context.node_id();
            let peer = broker.peer.as_ref();
            let replica = peer.map_or(self.context.metadata.replica(), |peer| peer.replica);
            QuorumReplica {
                node: broker.id,
                directory: peer.map_or(self.context.directory.meta().directory_id, |peer| peer.directory),
                votes: voters.contains(&replica.0),
                log_end: if own { offsets.log_end } else { end_of(replica).unwrap_or(-1) },
            }
        });
        let replicas = replicas.collect();
        Some(Quorum { epoch: offsets.epoch, high_watermark: offsets.high_watermark, replicas })
    }

    /// Has the leader of the metadata forget moves that are done according to the image that ends at `as_of`.
    pub(crate) async fn tell_settled(&self, settled: Vec<(Arc<Partition>, BTreeSet<u64>)>, as_of: i64) {
        // a leader that was replaced unawares does not know its group's voters
        let confirmed = settled.into_iter().map(|(partition, voters)| async move {
            partition.confirm_leadership().await.ok()?;
            (partition.voters() == voters).then(|| (partition.topic_id(), partition.index(), voters))
        });
        let settled = report(join_all(confirmed).await.into_iter().flatten().collect(), as_of);
        let told = match self.context.leads_metadata() {
            true => self.forget_moves(settled).await,
            false => self.controller_client.insist(Question::Settled, settled, PATIENCE).await.map(drop),
        };
        if let Err(error) = told {
            tracing::debug!(%error, "moves that are done are told again");
        }
    }

    /// Forgets moves that are done. A report counts only if its topic has not changed since it was made: the group may have moved on
    /// and be wanted back, and then its only voters would be removed. Leaders report again at their next look.
    pub(crate) async fn forget_moves(&self, settled: Bytes) -> Result<(), ReplicationError> {
        let mut settled =
            get_settled(settled).map_err(|error| ReplicationError::Storage(error.to_string()))?;
        let seen = self.context.metadata();
        let as_of = settled.iter().find(|(topic, ..)| topic.is_nil()).and_then(|(.., as_of)| as_of.first());
        if as_of.is_some_and(|as_of| *as_of < seen.next_offset.unsigned_abs()) {
            return Ok(());
        }
        let turn = self.controller.turn().await?;
        let image = self.context.metadata();
        settled.retain(|(topic, ..)| {
            let both = seen.topics_by_id.get(topic).zip(image.topics_by_id.get(topic));
            both.is_some_and(|(seen, now)| Arc::ptr_eq(seen, now))
        });
        let mut topics: BTreeMap<Uuid, Vec<&Settled>> = BTreeMap::new();
        settled.iter().for_each(|one| topics.entry(one.0).or_default().push(one));
        let records: Vec<_> =
            topics.iter().filter_map(|(topic, groups)| image.settled(*topic, groups)).collect();
        if !records.is_empty() {
            self.controller.make_so(&turn, &records).await?;
            let name = |(topic, partition, _): &Settled| {
                image.topics_by_id.get(topic).map(|topic| format!("{}-{partition}", topic.name))
            };
            self.context.note("replicas have moved", settled.iter().filter_map(name).collect());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::btree_set, prelude::*};

    use super::*;

    proptest! {
        /// From any group, the steps lead to any other one. Its leader is always a voter, and replicas vote only once they are up to
        /// date. A change that its leader did not end is ended first.
        #[test]
        fn steps_lead_to_what_is_wanted(
            before in btree_set(0..9_u64, 1..6),
            learners in btree_set(0..9_u64, 0..3),
            voters in btree_set(0..9_u64, 1..6),
            is_joint: bool,
            leader in any::<proptest::sample::Index>(),
        ) {
            let own = *leader.get(&before.iter().copied().collect::<Vec<_>>());
            let learners = learners.difference(&before).copied().collect();
            let (up_to_date, offline, unfit) = (before.clone(), BTreeSet::new(), BTreeSet::new());
            let mut members = Members { voters: before, learners, is_joint, own, up_to_date, offline, unfit };
            let wanted = Wanted { voters, learners: BTreeSet::new() };
            let mut steps = 0;
            loop {
                steps += 1;
                prop_assert!(steps < 12, "{members:?} does not become {wanted:?}");
                prop_assert!(members.voters.contains(&members.own));
                match members.step(&wanted) {
                    Step::Done => break,
                    Step::Wait => members.up_to_date.extend(&members.learners),
                    Step::HandOver(to) => members.own = to,
                    Step::Change(change) => {
                        prop_assert_eq!(members.is_joint, change == ChangeMembers::AddVoterIds(BTreeSet::new()));
                        members.is_joint = false;
                        match change {
                            ChangeMembers::AddVoterIds(new) => {
                                prop_assert!(new.is_subset(&members.up_to_date));
                                members.learners.retain(|it| !new.contains(it));
                                members.voters.extend(new);
                            }
                            ChangeMembers::AddNodes(new) => members.learners.extend(new.into_keys()),
                            ChangeMembers::RemoveNodes(gone) => members.learners.retain(|it| !gone.contains(it)),
                            ChangeMembers::ReplaceAllVoters(new) => {
                                prop_assert!(new.iter().all(|it| members.up_to_date.contains(it)
                                    || members.voters.contains(it)));
                                members.learners.retain(|it| !new.contains(it));
                                members.voters = new;
                            }
                            other => prop_assert!(false, "{other:?}"),
                        }
                    }
                }
            }
            prop_assert_eq!(&members.voters, &wanted.voters);
            prop_assert!(members.learners.is_empty());
        }

        /// What a leader tells arrives, and no bytes are too much.
        #[test]
        fn settled_groups_survive_the_wire(
            settled in proptest::collection::vec((any::<u128>(), any::<i32>(), btree_set(any::<u64>(), 0..5)), 0..5),
            noise in proptest::collection::vec(any::<u8>(), 0..60),
        ) {
            let settled: Vec<Settled> =
                settled.into_iter().map(|(id, partition, voters)| (Uuid::from_u128(id), partition, voters)).collect();
            prop_assert_eq!(&get_settled(put_settled(&settled)).unwrap(), &settled);
            let _ = get_settled(noise.into());
        }
    }
}
