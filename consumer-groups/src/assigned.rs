//! Groups with server-side assignment: consumer groups (KIP-848) and share groups (KIP-932).
//!
//! ```text
//!  member or topic change ─> group epoch + 1 ─> a new target assignment for each member
//!  member heartbeat ─> the member revokes partitions outside its target and acknowledges that
//!                   ─> it gets the target epoch and the target partitions that have no other owner
//! ```
//! Share group members get their target assignment immediately, because several of them may read one
//! partition. `migration` lets classic protocol members join a consumer group.
//!
//! Invariant: in a consumer group no partition has two owners. A member owns its assigned partitions and those pending
//! revocation.

mod assignors;
mod migration;
mod stored;
#[cfg(test)]
mod tests;
mod types;

use std::{
    collections::{BTreeMap, BTreeSet, HashSet, VecDeque},
    sync::Arc,
};

use self::stored::{Head, Stored};
pub use self::{
    assignors::Assignor,
    stored::{Member, Subscription},
    types::{
        Caching, Catalog, Description, Kind, MemberHeartbeat, MemberHeartbeatResponse, NoTopics, PartitionId,
        Rules,
    },
};
use crate::{
    GroupError, State,
    classic::GroupContext,
    deadlines::Deadline,
    request::{OffsetCommit, Rebalance, RebalanceCause},
};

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
                self.start_rebalance_timeout(id, context);
            }
        }
    }

    pub(crate) fn kind(&self) -> Kind {
        self.head.kind
    }

    pub(crate) fn members(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn rebalances(&self) -> impl Iterator<Item = &Rebalance> {
        self.rebalances.iter()
    }

    pub(crate) fn state(&self) -> State {
        let is_settled = |it: &Member| it.epoch == self.head.epoch && it.assigned.keys().eq(&it.target);
        match self.head.kind {
            _ if self.members.is_empty() => State::Empty,
            Kind::Consumer if self.head.epoch > self.head.target_epoch => State::Assigning,
            Kind::Consumer if !self.members.values().all(is_settled) => State::Reconciling,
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
            .any(|it| it.subscription.names.contains(topic) || it.subscription.matched.contains(topic))
    }

    /// When the group became empty; `None` if it has members.
    pub(crate) fn empty_since_ms(&self) -> Option<i64> {
        self.members.is_empty().then_some(self.head.changed_ms)
    }

    /// Returns the member's subscription regex if it is due to be matched against the topics again.
    pub(crate) fn pattern_to_match(&self, id: &str, version: i64, now_ms: i64) -> Option<String> {
        let member = self.members.get(id)?;
        let is_due =
            |(seen, at_ms): (i64, i64)| seen != version && (now_ms - at_ms).abs() >= MATCH_INTERVAL_MS;
        member.subscription.pattern.clone().filter(|_| member.matched_at.is_none_or(is_due))
    }

    pub(crate) fn heartbeat(
        &mut self,
        mut heartbeat: MemberHeartbeat,
        context: &mut GroupContext<'_>,
    ) -> Result<MemberHeartbeatResponse, GroupError> {
        let id = Arc::clone(&heartbeat.member_id);
        if heartbeat.epoch < 0 {
            self.leave(&heartbeat, context)?;
            return Ok(MemberHeartbeatResponse { epoch: heartbeat.epoch, interval_ms: 0, assignment: None });
        }
        if heartbeat.epoch == 0 {
            let holder =
                heartbeat.instance_id.as_deref().and_then(|instance| self.find_static_member(instance));
            if holder.is_some_and(|(other, it)| {
                *other != id && it.epoch != STATIC_LEAVE_EPOCH && it.classic.is_none()
            }) {
                return Err(GroupError::UnreleasedInstance);
            }
            self.admit(&id, heartbeat.instance_id.as_deref(), context)?;
            self.edit(&id).classic = None;
        } else {
            self.member(&id, heartbeat.instance_id.as_deref())?.check_epoch(&heartbeat)?;
        }
        // A client that lost a response sends all fields in its next heartbeat. The response to such a full heartbeat
        // must therefore repeat the assignment.
        let is_full = (heartbeat.names.is_some() || heartbeat.pattern.is_some())
            && (self.head.kind == Kind::Share
                || heartbeat.owned.is_some() && heartbeat.rebalance_timeout_ms.is_some());
        let (epoch, owned) = (heartbeat.epoch, heartbeat.owned.take());
        self.update(heartbeat, context);
        let is_changed = self.advance(&id, owned.as_ref(), context);
        let member = &self.members[&id];
        Ok(MemberHeartbeatResponse {
            epoch: member.epoch,
            interval_ms: self.rules(context).heartbeat_interval_ms,
            assignment: (is_full || is_changed || epoch == 0)
                .then(|| member.assigned.keys().copied().collect()),
        })
    }

    /// Validates an offset commit. An older member epoch is accepted for partitions that the member has owned since
    /// that epoch (KIP-1251).
    pub(crate) fn check_commit(&self, commit: &OffsetCommit, in_transaction: bool) -> Result<(), GroupError> {
        if self.head.kind == Kind::Share {
            return Err(GroupError::OtherKind);
        }
        let generation = commit.generation;
        let is_anonymous = commit.member_id.is_empty() && commit.instance_id.is_none();
        if generation < 0 && (self.members.is_empty() || in_transaction && is_anonymous) {
            return Ok(());
        }
        let member = self.member(&commit.member_id, None)?;
        let knows_epochs = member.classic.is_none() && !in_transaction;
        if knows_epochs && !commit.supports_group_not_found {
            return Err(GroupError::OldCommit);
        }
        let owned_since_epoch = |id: PartitionId| {
            member.assigned.get(&id).or(member.revoking.get(&id)).is_some_and(|since| *since <= generation)
        };
        if generation == member.epoch
            || generation < member.epoch
                && commit.offsets.iter().all(|it| owned_since_epoch((it.topic_id, it.partition)))
        {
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
        member.owned().for_each(|partition| _ = self.owned.remove(&partition));
        self.bump_epoch(cause, context);
    }

    fn leave(
        &mut self,
        heartbeat: &MemberHeartbeat,
        context: &mut GroupContext<'_>,
    ) -> Result<(), GroupError> {
        let id = &heartbeat.member_id;
        self.member(id, heartbeat.instance_id.as_deref())?;
        if heartbeat.epoch == STATIC_LEAVE_EPOCH {
            self.end_revocation(id, context);
            let member = self.edit(id);
            (member.epoch, member.previous_epoch) = (STATIC_LEAVE_EPOCH, STATIC_LEAVE_EPOCH);
        } else {
            self.remove_member(
                id,
                RebalanceCause::MemberLeft { member_id: Arc::clone(id), reason: None },
                context,
            );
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
        let holder =
            instance.and_then(|instance| self.find_static_member(instance)).map(|(id, _)| Arc::clone(id));
        if self.members.contains_key(id) {
            return if holder.is_none_or(|holder| holder == *id) {
                Ok(())
            } else {
                Err(GroupError::FencedInstance)
            };
        }
        let max_size = self.rules(context).max_size;
        let member = match holder.and_then(|holder| self.take(&holder, context)) {
            Some(former) => former,
            None if self.members.len() >= max_size => return Err(GroupError::GroupFull { max_size }),
            None => {
                self.bump_epoch(
                    RebalanceCause::MemberJoined { member_id: Arc::clone(id), reason: None },
                    context,
                );
                Member { instance_id: instance.map(str::to_owned), ..Member::default() }
            }
        };
        *self.edit(id) = member;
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
        (member.client_id, member.client_host) = (heartbeat.client_id, heartbeat.client_host);
        member.rack = rack.or(member.rack.take());
        member.rebalance_timeout_ms = rebalance_timeout_ms.unwrap_or(member.rebalance_timeout_ms);
        let mut next =
            if heartbeat.epoch == 0 { Subscription::default() } else { member.subscription.clone() };
        next.names = names.unwrap_or(next.names);
        next.pattern = pattern.or(next.pattern).filter(|pattern| !pattern.is_empty());
        next.assignor = assignor.or(next.assignor);
        if let Some((version, topics)) = matched {
            (member.matched_at, next.matched) = (Some((version, context.now_ms)), topics);
        }
        let before = std::mem::replace(&mut member.subscription, next);
        // For a new member (epoch 0), `admit` has already bumped the group epoch.
        if before != member.subscription && member.epoch != 0 {
            self.bump_epoch(RebalanceCause::MetadataChanged { member_id, reason: None }, context);
        }
    }

    /// Reconciles a member with its target assignment. The parameter `has` holds the partitions that the member reports
    /// owning. Returns whether its assignment changed.
    fn advance(
        &mut self,
        id: &Arc<str>,
        has: Option<&BTreeSet<PartitionId>>,
        context: &mut GroupContext<'_>,
    ) -> bool {
        self.restart_session(id, context);
        self.compute_targets(context);
        let (is_shared, epoch) = (self.head.kind == Kind::Share, self.head.target_epoch);
        let still_has = |partition: &PartitionId| !is_shared && has.is_none_or(|has| has.contains(partition));
        if self.members[id].revoking.keys().any(still_has) {
            self.start_rebalance_timeout(id, context);
            return false;
        }
        self.end_revocation(id, context);
        let member = &self.members[id];
        let loses = member.assigned.keys().any(|it| !member.target.contains(it));
        let gains: Vec<_> = self.free_for(member).collect();
        if !loses && gains.is_empty() && member.epoch == epoch {
            return false;
        }
        let Member { assigned, revoking, target, .. } = self.edit(id);
        *revoking = assigned.extract_if(.., |it, _| !target.contains(it)).collect();
        if revoking.keys().any(still_has) {
            self.start_rebalance_timeout(id, context);
            return true;
        }
        self.end_revocation(id, context);
        self.owned.extend(&gains);
        let member = self.edit(id);
        member.assigned.extend(gains.iter().map(|it| (*it, epoch)));
        if member.epoch != epoch {
            member.previous_epoch = std::mem::replace(&mut member.epoch, epoch);
        }
        loses || !gains.is_empty()
    }

    /// Returns the partitions of the member's target assignment that the member does not have yet. Omits partitions
    /// that another member still owns, except in a share group, where ownership does not matter.
    fn free_for<'a>(&'a self, member: &'a Member) -> impl Iterator<Item = PartitionId> + 'a {
        let lacking = member.target.iter().copied().filter(|it| !member.assigned.contains_key(it));
        lacking.filter(|it| self.head.kind == Kind::Share || !self.owned.contains(it))
    }

    fn end_revocation(&mut self, id: &Arc<str>, context: &mut GroupContext<'_>) {
        context.deadlines.cancel(&self.revocation(id));
        if !self.members[id].revoking.is_empty() {
            std::mem::take(&mut self.edit(id).revoking).keys().for_each(|it| _ = self.owned.remove(it));
        }
    }

    /// Recomputes the target assignment if the group or its topics changed and the assignment interval has elapsed
    /// (KIP-1263).
    fn compute_targets(&mut self, context: &mut GroupContext<'_>) {
        let (catalog, interval_ms) = (context.catalog, self.rules(context).assignment_interval_ms);
        let is_outdated = self.head.epoch > self.head.target_epoch;
        let version = Some(catalog.version());
        let is_early =
            self.assigned_ms.is_some_and(|at_ms| (0..interval_ms.into()).contains(&(context.now_ms - at_ms)));
        if is_early || !is_outdated && self.catalog_version == version {
            return;
        }
        self.catalog_version = version;
        let topics_of =
            |it: &Member| it.subscription.topics().filter_map(|name| catalog.topic(name)).collect();
        // Sort by instance ID, so that a static member keeps its position when it restarts with a new member ID.
        let mut order: Vec<_> = self.members.iter().collect();
        order.sort_by_key(|(id, it)| (it.instance_id.is_none(), it.instance_id.as_deref().unwrap_or(id)));
        let order: Vec<Arc<str>> = order.into_iter().map(|(id, _)| Arc::clone(id)).collect();
        let subscriptions: Vec<BTreeMap<_, _>> =
            order.iter().map(|id| &self.members[id]).map(topics_of).collect();
        let topics = subscriptions.iter().flatten().map(|(topic, count)| (*topic, *count)).collect();
        if !is_outdated {
            if topics == self.head.topics {
                return;
            }
            self.bump_epoch(RebalanceCause::TopicsChanged, context);
        }
        let before: Vec<_> = order.iter().map(|id| &self.members[id].target).collect();
        let targets = self.assignor().assign(&subscriptions, &before);
        for (id, target) in order.iter().zip(targets) {
            if self.members[id].target != target {
                self.edit(id).target = target;
            }
        }
        (self.head.target_epoch, self.head.topics, self.assigned_ms) =
            (self.head.epoch, topics, Some(context.now_ms));
    }

    /// The assignor that most members prefer.
    fn assignor(&self) -> Assignor {
        let votes =
            |wanted| self.members.values().filter(|it| it.subscription.assignor == Some(wanted)).count();
        match self.head.kind {
            Kind::Share => Assignor::Simple,
            Kind::Consumer if votes(Assignor::Range) > votes(Assignor::Uniform) => Assignor::Range,
            Kind::Consumer => Assignor::Uniform,
        }
    }

    fn bump_epoch(&mut self, cause: RebalanceCause, context: &GroupContext<'_>) {
        Rebalance { started_ms: context.now_ms, generation: self.head.epoch, cause }
            .append_to(&mut self.rebalances);
        (self.head.epoch, self.head.changed_ms) = (self.head.epoch + 1, context.now_ms);
        if self.members.is_empty() {
            self.assigned_ms = None;
        }
    }

    fn member(&self, id: &str, instance: Option<&str>) -> Result<&Member, GroupError> {
        match (self.members.get(id), instance) {
            (Some(member), _) if instance.is_none() || member.instance_id.as_deref() == instance => {
                Ok(member)
            }
            (_, Some(instance)) if self.find_static_member(instance).is_some() => {
                Err(GroupError::FencedInstance)
            }
            _ => Err(GroupError::UnknownMember),
        }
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
        context.deadlines.cancel(&self.session(id));
        context.deadlines.cancel(&self.revocation(id));
        self.stored.touch(id);
        self.members.remove(id)
    }

    fn rules(&self, context: &GroupContext<'_>) -> Rules {
        context.catalog.rules(&self.id, self.head.kind)
    }

    fn restart_session(&self, id: &Arc<str>, context: &mut GroupContext<'_>) {
        let own = self.members[id].classic.as_ref().map(|classic| classic.session_timeout_ms);
        let timeout_ms = own.unwrap_or_else(|| self.rules(context).session_timeout_ms);
        context.deadlines.set(self.session(id), context.now_ms + i64::from(timeout_ms));
    }

    /// Starts a member's rebalance timeout unless it is already running.
    fn start_rebalance_timeout(&self, id: &Arc<str>, context: &mut GroupContext<'_>) {
        if !context.deadlines.is_set(&self.revocation(id)) {
            context
                .deadlines
                .set(self.revocation(id), context.now_ms + i64::from(self.members[id].rebalance_timeout_ms));
        }
    }

    fn session(&self, id: &Arc<str>) -> Deadline {
        Deadline::Session { group_id: Arc::clone(&self.id), member_id: Arc::clone(id) }
    }

    fn revocation(&self, id: &Arc<str>) -> Deadline {
        Deadline::Revocation { group_id: Arc::clone(&self.id), member_id: Arc::clone(id) }
    }
}

impl Member {
    fn owned(&self) -> impl Iterator<Item = PartitionId> {
        self.assigned.keys().chain(self.revoking.keys()).copied()
    }

    /// Validates a heartbeat's member epoch. The response that carried the new epoch may have been lost, so the
    /// previous epoch is also accepted. In that case, a consumer group member must not own any partition outside its
    /// assignment.
    fn check_epoch(&self, heartbeat: &MemberHeartbeat) -> Result<(), GroupError> {
        let owns_no_more = || {
            heartbeat.kind == Kind::Share
                || heartbeat
                    .owned
                    .as_ref()
                    .is_some_and(|owned| owned.iter().all(|it| self.assigned.contains_key(it)))
        };
        match heartbeat.epoch == self.epoch || heartbeat.epoch == self.previous_epoch && owns_no_more() {
            true => Ok(()),
            false => Err(GroupError::FencedEpoch),
        }
    }
}
