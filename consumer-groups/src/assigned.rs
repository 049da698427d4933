//! Groups with server-side assignment: consumer groups (KIP-848) and share groups (KIP-932).
//!
//! ```text
//!  member or topic change ─> group epoch + 1 ─> a new target assignment for each member
//!  member heartbeat ─> the member revokes partitions outside its target and acknowledges that
//!                   ─> it gets the target epoch and the target partitions that have no other owner
//! ```
//! Share group members get their target assignment immediately, because several of them may read one
//! partition. `migration` lets classic protocol members join a consumer group, and `withheld` applies pauses.
//!
//! Invariant: in a consumer group no partition has two owners. A member owns its assigned partitions and those pending
//! revocation.

mod assignors;
mod migration;
mod stored;
#[cfg(test)]
mod tests;
mod types;
mod withheld;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet, VecDeque},
    sync::Arc,
};

pub use self::{
    assignors::Assignor,
    stored::{Member, Subscription},
    types::{
        Catalog, Description, Kind, MemberHeartbeat, MemberHeartbeatResponse, NoTopics, PartitionId, Rules,
        SizedTopic,
    },
};
use self::{
    stored::{Head, MatchedAt, Stored},
    withheld::Paused,
};
use crate::{
    GroupError, State,
    classic::GroupContext,
    deadlines::Deadline,
    request::{OffsetCommit, PartitionCommit, Rebalance, RebalanceCause},
    transactions::Partitions,
};

/// Member epoch in the heartbeat of a member that joins the group.
pub(crate) const JOIN_GROUP_EPOCH: i32 = 0;
/// Member epoch in the heartbeat of a member that leaves the group.
pub const LEAVE_GROUP_EPOCH: i32 = -1;
/// The member epoch that a static member sends in its heartbeat to leave the group temporarily. The member keeps its
/// partitions.
pub const STATIC_LEAVE_EPOCH: i32 = -2;
/// Minimum interval between evaluations of a member's subscription regex.
const MATCH_INTERVAL_MS: i64 = 10_000;

/// A consumer group or a share group.
#[derive(Debug)]
pub(crate) struct AssignedGroup {
    id: Arc<str>,
    head: Head,
    members: BTreeMap<Arc<str>, Member>,
    /// The partitions that have an owner.
    owned: HashSet<PartitionId>,
    paused: Paused,
    /// The topic metadata version at which the subscriptions were last resolved.
    catalog_version: Option<i64>,
    /// When the target assignment was last computed.
    assigned_ms: Option<i64>,
    rebalances: VecDeque<Rebalance>,
    stored: Stored,
}

impl AssignedGroup {
    pub(crate) fn new(id: Arc<str>, kind: Kind, now_ms: i64) -> Self {
        Self {
            id,
            head: Head { kind, epoch: 1, target_epoch: 1, topics: BTreeMap::new(), changed_ms: now_ms },
            members: BTreeMap::new(),
            owned: HashSet::new(),
            paused: Paused::default(),
            catalog_version: None,
            assigned_ms: None,
            rebalances: VecDeque::new(),
            stored: Stored::default(),
        }
    }

    /// Starts the timeouts of a group that was just loaded.
    pub(crate) fn loaded(&mut self, context: &mut GroupContext<'_>) {
        self.owned = self.members.values().flat_map(Member::owned).collect();
        for (id, member) in &self.members {
            self.restart_session(id, context);
            if !member.revoking.is_empty() {
                self.ensure_rebalance_timeout(id, context);
            }
        }
    }

    pub(crate) fn kind(&self) -> Kind {
        self.head.kind
    }

