//! Reconfigures each Raft group to match its replica assignment.
//!
//! ```text
//!  controller         commits a topic record that lists joining and leaving replicas
//!  target nodes       create the new replicas, which wait for the leader's entries and never initialize a Raft group
//!  partition leader   adds them as learners -> they catch up -> one membership change promotes them and removes the leaving
//!                     replicas -> reports to the controller, which completes the reassignment -> nodes delete the old replicas
//! ```
//! A leader that is being removed transfers leadership first. Each step is derived from the current and the target membership, so a
//! new leader can resume where the previous one stopped, even in the middle of a change.
//!
//! The `admission` submodule delays a new replica until its node has room for it. The `safety` submodule checks that a
//! change does not remove a partition's last intact replica. The `voters` submodule chooses the members of the metadata quorum.

mod admission;
mod safety;
mod voters;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_util::future::join_all;
use log_store::{EntryHead, LeaderEpoch, ReplicaId, Threshold};
use openraft::{ChangeMembers, EmptyNode, async_runtime::WatchReceiver};
use tokio::time::Instant;
use uuid::Uuid;

use self::admission::Admission;
use super::elections::Elections;
use crate::{
    NodeId, Partition, ReplicationError,
    context::NodeContext,
    controller::{Controller, client::ControllerClient},
    lock,
    membership::{Membership, room::NEGLIGIBLE_BYTES},
    metadata::{MetadataImage, MetadataRecord, TopicInfo, UndeleteStage},
    partition::RaftHandle,
    peers::{NodeRequest, TIMEOUT},
    tasks,
};

/// Maximum concurrent membership changes per node.
const MAX_CONCURRENT_CHANGES: Threshold<usize> = Threshold::new("concurrent membership changes", 2..=16);

/// If a membership change takes longer than this, it gives up its slot so that another Raft group can proceed. The
/// change is retried later.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a Raft group waits after a step that failed or was postponed.
const RETRY_DELAY: Duration = Duration::from_millis(400);

/// A Raft group's current membership, as seen by its leader.
#[derive(Clone, Debug)]
struct Members {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// The group is in joint consensus, left unfinished by an earlier leader.
    is_joint: bool,
    /// The leader's own replica ID.
    own: u64,
    /// Replicas that have everything that was committed at the previous check.
    up_to_date: BTreeSet<u64>,
    /// Replicas on nodes that are down. If the partition is idle, such a replica misses no entries, so it also remains
    /// in `up_to_date`.
    offline: BTreeSet<u64>,
    /// Replicas on nodes that should not be given leadership.
    unfit: BTreeSet<u64>,
}

/// A Raft group's target membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct TargetMembers {
    voters: BTreeSet<u64>,
    learners: BTreeSet<u64>,
    /// Whether a replica on a node that is down becomes a voter with the others, as it would in a new topic.
    promotes_offline: bool,
}

/// The next step of a reconfiguration.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Step {
    /// The membership matches the target.
    Done,
    /// New replicas are still catching up.
    Wait,
    Change(ChangeMembers<u64, EmptyNode>),
    /// The leader is being removed: transfer leadership to this replica, which finishes the change.
    TransferLeadership(u64),
}

impl Members {
    fn is_ready(&self, replica: &u64) -> bool {
        self.up_to_date.contains(replica) && !self.offline.contains(replica)
    }

    /// The next step from this membership toward `wanted`.
    fn step(&self, wanted: &TargetMembers) -> Step {
        if self.is_joint {
            // An empty change makes openraft finish the joint one.
            return Step::Change(ChangeMembers::AddVoterIds(BTreeSet::new()));
        }

        let current = &self.voters | &self.learners;
        let target = &wanted.voters | &wanted.learners;
        let missing: BTreeMap<_, _> =
            target.difference(&current).map(|replica| (*replica, EmptyNode {})).collect();
        if !missing.is_empty() {
            return Step::Change(ChangeMembers::AddNodes(missing));
        }

        if self.voters == wanted.voters {
            let extra = &current - &target;
            return if extra.is_empty() {
                Step::Done
            } else {
                Step::Change(ChangeMembers::RemoveNodes(extra))
            };
        }

        // Wait until all new voters, and a majority of the target voters, are ready. Without that majority, the joint
        // configuration could not commit anything, not even its own rollback.
        let is_ready = |replica: &u64| self.is_ready(replica);
        let new_voters = &wanted.voters - &self.voters;
        let may_vote =
            |replica: &u64| is_ready(replica) || (wanted.promotes_offline && self.offline.contains(replica));
        if !new_voters.iter().all(may_vote) || !is_majority(&wanted.voters, is_ready) {
            return Step::Wait;
        }
        if wanted.voters.contains(&self.own) {
            return Step::Change(ChangeMembers::ReplaceAllVoters(wanted.voters.clone()));
        }

        if let Some(successor) = self.successors(wanted).min_by_key(|replica| self.unfit.contains(replica)) {
            return Step::TransferLeadership(successor);
        }
        // Promote a new replica first, because only a voter can take over as leader.
        match new_voters.first() {
            Some(replica) => Step::Change(ChangeMembers::AddVoterIds([*replica].into())),
            None => Step::Wait,
        }
    }

    /// The voters that stay, and are ready to take over as leader.
    fn successors<'a>(&'a self, wanted: &'a TargetMembers) -> impl Iterator<Item = u64> {
        wanted.voters.intersection(&self.voters).copied().filter(|replica| self.is_ready(replica))
    }
}

/// A `Step` that takes a while, and so runs in a task of its own.
#[derive(Debug)]
enum Action {
    Change(ChangeMembers<u64, EmptyNode>),
    TransferLeadership(ReplicaId),
}

/// Whether a Raft group has reached its target membership.
pub(crate) enum Convergence {
    /// The target membership is committed.
    Complete { voters: BTreeSet<u64> },
    /// A step is running, or has to wait. The next check continues.
    Pending,
}

fn is_majority(voters: &BTreeSet<u64>, counts: impl Fn(&u64) -> bool) -> bool {
    2 * voters.iter().filter(|voter| counts(voter)).count() > voters.len()
}

/// The state of the metadata quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quorum {
    pub epoch: LeaderEpoch,
    /// Offset after the last committed record.
    pub high_watermark: i64,
    /// One replica per node.
    pub replicas: Vec<QuorumReplica>,
}

/// A metadata replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumReplica {
    pub node: NodeId,
    /// The ID of the node's data directory.
    pub directory: Uuid,
    /// Whether the replica is a voter. It is not until its promotion is committed.
    pub votes: bool,
    /// The log end offset, or -1 if unknown.
    pub log_end: i64,
}

/// A completed reassignment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Settled {
    pub(crate) topic: Uuid,
    pub(crate) partition: i32,
    /// The voters of the partition's Raft group.
    pub(crate) voters: BTreeSet<u64>,
}

/// Encodes completed reassignments. They were checked against a metadata image, and `as_of` is that image's next
/// offset. `as_of` is encoded as an extra entry with a nil topic ID.
pub(crate) fn report(mut settled: Vec<Settled>, as_of: i64) -> Bytes {
    settled.push(Settled {
        topic: Uuid::nil(),
        partition: -1,
        voters: BTreeSet::from([as_of.unsigned_abs()]),
    });
    put_settled(&settled)
}

fn put_settled(settled: &[Settled]) -> Bytes {
    let mut out = BytesMut::new();
    for Settled { topic, partition, voters } in settled {
        out.put_slice(topic.as_bytes());
        out.put_i32(*partition);
        out.put_u32(voters.len() as u32);
        for voter in voters {
            out.put_u64(*voter);
        }
    }
    out.freeze()
}

fn get_settled(mut bytes: Bytes) -> std::io::Result<Vec<Settled>> {
    let mut settled = Vec::new();
    while !bytes.is_empty() {
        let topic = Uuid::from_u128(bytes.try_get_u128()?);
        let partition = bytes.try_get_i32()?;
        let voter_count = bytes.try_get_u32()?;
        let voters = (0..voter_count).map(|_| bytes.try_get_u64()).collect::<Result<_, _>>()?;
        settled.push(Settled { topic, partition, voters });
    }
    Ok(settled)
}

/// Builds a topic record that marks reassignments as complete. `groups` holds the Raft voters reported for each
/// partition. A partition's reassignment is complete if those voters match its current target replicas.
fn settled_record(image: &MetadataImage, topic: Uuid, groups: &[&Settled]) -> Option<MetadataRecord> {
    let topic = image.topics_by_id.get(&topic)?;
    let mut settled = (**topic).clone();
    for Settled { partition, voters, .. } in groups {
        let wanted: BTreeSet<u64> = topic.wanted(*partition).map(|replica| replica.0).collect();
        if *voters == wanted {
            complete_move(&mut settled, usize::try_from(*partition).ok()?);
        }
    }

    settled.moves.replacements.retain(|replica| settled.moves.joining.contains(replica));
    (settled != **topic).then_some(MetadataRecord::Topic(settled))
}