    pub(crate) fn members(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn member_ids(&self) -> impl Iterator<Item = &Arc<str>> {
        self.members.keys()
    }

    pub(crate) fn rebalances(&self) -> impl Iterator<Item = &Rebalance> {
        self.rebalances.iter()
    }

    pub(crate) fn state(&self) -> State {
        if self.members.is_empty() {
            return State::Empty;
        }

        let has_reached_target =
            |member: &Member| member.epoch == self.head.epoch && member.assigned.keys().eq(&member.target);
        match self.head.kind {
            Kind::Consumer if self.head.epoch > self.head.target_epoch => State::Assigning,
            Kind::Consumer if !self.members.values().all(has_reached_target) => State::Reconciling,
            Kind::Consumer | Kind::Share => State::Stable,
        }
    }

    pub(crate) fn describe(&self) -> Description {
        Description {
            state: self.state(),
            epoch: self.head.epoch,
            target_epoch: self.head.target_epoch,
            assignor: self.assignor(),
            members: self.members.clone(),
        }
    }

    pub(crate) fn is_subscribed_to(&self, topic: &str) -> bool {
        self.members
            .values()
            .map(|member| &member.subscription)
            .any(|subscription| subscription.names.contains(topic) || subscription.matched.contains(topic))
    }

    /// May repeat a topic.
    pub(crate) fn subscribed_topics(&self) -> impl Iterator<Item = &String> {
        self.members.values().flat_map(|member| member.subscription.names.union(&member.subscription.matched))
    }

    /// When the group became empty; `None` if it has members.
    pub(crate) fn empty_since_ms(&self) -> Option<i64> {
        self.members.is_empty().then_some(self.head.changed_ms)
    }

    /// Returns the member's subscription regex if it is due to be matched against the topics again.
    pub(crate) fn pattern_to_match(&self, id: &str, version: i64, now_ms: i64) -> Option<String> {
        let member = self.members.get(id)?;
        if let Some(last) = member.matched_at {
            let is_due =
                last.catalog_version != version && (now_ms - last.time_ms).abs() >= MATCH_INTERVAL_MS;
            if !is_due {
                return None;
            }
        }
        member.subscription.pattern.clone()
    }

    pub(crate) fn heartbeat(
        &mut self,
        mut heartbeat: MemberHeartbeat,
        context: &mut GroupContext<'_>,
    ) -> Result<MemberHeartbeatResponse, GroupError> {
        if heartbeat.epoch < 0 {
            self.leave(&heartbeat, context)?;
            return Ok(MemberHeartbeatResponse { epoch: heartbeat.epoch, interval_ms: 0, assignment: None });
        }

        let id = Arc::clone(&heartbeat.member_id);
        let instance = heartbeat.instance_id.as_deref();
        let is_joining = heartbeat.epoch == JOIN_GROUP_EPOCH;
        if is_joining {
            self.check_instance_released(&id, instance)?;
            self.admit(&id, instance, context)?;
            self.edit(&id).classic = None;
        } else {
            self.member(&id, instance)?.check_epoch(&heartbeat)?;
        }

        let is_full = self.is_full_heartbeat(&heartbeat);
        let owned = heartbeat.owned.take();
        self.update(heartbeat, context);
        let is_changed = self.reconcile(&id, owned.as_ref(), context);

        let member = &self.members[&id];
        let sends_assignment = is_full || is_changed || is_joining;
        Ok(MemberHeartbeatResponse {
            epoch: member.epoch,
            interval_ms: self.rules(context).heartbeat_interval_ms,
            assignment: sends_assignment.then(|| member.assigned.keys().copied().collect()),
        })
    }

    /// Fails if another member still uses the instance ID. A classic member may be replaced without leaving first.
    fn check_instance_released(&self, id: &Arc<str>, instance: Option<&str>) -> Result<(), GroupError> {
        let Some(instance) = instance else { return Ok(()) };
        let Some((holder_id, holder)) = self.find_static_member(instance) else { return Ok(()) };

        if holder_id != id && holder.epoch != STATIC_LEAVE_EPOCH && !holder.is_classic() {
            return Err(GroupError::UnreleasedInstance);
        }
        Ok(())
    }

    /// A client that lost a response sends all fields in its next heartbeat. The response to such a full heartbeat
    /// must therefore repeat the assignment.
    fn is_full_heartbeat(&self, heartbeat: &MemberHeartbeat) -> bool {
        let has_subscription = heartbeat.names.is_some() || heartbeat.pattern.is_some();
        match self.head.kind {
            Kind::Share => has_subscription,
            Kind::Consumer => {
                has_subscription && heartbeat.owned.is_some() && heartbeat.rebalance_timeout_ms.is_some()
            }
        }
    }

    /// Validates an offset commit. An older member epoch is accepted for partitions that the member has owned since
    /// that epoch (KIP-1251), and for those whose offsets are `ignored`.
    pub(crate) fn check_commit(
        &self,
        commit: &OffsetCommit,
        ignored: &Partitions,
        in_transaction: bool,
    ) -> Result<(), GroupError> {
        if self.head.kind == Kind::Share {
            return Err(GroupError::OtherKind);
        }

        let generation = commit.generation;
        let is_anonymous = commit.member_id.is_empty() && commit.instance_id.is_none();
        let needs_no_member = self.members.is_empty() || (in_transaction && is_anonymous);
        if generation < 0 && needs_no_member {
            return Ok(());
        }

        let member = self.member(&commit.member_id, None)?;
        let knows_epochs = !member.is_classic() && !in_transaction;
        if knows_epochs && !commit.supports_group_not_found {
            return Err(GroupError::OldCommit);
        }

        if generation == member.epoch {
            return Ok(());
        }
        let is_still_owned = |offset: &PartitionCommit| {
            member.has_owned_since(PartitionId::new(offset.topic_id, offset.partition), generation)
                || offset.is_among(ignored)
        };
        if generation < member.epoch && commit.offsets.iter().all(is_still_owned) {
            return Ok(());
        }
        Err(if knows_epochs { GroupError::StaleEpoch } else { GroupError::IllegalGeneration { generation } })
    }

    /// Validates the member ID and epoch of an OffsetFetch request.
    pub(crate) fn check_fetch(&self, id: &str, epoch: i32) -> Result<(), GroupError> {
        if self.member(id, None)?.epoch == epoch { Ok(()) } else { Err(GroupError::StaleEpoch) }
    }

    /// Removes a member, and frees its partitions.
    pub(crate) fn remove_member(
        &mut self,
        id: &Arc<str>,
        cause: RebalanceCause,
        context: &mut GroupContext<'_>,
    ) {
        let Some(member) = self.take(id, context) else { return };
        for partition in member.owned() {
            self.owned.remove(&partition);
        }
        self.bump_epoch(cause, context);
    }

    fn leave(
        &mut self,
        heartbeat: &MemberHeartbeat,
        context: &mut GroupContext<'_>,
    ) -> Result<(), GroupError> {
        let id = &heartbeat.member_id;
        self.check_member(id, heartbeat.instance_id.as_deref())?;

        if heartbeat.epoch == STATIC_LEAVE_EPOCH {
            self.end_revocation(id, context);
            let member = self.edit(id);
            member.epoch = STATIC_LEAVE_EPOCH;
            member.previous_epoch = STATIC_LEAVE_EPOCH;
        } else {
            let cause = RebalanceCause::MemberLeft { member_id: Arc::clone(id), reason: None };
            self.remove_member(id, cause, context);
        }
        Ok(())
    }

    /// Adds a member unless its member ID is already in the group. A new static member replaces any member with the
    /// same instance ID.
    fn admit(
        &mut self,
        id: &Arc<str>,
        instance: Option<&str>,
        context: &mut GroupContext<'_>,
    ) -> Result<(), GroupError> {
        let holder = instance.and_then(|instance| self.find_static_member(instance));
        let holder_id = holder.map(|(holder_id, _)| Arc::clone(holder_id));
        if self.members.contains_key(id) {
            if holder_id.is_some_and(|holder_id| holder_id != *id) {
                return Err(GroupError::FencedInstance);
            }
            return Ok(());
        }

        let max_size = self.rules(context).max_size;
        if let Some(holder_id) = holder_id
            && let Some(former) = self.take(&holder_id, context)
        {
            *self.edit(id) = former;
            return Ok(());
        }
        if self.members.len() >= max_size {
            return Err(GroupError::GroupFull { max_size });
        }

        let cause = RebalanceCause::MemberJoined { member_id: Arc::clone(id), reason: None };
        self.bump_epoch(cause, context);
        *self.edit(id) = Member { instance_id: instance.map(str::to_owned), ..Member::default() };
        Ok(())
    }

    /// Updates a member with the fields present in its heartbeat.
    fn update(&mut self, heartbeat: MemberHeartbeat, context: &mut GroupContext<'_>) {
        let MemberHeartbeat {
            member_id, names, pattern, matched, assignor, rack, rebalance_timeout_ms, ..
        } = heartbeat;
        let subscribes = names.is_some() || pattern.is_some() || matched.is_some() || assignor.is_some();
        if !subscribes && rack.is_none() && rebalance_timeout_ms.is_none() {
            return;
        }

        let member = self.edit(&member_id);
        member.client_id = heartbeat.client_id;
        member.client_host = heartbeat.client_host;
        member.rack = rack.or(member.rack.take());
        member.rebalance_timeout_ms = rebalance_timeout_ms.unwrap_or(member.rebalance_timeout_ms);

        let is_joining = heartbeat.epoch == JOIN_GROUP_EPOCH;
        let mut subscription = if is_joining { Subscription::default() } else { member.subscription.clone() };
        subscription.names = names.unwrap_or(subscription.names);
        subscription.pattern = pattern.or(subscription.pattern).filter(|pattern| !pattern.is_empty());
        subscription.assignor = assignor.or(subscription.assignor);
        if let Some((catalog_version, topics)) = matched {
            member.matched_at = Some(MatchedAt { catalog_version, time_ms: context.now_ms });
            subscription.matched = topics;
        }
        let is_changed = subscription != member.subscription;
        member.subscription = subscription;

        // For a new member, `admit` has already bumped the group epoch.
        let is_new = member.epoch == JOIN_GROUP_EPOCH;
        if is_changed && !is_new {
            self.bump_epoch(RebalanceCause::MetadataChanged { member_id, reason: None }, context);
        }
    }

    /// Moves a member towards its target assignment. `reported` holds the partitions that the member says it owns, or
    /// is `None` if it has reported no change. Returns whether its assignment changed.
    fn reconcile(
        &mut self,
        id: &Arc<str>,
        reported: Option<&BTreeSet<PartitionId>>,
        context: &mut GroupContext<'_>,
    ) -> bool {
        self.restart_session(id, context);
        self.compute_targets_if_due(context);
        let target_epoch = self.head.target_epoch;

        // The member must first give up the partitions that it was told to revoke earlier.
        if !self.try_end_revocation(id, reported, context) {
            return false;
        }

        let member = &self.members[id];
        let loses_partitions = member.assigned.keys().any(|partition| !member.target.contains(partition));
        let gained: Vec<_> = self.free_for(member).collect();
        if !loses_partitions && gained.is_empty() && member.epoch == target_epoch {
            return false;
        }

        // It gets neither new partitions nor the target epoch until it has revoked those outside its target.
        let Member { assigned, revoking, target, .. } = self.edit(id);
        *revoking = assigned.extract_if(.., |partition, _| !target.contains(partition)).collect();
        if !self.try_end_revocation(id, reported, context) {
            return true;
        }

        self.owned.extend(&gained);
        let member = self.edit(id);
        member.assigned.extend(gained.iter().map(|&partition| (partition, target_epoch)));
        if member.epoch != target_epoch {
            member.previous_epoch = member.epoch;
            member.epoch = target_epoch;
        }
        loses_partitions || !gained.is_empty()
    }

    /// Ends a member's revocation and returns `true`, unless it still owns a partition that it must revoke. In that
    /// case, its rebalance timeout runs. A share group never waits for a revocation.
    fn try_end_revocation(
        &mut self,
        id: &Arc<str>,
        reported: Option<&BTreeSet<PartitionId>>,
        context: &mut GroupContext<'_>,
    ) -> bool {
        let still_owns =
            |partition: &PartitionId| reported.is_none_or(|reported| reported.contains(partition));
        if self.head.kind == Kind::Consumer && self.members[id].revoking.keys().any(still_owns) {
            self.ensure_rebalance_timeout(id, context);
            return false;
        }

        self.end_revocation(id, context);
        true
    }

    /// Returns the partitions of the member's target assignment that the member does not have yet. Omits partitions
    /// that another member still owns, except in a share group, where ownership does not matter.
    fn free_for<'a>(&'a self, member: &'a Member) -> impl Iterator<Item = PartitionId> + 'a {
        let lacking =
            member.target.iter().copied().filter(|partition| !member.assigned.contains_key(partition));
        lacking.filter(|partition| self.head.kind == Kind::Share || !self.owned.contains(partition))
    }

    /// Frees the partitions that a member was revoking.
    fn end_revocation(&mut self, id: &Arc<str>, context: &mut GroupContext<'_>) {
        context.deadlines.cancel(&self.revocation_deadline(id));
        if self.members[id].revoking.is_empty() {
            return;
        }

        let revoked = std::mem::take(&mut self.edit(id).revoking);
        for partition in revoked.keys() {
            self.owned.remove(partition);
        }
    }

    /// Recomputes the target assignment if the group, its topics or its pauses changed, and the assignment interval
    /// has elapsed (KIP-1263).
    fn compute_targets_if_due(&mut self, context: &mut GroupContext<'_>) {
        let catalog = context.catalog;
        let interval_ms = i64::from(self.rules(context).assignment_interval_ms);
        let catalog_version = Some(catalog.version());

        let is_too_early = self
            .assigned_ms
            .is_some_and(|assigned_ms| (0..interval_ms).contains(&(context.now_ms - assigned_ms)));
        let group_changed = self.head.epoch > self.head.target_epoch;
        let catalog_changed =
            self.catalog_version != catalog_version || self.paused.has_expired(context.now_ms);
        if is_too_early || !(group_changed || catalog_changed) {
            return;
        }
        self.catalog_version = catalog_version;

        let member_ids = self.ids_in_assignment_order();
        let subscriptions: Vec<_> =
            member_ids.iter().map(|id| self.members[id].subscription.resolve(catalog)).collect();
        let topics = subscriptions.iter().flatten().map(|(topic, count)| (*topic, *count)).collect();
        self.read_pauses(&topics, context);
        if !group_changed {
            if topics != self.head.topics {
                self.bump_epoch(RebalanceCause::TopicsChanged, context);
            } else if !self.targets_follow_pauses(&topics) {
                self.bump_epoch(RebalanceCause::PausesChanged, context);
            } else {
                // The catalog has changed only in what does not concern this group.
                return;
            }
        }

        let old_targets: Vec<_> = member_ids.iter().map(|id| &self.members[id].target).collect();
        let new_targets = self.assignor().assign(&subscriptions, &old_targets);
        for (id, mut target) in member_ids.iter().zip(new_targets) {
            target.retain(|partition| !self.paused.partitions.contains(partition));
            if self.members[id].target != target {
                self.edit(id).target = target;
            }
        }

        self.head.target_epoch = self.head.epoch;
        self.head.topics = topics;
        self.assigned_ms = Some(context.now_ms);
    }

    /// Static members come first, sorted by instance ID, so that one keeps its position when it restarts with a new
    /// member ID.
    fn ids_in_assignment_order(&self) -> Vec<Arc<str>> {
        let mut members: Vec<_> = self.members.iter().collect();
        members.sort_by_key(|(id, member)| {
            (member.instance_id.is_none(), member.instance_id.as_deref().unwrap_or(id))
        });
        members.into_iter().map(|(id, _)| Arc::clone(id)).collect()
    }

    /// The assignor that most members prefer.
    fn assignor(&self) -> Assignor {
        let votes = |wanted| {
            self.members.values().filter(|member| member.subscription.assignor == Some(wanted)).count()
        };
        match self.head.kind {
            Kind::Share => Assignor::Simple,
            Kind::Consumer if votes(Assignor::Range) > votes(Assignor::Uniform) => Assignor::Range,
            Kind::Consumer => Assignor::Uniform,
        }
    }

    fn bump_epoch(&mut self, cause: RebalanceCause, context: &GroupContext<'_>) {
        Rebalance { started_ms: context.now_ms, generation: self.head.epoch, cause }
            .append_to(&mut self.rebalances);

        self.head.epoch += 1;
        self.head.changed_ms = context.now_ms;
        if self.members.is_empty() {
            self.assigned_ms = None;
        }
    }

    /// Looks up a member. If an instance ID is given, it must be that member's.
    fn member(&self, id: &str, instance: Option<&str>) -> Result<&Member, GroupError> {
        let member = self.members.get(id);
        let Some(instance) = instance else { return member.ok_or(GroupError::UnknownMember) };

        match member {
            Some(member) if member.instance_id.as_deref() == Some(instance) => Ok(member),
            _ if self.find_static_member(instance).is_some() => Err(GroupError::FencedInstance),
            _ => Err(GroupError::UnknownMember),
        }
    }

    /// Fails unless the member exists and, if an instance ID is given, holds that ID.
    fn check_member(&self, id: &str, instance: Option<&str>) -> Result<(), GroupError> {
        self.member(id, instance).map(|_| ())
    }

    fn find_static_member(&self, instance: &str) -> Option<(&Arc<str>, &Member)> {
        self.members.iter().find(|(_, member)| member.instance_id.as_deref() == Some(instance))
    }

    /// Returns a member for modification, creating it if needed, and marks it to be persisted.
    fn edit(&mut self, id: &Arc<str>) -> &mut Member {
        self.stored.touch(id);
        self.members.entry(Arc::clone(id)).or_default()
    }

    /// Removes a member and cancels its timeouts.
    fn take(&mut self, id: &Arc<str>, context: &mut GroupContext<'_>) -> Option<Member> {
        context.deadlines.cancel(&self.session_deadline(id));
        context.deadlines.cancel(&self.revocation_deadline(id));
        self.stored.touch(id);
        self.members.remove(id)
    }

    fn rules(&self, context: &GroupContext<'_>) -> Rules {
        context.catalog.rules(&self.id, self.head.kind)
    }

    fn restart_session(&self, id: &Arc<str>, context: &mut GroupContext<'_>) {
        let classic_timeout_ms = self.members[id].classic.as_ref().map(|classic| classic.session_timeout_ms);
        let timeout_ms = classic_timeout_ms.unwrap_or_else(|| self.rules(context).session_timeout_ms);
        context.set_timeout(self.session_deadline(id), i64::from(timeout_ms));
    }

    /// Starts a member's rebalance timeout unless it is already running.
    fn ensure_rebalance_timeout(&self, id: &Arc<str>, context: &mut GroupContext<'_>) {
        if !context.deadlines.is_set(&self.revocation_deadline(id)) {
            context
                .set_timeout(self.revocation_deadline(id), i64::from(self.members[id].rebalance_timeout_ms));
        }
    }

    fn session_deadline(&self, id: &Arc<str>) -> Deadline {
        Deadline::Session { group_id: Arc::clone(&self.id), member_id: Arc::clone(id) }
    }

    fn revocation_deadline(&self, id: &Arc<str>) -> Deadline {
        Deadline::Revocation { group_id: Arc::clone(&self.id), member_id: Arc::clone(id) }
    }
}

impl Member {
    fn owned(&self) -> impl Iterator<Item = PartitionId> {
        self.assigned.keys().chain(self.revoking.keys()).copied()
    }

    /// Whether the member owns this partition, and was assigned it at `epoch` or earlier.
    fn has_owned_since(&self, partition: PartitionId, epoch: i32) -> bool {
        let assigned_epoch = self.assigned.get(&partition).or(self.revoking.get(&partition));
        assigned_epoch.is_some_and(|&assigned_epoch| assigned_epoch <= epoch)
    }

    /// Validates a heartbeat's member epoch. The response that carried the new epoch may have been lost, so the
    /// previous epoch is also accepted. In that case, a consumer group member must not own any partition outside its
    /// assignment.
    fn check_epoch(&self, heartbeat: &MemberHeartbeat) -> Result<(), GroupError> {
        if heartbeat.epoch == self.epoch {
            return Ok(());
        }
        if heartbeat.epoch != self.previous_epoch {
            return Err(GroupError::FencedEpoch);
        }
        if heartbeat.kind == Kind::Share {
            return Ok(());
        }

        match &heartbeat.owned {
            Some(owned) if owned.iter().all(|partition| self.assigned.contains_key(partition)) => Ok(()),
            _ => Err(GroupError::FencedEpoch),
        }
    }
}