/// Removes a partition's leaving replicas, and makes its joining replicas ordinary ones.
fn complete_move(topic: &mut TopicInfo, index: usize) {
    let moves = &mut topic.moves;
    let nodes = std::mem::take(&mut topic.partitions[index]);
    let replicas = std::mem::take(&mut topic.replicas[index]);

    for (node, replica) in nodes.into_iter().zip(replicas) {
        moves.joining.remove(&replica);
        let has_left = moves.leaving.remove(&replica);
        if has_left {
            moves.added.remove(&replica);
            continue;
        }

        // The Raft group now exists, so a replica that is created late must not initialize a second group. Replicas
        // in `added` wait for the leader instead, so put all replicas there.
        moves.added.insert(replica);
        topic.partitions[index].push(node);
        topic.replicas[index].push(replica);
    }
}

/// Changes the voters and learners of the Raft groups that this node leads.
pub(crate) struct Reconfiguration {
    context: Arc<NodeContext>,
    membership: Arc<Membership>,
    controller: Arc<Controller>,
    controller_client: Arc<ControllerClient>,
    elections: Arc<Elections>,
    admission: Arc<Admission>,
    /// Raft groups with a membership change in progress on this node.
    groups: Mutex<HashSet<ReplicaId>>,
    /// When a step of these Raft groups last failed.
    failed: Mutex<HashMap<ReplicaId, Instant>>,
    /// When each local replica last passed a full scrub.
    verified: Mutex<HashMap<ReplicaId, Instant>>,
    /// On the controller: the nodes that have been down beyond `replica.absence.max.ms`.
    lost: Mutex<BTreeSet<NodeId>>,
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
            admission: Admission::new(membership),
            groups: Default::default(),
            failed: Default::default(),
            verified: Default::default(),
            lost: Default::default(),
        })
    }

    /// Records which nodes have been down for so long that they should leave the metadata quorum.
    pub(crate) fn set_lost_nodes(&self, nodes: BTreeSet<NodeId>) {
        *lock(&self.lost) = nodes;
    }

    /// On the leader: takes the next step toward the target membership. `committed` is the commit index at the previous
    /// check.
    fn reconfigure_group(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        committed: u64,
        wanted: impl FnOnce(&Members) -> TargetMembers,
    ) -> Convergence {
        let replica = partition.replica();
        // Skip a Raft group that has a membership change under way, because the change may not be in its log yet.
        if lock(&self.groups).contains(&replica) {
            return Convergence::Pending;
        }

        let Some(raft_handle) = partition.raft_handle() else { return Convergence::Pending };
        // Copy the metrics. While they are borrowed the Raft task cannot publish, and borrowing again would deadlock.
        let metrics = raft_handle.metrics().borrow_watched().clone();
        let members = self.members(partition, metrics.membership_config.membership(), committed);
        let wanted = wanted(&members);

        let action = match members.step(&wanted) {
            Step::Done => {
                // Until the new membership is committed, an election may still need the removed replicas. Report
                // completion only after that commit.
                let membership_index = metrics.membership_config.log_id().as_ref().map(|log_id| log_id.index);
                let commit_index = metrics.cluster_committed.as_ref().map(|log_id| log_id.index);
                if membership_index <= commit_index {
                    return Convergence::Complete { voters: members.voters };
                }
                return Convergence::Pending;
            }
            Step::Wait => return Convergence::Pending,
            Step::TransferLeadership(successor) => Action::TransferLeadership(ReplicaId(successor)),
            Step::Change(ChangeMembers::AddNodes(mut learners)) => {
                learners.retain(|learner, _| self.may_copy(partition, ReplicaId(*learner)));
                if learners.is_empty() {
                    return Convergence::Pending;
                }
                Action::Change(ChangeMembers::AddNodes(learners))
            }
            Step::Change(change) => Action::Change(change),
        };

        if !self.try_take_slot(replica) {
            return Convergence::Pending;
        }
        if replica == self.context.metadata.replica() {
            // Raft timers are off while there is a single voter. Enable them, or new voters would get no heartbeats and
            // time out.
            raft_handle.runtime_config().tick(true);
        }
        self.spawn_action(Arc::clone(partition), action, members, wanted);
        Convergence::Pending
    }

    /// A Raft group's members and their state. `committed` is the commit index at the previous check.
    fn members(
        &self,
        partition: &Partition,
        config: &openraft::Membership<u64, EmptyNode>,
        committed: u64,
    ) -> Members {
        let voters: BTreeSet<u64> = config.voter_ids().collect();
        let learners =
            config.nodes().map(|(member, _)| *member).filter(|member| !voters.contains(member)).collect();
        let mut members = Members {
            voters,
            learners,
            is_joint: config.get_joint_config().len() > 1,
            own: partition.replica().0,
            up_to_date: BTreeSet::new(),
            offline: BTreeSet::new(),
            unfit: BTreeSet::new(),
        };

        let progress = partition.progress().unwrap_or_default().match_indexes;
        for (replica, matched) in progress {
            if matched >= committed {
                members.up_to_date.insert(replica.0);
            }
            if replica == partition.replica() {
                continue;
            }

            let node = self.context.node_of_replica(partition, replica);
            if !node.is_some_and(|node| self.membership.is_alive(node)) {
                members.offline.insert(replica.0);
            }
            if !node.is_some_and(|node| self.membership.accepts_leadership(node)) {
                members.unfit.insert(replica.0);
            }
        }
        members
    }

    /// Registers a change of this replica's Raft group. Returns `false` if it has one already, if one has just failed, or
    /// if too many others have one.
    fn try_take_slot(&self, replica: ReplicaId) -> bool {
        if self.has_just_failed(replica) {
            return false;
        }

        let mut changing = lock(&self.groups);
        // A new node must join the metadata group before the other Raft groups can use it. The metadata group is
        // therefore exempt from the limit on concurrent changes.
        if changing.len() >= MAX_CONCURRENT_CHANGES.get() && replica != self.context.metadata.replica() {
            return false;
        }
        changing.insert(replica)
    }

    fn has_just_failed(&self, replica: ReplicaId) -> bool {
        let mut failed = lock(&self.failed);
        failed.retain(|_, at| at.elapsed() < RETRY_DELAY);
        failed.contains_key(&replica)
    }

    /// Runs `action` on the partition's runtime, and then frees the Raft group's slot.
    fn spawn_action(
        self: &Arc<Self>,
        partition: Arc<Partition>,
        action: Action,
        members: Members,
        wanted: TargetMembers,
    ) {
        let this = Arc::clone(self);
        let runtime = partition.lane().runtime().clone();
        runtime.spawn(tasks::boxed(async move {
            let replica = partition.replica();
            tracing::debug!(?partition, ?action, "changing Raft group membership");

            let Some(raft_handle) = partition.writable().await else {
                lock(&this.groups).remove(&replica);
                return;
            };
            let has_succeeded = match action {
                Action::TransferLeadership(preferred) => {
                    let candidates =
                        [preferred].into_iter().chain(members.successors(&wanted).map(ReplicaId)).collect();
                    if let Some(successor) = this.intact_successor(&partition, candidates).await {
                        this.elections.transfer_leadership(Arc::clone(&partition), successor).await;
                    }
                    !partition.is_leader()
                }
                Action::Change(change) => this.change_members(&partition, &raft_handle, change).await,
            };

            if !has_succeeded {
                lock(&this.failed).insert(replica, Instant::now());
            }
            lock(&this.groups).remove(&replica);
        }));
    }

    /// Changes a Raft group's members, if that is safe. Returns whether it did. If not, a later check tries again.
    async fn change_members(
        &self,
        partition: &Arc<Partition>,
        raft_handle: &RaftHandle,
        change: ChangeMembers<u64, EmptyNode>,
    ) -> bool {
        if let ChangeMembers::ReplaceAllVoters(voters) = &change
            && !self.is_safe_voter_set(partition, voters).await
        {
            tracing::debug!(
                ?partition,
                "postponing the voter change: most new voters are offline, or none is known to be intact"
            );
            return false;
        }

        // When a topic partition's voters are replaced, the former voters leave the Raft group immediately. After any
        // other change, and always in the metadata Raft group, former voters remain as learners.
        let retain = !matches!(change, ChangeMembers::ReplaceAllVoters(_))
            || partition.replica() == self.context.metadata.replica();
        // If no majority responds, the membership change hangs and occupies a slot that other Raft groups need. The
        // timeout prevents that.
        let reason =
            match tokio::time::timeout(CHANGE_TIMEOUT, raft_handle.change_membership(change, retain)).await {
                Ok(Ok(_)) => return true,
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no majority has agreed within {} s", CHANGE_TIMEOUT.as_secs()),
            };
        tracing::info!(?partition, "failed to change the Raft group's members; will retry: {reason}");
        false
    }

    /// Whether the leader may begin to send its log to a new replica, which it may not if that node's disk lacks the room.
    fn may_copy(&self, partition: &Partition, replica: ReplicaId) -> bool {
        let image = self.context.metadata();
        let topic = image.topics_by_id.get(&partition.topic_id());
        let is_joining = topic.is_some_and(|topic| topic.moves.joining.contains(&replica));
        if !is_joining || partition.size() <= NEGLIGIBLE_BYTES {
            return true;
        }

        // A node that is down cannot admit the replica, and the topic would take no writes until it is back.
        let node = self.context.node_of_replica(partition, replica);
        let is_down = !node.is_some_and(|node| self.membership.is_alive(node));
        (is_down && partition.is_being_undeleted()) || self.admission.admits(replica)
    }

    /// `Self::reconfigure_group` for a partition that is being reassigned.
    pub(crate) fn reconfigure_partition(
        self: &Arc<Self>,
        partition: &Arc<Partition>,
        topic: &TopicInfo,
        committed: u64,
    ) -> Convergence {
        let voters = topic.wanted(partition.index()).map(|replica| replica.0).collect();
        let promotes_offline = topic.undelete_stage() != UndeleteStage::Done;
        let target = TargetMembers { voters, learners: BTreeSet::new(), promotes_offline };
        if !partition.is_hibernating() {
            return self.reconfigure_group(partition, committed, |_| target);
        }

        // A hibernating leader has committed its whole log, and has no learners.
        if partition.voters() == target.voters {
            return Convergence::Complete { voters: target.voters };
        }

        // Take the step as soon as the leader is awake. It may hibernate again before the next check.
        let this = Arc::clone(self);
        let partition = Arc::clone(partition);
        tasks::spawn(async move {
            if let Some(_awake) = partition.writable().await {
                this.reconfigure_group(&partition, committed, |_| target);
            }
        });
        Convergence::Pending
    }

    /// Calls [`Reconfiguration::reconfigure_group`] for the metadata Raft group. Each node has a metadata replica, and
    /// up to five of these replicas are voters.
    pub(crate) fn reconfigure_metadata(self: &Arc<Self>, image: &MetadataImage, committed: u64) {
        self.reconfigure_group(&self.context.metadata, committed, |members| {
            let voters = voters::choose(image, members, &lock(&self.lost));
            let registered = image.brokers.keys().filter_map(|node| Some(image.peer(*node)?.replica.0));

            // Keep a decommissioned node as a learner until it has replicated the record of its removal.
            let awaits_removal_record = |learner: &u64| {
                let Some(gone) = image.gone.values().find(|gone| gone.replica.0 == *learner) else {
                    return false;
                };
                !image.brokers.contains_key(&gone.node)
                    && self.membership.is_alive(gone.node)
                    && !members.up_to_date.contains(learner)
            };
            let decommissioned = members.learners.iter().copied().filter(awaits_removal_record);

            let learners =
                registered.chain(decommissioned).filter(|replica| !voters.contains(replica)).collect();
            TargetMembers { voters, learners, promotes_offline: false }
        });
    }

    /// The metadata voters and each replica's log end offset; `None` unless this node is the active controller.
    pub(crate) fn quorum(&self) -> Option<Quorum> {
        let offsets = self.context.metadata.offsets().ok()?;
        if !self.membership.is_active_controller() {
            return None;
        }

        let image = self.context.metadata();
        let voters = self.context.metadata.established_voters();
        let log = self.context.metadata.log();
        let progress = self.context.metadata.progress().unwrap_or_default().match_indexes;
        let end_of = |replica: ReplicaId| {
            let (_, matched) = *progress.iter().find(|(member, _)| *member == replica)?;
            // The match index is 0 until the replica has answered this leader.
            if matched == 0 {
                return None;
            }

            // The replica's log end offset is the offset of the first entry that it lacks.
            let next = log.heads(matched + 1..matched + 2).ok()?.into_iter().next();
            Some(next.map_or(offsets.log_end, |head| match head {
                EntryHead::Control { offset, .. } => offset,
                EntryHead::Batch { header, .. } => header.base_offset,
            }))
        };

        let replicas = image.brokers.values().map(|broker| {
            let is_own = broker.id == self.context.node_id();
            let peer = broker.peer.as_ref();
            let replica = peer.map_or(self.context.metadata.replica(), |peer| peer.replica);
            QuorumReplica {
                node: broker.id,
                directory: peer.map_or(self.context.directory.meta().directory_id, |peer| peer.directory),
                votes: voters.contains(&replica.0),
                log_end: if is_own { offsets.log_end } else { end_of(replica).unwrap_or(-1) },
            }
        });
        let replicas = replicas.collect();
        Some(Quorum { epoch: offsets.epoch, high_watermark: offsets.high_watermark, replicas })
    }

    /// Reports completed reassignments to the controller. `as_of` identifies the metadata image that the reassignments
    /// were checked against: it is that image's next offset.
    pub(crate) async fn report_reassigned(&self, settled: Vec<(Arc<Partition>, BTreeSet<u64>)>, as_of: i64) {
        // Confirm leadership first: a deposed leader may have a stale voter set.
        let confirmed = settled.into_iter().map(|(partition, voters)| async move {
            partition.confirm_leadership().await.ok()?;
            (partition.voters() == voters).then(|| Settled {
                topic: partition.topic_id(),
                partition: partition.index(),
                voters,
            })
        });
        let settled = report(join_all(confirmed).await.into_iter().flatten().collect(), as_of);

        let result = if self.context.is_metadata_leader() {
            self.complete_reassignments(settled).await
        } else {
            self.controller_client
                .request_controller_with_retry(NodeRequest::Settled, settled, TIMEOUT)
                .await
                .map(drop)
        };
        if let Err(error) = result {
            tracing::debug!(%error, "failed to report completed reassignments; will retry");
        }
    }

    /// On the controller: marks reassignments complete, as reported by the partition leaders. A report is ignored if
    /// the topic has changed since the report was made. The partition may have been moved away meanwhile and be moving
    /// back, and the stale report would then remove the partition's only voters. Leaders report again at their next
    /// check.
    pub(crate) async fn complete_reassignments(&self, settled: Bytes) -> Result<(), ReplicationError> {
        let mut settled =
            get_settled(settled).map_err(|error| ReplicationError::Storage(error.to_string()))?;

        // `report` puts the metadata offset in an entry with a nil topic ID.
        let seen = self.context.metadata();
        let as_of = settled.iter().find(|entry| entry.topic.is_nil()).and_then(|entry| entry.voters.first());
        if as_of.is_some_and(|as_of| *as_of < seen.next_offset.unsigned_abs()) {
            return Ok(());
        }

        // Skip the topics that changed during the wait for the lock.
        let change_lock = self.controller.change_lock().await?;
        let image = self.context.metadata();
        settled.retain(|Settled { topic, .. }| {
            let both = seen.topics_by_id.get(topic).zip(image.topics_by_id.get(topic));
            both.is_some_and(|(seen, now)| Arc::ptr_eq(seen, now))
        });

        let mut topics: BTreeMap<Uuid, Vec<&Settled>> = BTreeMap::new();
        for group in &settled {
            topics.entry(group.topic).or_default().push(group);
        }
        let records: Vec<_> =
            topics.iter().filter_map(|(topic, groups)| settled_record(&image, *topic, groups)).collect();
        if !records.is_empty() {
            self.controller.commit_and_reconcile(&change_lock, &records).await?;
            let name = |Settled { topic, partition, .. }: &Settled| {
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
        /// The steps converge from any membership to any target. The leader is always a voter, replicas are promoted
        /// only when caught up, and an unfinished joint change is completed first.
        #[test]
        fn steps_converge_to_the_target(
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
            let wanted = TargetMembers { voters, ..TargetMembers::default() };
            let mut steps = 0;
            loop {
                steps += 1;
                prop_assert!(steps < 12, "{members:?} does not become {wanted:?}");
                prop_assert!(members.voters.contains(&members.own));
                match members.step(&wanted) {
                    Step::Done => break,
                    Step::Wait => members.up_to_date.extend(&members.learners),
                    Step::TransferLeadership(to) => members.own = to,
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

        /// A reassignment report is unchanged after encoding and decoding. Decoding arbitrary bytes does not panic.
        #[test]
        fn reassignment_reports_round_trip(
            settled in proptest::collection::vec((any::<u128>(), any::<i32>(), btree_set(any::<u64>(), 0..5)), 0..5),
            noise in proptest::collection::vec(any::<u8>(), 0..60),
        ) {
            let settled: Vec<Settled> =
                settled.into_iter().map(|(id, partition, voters)| Settled { topic: Uuid::from_u128(id), partition, voters }).collect();
            prop_assert_eq!(&get_settled(put_settled(&settled)).unwrap(), &settled);
            let _ = get_settled(noise.into());
        }
    }
}
