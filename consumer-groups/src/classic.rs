//! A group of the classic protocol: its members agree on a generation and a leader through JoinGroup, and the leader
//! hands out the assignment through SyncGroup.
//!
//! ```text
//!            join                        all joined, or the rebalance timeout
//!   Empty ---------> PreparingRebalance ------------------------------------> CompletingRebalance
//!     ^                 |   ^      ^                                             |            |
//!     +-----------------+   |      +--- join, leave, session or sync timeout ----+            | the leader syncs
//!        nobody joined      |                                                                 v
//!                           +---- join, leave, session timeout ------------------------- Stable
//! ```
//! A deleted or expired group is forgotten; DescribeGroups reports an unknown group as `Dead`.
//!
//! Invariants: each generation has one assignment, made by its leader. A member is removed only if it leaves, its
//! session expires, it fails to join or sync within the rebalance timeout, or a static member with its instance ID
//! replaces it. Every pending JoinGroup and SyncGroup gets exactly one response, at the latest when its member is
//! removed.
//!
//! Source: KIP-62, 134 (initial delay), 345 (static members), 394 (member ids), 814 (skip assignment), and the behaviour
//! of Kafka 4.3.
//!
//! `join`, `sync` and `members` handle the requests, and `rebalance` starts each generation. `offsets` validates commits,
//! `withheld` applies pauses, and `stored` converts the group to and from its record.

mod join;
mod members;
mod offsets;
mod rebalance;
mod stored;
mod sync;
mod withheld;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;

use self::withheld::PauseCheck;
pub(crate) use self::withheld::Withheld;
use crate::{
    GroupConfig, GroupError, Outcome, State,
    assigned::Catalog,
    deadlines::{Deadline, Deadlines},
    record::{Key, Record},
    request::{
        GroupDescription, JoinedGroup, MemberDescription, Rebalance, RebalanceCause, Response, SyncedGroup,
        Token,
    },
};

/// Limit on the total size of a member's protocol metadata, as a multiple of the maximum record size. All of the
/// member's protocols are kept in memory, but only the selected one is written to the log. Without this limit, the
/// others would be unbounded.
const MAX_PROTOCOLS_SIZE_FACTOR: usize = 4;
/// If no member has rejoined, the join phase is extended by the rebalance timeout. Clients may set that timeout to
/// zero, so the extension is at least this long.
const MIN_JOIN_WAIT_MS: i64 = 1_000;

/// The coordinator state that a group can access while it handles one request or timeout.
pub(crate) struct GroupContext<'a> {
    pub(crate) now_ms: i64,
    pub(crate) config: &'a GroupConfig,
    pub(crate) catalog: &'a dyn Catalog,
    pub(crate) deadlines: &'a mut Deadlines,
    pub(crate) outcome: &'a mut Outcome,
}

impl GroupContext<'_> {
    /// Sets a deadline to expire `delay_ms` from now, or moves it there.
    pub(crate) fn set_timeout(&mut self, deadline: Deadline, delay_ms: i64) {
        self.deadlines.set(deadline, self.now_ms + delay_ms);
    }

    fn reply_to_join(&mut self, token: Token, result: Result<JoinedGroup, GroupError>) {
        self.outcome.replies.push((token, Response::JoinGroup(result)));
    }

    fn reply_to_sync(&mut self, token: Token, result: Result<SyncedGroup, GroupError>) {
        self.outcome.replies.push((token, Response::SyncGroup(result)));
    }
}

#[derive(Debug)]
struct Member {
    member_id: Arc<str>,
    instance_id: Option<Arc<str>>,
    client_id: Arc<str>,
    client_host: Arc<str>,
    rebalance_timeout_ms: i32,
    session_timeout_ms: i32,
    /// (name, metadata) pairs, in order of preference.
    protocols: Vec<(Arc<str>, Bytes)>,
    assignment: Bytes,
    /// The member's JoinGroup request that is awaiting a response.
    awaiting_join: Option<Token>,
    /// The member's SyncGroup request that is awaiting a response.
    awaiting_sync: Option<Token>,
    /// Whether the member has yet to complete its first rebalance, and so cannot send heartbeats.
    is_new: bool,
    /// Whether the member has sent a heartbeat since it was given `assignment`.
    has_seen_assignment: bool,
}

impl Member {
    /// The member's metadata for a protocol; empty if the member does not support it.
    fn metadata(&self, protocol: &str) -> Bytes {
        let found = self.protocols.iter().find(|(name, _)| &**name == protocol);
        found.map(|(_, metadata)| metadata.clone()).unwrap_or_default()
    }
}

/// Approximate memory used by a member's protocols.
pub(crate) fn protocol_bytes(protocols: &[(Arc<str>, Bytes)]) -> usize {
    let content_bytes: usize = protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum();
    size_of_val(protocols) + content_bytes
}

/// Tracks `group.initial.rebalance.delay.ms`: the first rebalance of an empty group waits for more members.
#[derive(Debug)]
struct InitialDelay {
    /// Length of the current wait.
    delay_ms: i64,
    /// How much of the rebalance timeout is left for further waits.
    remaining_ms: i64,
    /// Whether a member has joined during the current wait. If so, another wait follows while `remaining_ms` lasts.
    member_added: bool,
}

#[derive(Debug)]
pub(crate) struct ClassicGroup {
    group_id: Arc<str>,
    state: State,
    /// When the group entered its current state; unknown for groups stored by old versions of Kafka.
    state_timestamp_ms: Option<i64>,
    generation: i32,
    protocol_type: Option<Arc<str>>,
    protocol: Option<Arc<str>>,
    leader: Option<Arc<str>>,
    members: BTreeMap<Arc<str>, Member>,
    /// Maps instance ID to member ID.
    static_members: HashMap<Arc<str>, Arc<str>>,
    /// Members that received an ID with MEMBER_ID_REQUIRED and have not yet rejoined with it.
    pending_join: BTreeSet<Arc<str>>,
    /// Members of this generation that have not yet sent SyncGroup.
    pending_sync: BTreeSet<Arc<str>>,
    /// Number of members awaiting a JoinGroup response.
    awaiting_join: usize,
    /// How many members support each protocol.
    supported: HashMap<Arc<str>, usize>,
    /// The subscribed topics, if the protocol type is `consumer`; `None` if unknown.
    subscribed: Option<HashSet<Arc<str>>>,
    initial_delay: Option<InitialDelay>,
    rebalances: VecDeque<Rebalance>,
    /// The value of the last group metadata record that was written. Reloading the coordinator would restore the group
    /// from this value.
    stored: Option<Bytes>,
    pub(crate) withheld: Withheld,
    pause_check: Option<PauseCheck>,
}

impl ClassicGroup {
    pub(crate) fn new(group_id: Arc<str>, now_ms: i64) -> Self {
        Self {
            group_id,
            state: State::Empty,
            state_timestamp_ms: Some(now_ms),
            generation: 0,
            protocol_type: None,
            protocol: None,
            leader: None,
            members: BTreeMap::new(),
            static_members: HashMap::new(),
            pending_join: BTreeSet::new(),
            pending_sync: BTreeSet::new(),
            awaiting_join: 0,
            supported: HashMap::new(),
            subscribed: None,
            initial_delay: None,
            rebalances: VecDeque::new(),
            stored: None,
            withheld: Withheld::default(),
            pause_check: None,
        }
    }

    /// Approximate size in bytes of the group's in-memory state that might be missing from its stored record.
    pub(crate) fn unstored_bytes(&self) -> usize {
        let mut bytes = self.protocol_type.as_deref().map_or(0, str::len);
        for member in self.members.values() {
            bytes += member.client_id.len();
            bytes += member.instance_id.as_deref().map_or(0, str::len);
            bytes += protocol_bytes(&member.protocols);
        }
        bytes + self.pending_join.len() * crate::ENTRY_BYTES
    }

    /// Starts a classic group that was downgraded from a consumer group. Triggers a rebalance, so that one member
    /// becomes the leader and watches topic metadata.
    pub(crate) fn take_over(&mut self, context: &mut GroupContext<'_>) {
        self.loaded(context);
        self.rebalance_or_complete(RebalanceCause::ProtocolChanged, context);
    }

    /// Resets a group that is being upgraded to a consumer group. Pending requests get REBALANCE_IN_PROGRESS, so their
    /// members rejoin.
    pub(crate) fn end(&mut self, context: &mut GroupContext<'_>) {
        self.cancel_deadlines(context.deadlines);
        self.cancel_syncs(&GroupError::RebalanceInProgress, context);
        for token in self.members.values().filter_map(|member| member.awaiting_join) {
            context.reply_to_join(token, Err(GroupError::RebalanceInProgress));
        }

        if self.stored.is_some() {
            let key = Key::Group { group_id: self.group_id.clone() }.encode();
            context.outcome.records.push(Record::new(key, None));
        }
        self.withheld.replace(Withheld::default(), &self.group_id, &mut context.outcome.records);
        *self = Self::new(self.group_id.clone(), context.now_ms);
    }

    pub(crate) fn protocols_of(&self, member_id: &str) -> &[(Arc<str>, Bytes)] {
        self.members.get(member_id).map_or(&[], |member| &member.protocols)
    }

    pub(crate) fn state(&self) -> State {
        self.state
    }

    pub(crate) fn protocol_type(&self) -> Option<&Arc<str>> {
        self.protocol_type.as_ref()
    }

    pub(crate) fn members(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn member_ids(&self) -> impl Iterator<Item = &Arc<str>> {
        self.members.keys()
    }

    /// The value of the last group metadata record written.
    pub(crate) fn stored(&self) -> Option<&Bytes> {
        self.stored.as_ref()
    }

    /// Whether deleting the group would lose nothing but its offsets.
    pub(crate) fn is_removable(&self) -> bool {
        self.state == State::Empty && self.pending_join.is_empty()
    }

    /// Whether the group was never used: no member has joined or is pending, and no record is stored.
    pub(crate) fn is_untouched(&self) -> bool {
        self.is_removable()
            && self.stored.is_none()
            && self.withheld.record().is_none()
            && self.generation == 0
    }

    /// Cancels all of the group's timeouts. Even an empty group may have some.
    pub(crate) fn cancel_deadlines(&self, deadlines: &mut Deadlines) {
        for member_id in self.members.keys().chain(&self.pending_join) {
            deadlines.cancel(&self.session_deadline(member_id));
        }
        deadlines.cancel(&self.join_deadline());
        deadlines.cancel(&self.sync_deadline());
    }

    /// Builds the group's entry in a DescribeGroups response.
    pub(crate) fn describe(&self) -> GroupDescription {
        let is_stable = self.state == State::Stable;
        let protocol = if is_stable { self.protocol.clone().unwrap_or_default() } else { Arc::default() };
        let describe_member = |member: &Member| MemberDescription {
            member_id: member.member_id.clone(),
            instance_id: member.instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            metadata: if is_stable { member.metadata(&protocol) } else { Bytes::new() },
            assignment: member.assignment.clone(),
        };

        GroupDescription {
            group_id: self.group_id.clone(),
            state: self.state,
            generation: self.generation,
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            members: self.members.values().map(describe_member).collect(),
            protocol,
        }
    }

    /// Recent rebalances, oldest first.
    pub(crate) fn rebalances(&self) -> impl Iterator<Item = &Rebalance> {
        self.rebalances.iter()
    }

    fn check_member(&self, member_id: &Arc<str>, instance_id: Option<&Arc<str>>) -> Result<(), GroupError> {
        if let Some(instance_id) = instance_id {
            match self.static_members.get(instance_id) {
                None => return Err(GroupError::UnknownMember),
                Some(current) if current != member_id => return Err(GroupError::FencedInstance),
                Some(_) => {}
            }
        }
        if self.members.contains_key(member_id) { Ok(()) } else { Err(GroupError::UnknownMember) }
    }

    fn check_generation(&self, generation: i32) -> Result<(), GroupError> {
        if generation == self.generation { Ok(()) } else { Err(GroupError::IllegalGeneration { generation }) }
    }

    fn uses_consumer_protocol(&self) -> bool {
        self.protocol_type.as_deref() == Some("consumer")
    }

    fn session_deadline(&self, member_id: &Arc<str>) -> Deadline {
        Deadline::Session { group_id: self.group_id.clone(), member_id: member_id.clone() }
    }

    fn join_deadline(&self) -> Deadline {
        Deadline::Join { group_id: self.group_id.clone() }
    }

    fn sync_deadline(&self) -> Deadline {
        Deadline::Sync { group_id: self.group_id.clone() }
    }

    fn transition(&mut self, to: State, context: &GroupContext<'_>) {
        let allowed = match to {
            State::Empty | State::CompletingRebalance => self.state == State::PreparingRebalance,
            State::PreparingRebalance => self.state != State::PreparingRebalance && self.state != State::Dead,
            State::Stable => self.state == State::CompletingRebalance,
            State::Dead | State::Assigning | State::Reconciling => false,
        };
        assert!(allowed, "group {} cannot go from {} to {to}", self.group_id, self.state);

        self.state = to;
        self.state_timestamp_ms = Some(context.now_ms);
    }

    /// Panics if the group's state is inconsistent.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self, deadlines: &Deadlines) {
        let awaiting = self.members.values().filter(|member| member.awaiting_join.is_some()).count();
        assert_eq!(awaiting, self.awaiting_join, "members awaiting join");
        let mut supported = HashMap::new();
        for member in self.members.values() {
            for name in member.protocols.iter().map(|(name, _)| name.clone()).collect::<BTreeSet<_>>() {
                *supported.entry(name).or_insert(0) += 1;
            }
        }
        assert_eq!(supported, self.supported, "supported protocols");
        let statics: HashMap<_, _> = self
            .members
            .values()
            .filter_map(|member| Some((member.instance_id.clone()?, member.member_id.clone())))
            .collect();
        assert_eq!(statics, self.static_members, "static members");
        assert!(self.pending_join.iter().all(|id| !self.members.contains_key(id)), "a member is pending");
        assert!(
            self.pending_sync.iter().all(|id| self.members.contains_key(id)),
            "a non-member is pending sync"
        );
        assert_eq!(self.leader.is_some(), !self.members.is_empty(), "a leader, if there are members");
        assert!(
            self.leader.as_ref().is_none_or(|leader| self.members.contains_key(leader)),
            "the leader is a member"
        );
        let has = |deadline: Deadline| deadlines.is_set(&deadline);
        for member_id in &self.pending_join {
            assert!(has(self.session_deadline(member_id)), "a pending member without timeout");
        }
        for member in self.members.values() {
            let waits = member.awaiting_join.is_some() || member.awaiting_sync.is_some();
            assert!(
                has(self.session_deadline(&member.member_id)) || (waits && !member.is_new),
                "a member without timeout"
            );
            assert!(
                member.awaiting_join.is_none() || self.state == State::PreparingRebalance,
                "JoinGroup pending outside PreparingRebalance"
            );
            assert!(
                member.awaiting_sync.is_none() || self.state == State::CompletingRebalance,
                "SyncGroup pending outside CompletingRebalance"
            );
        }
        match self.state {
            State::Empty => assert!(self.members.is_empty()),
            State::PreparingRebalance => assert!(has(self.join_deadline())),
            State::CompletingRebalance => assert!(has(self.sync_deadline())),
            State::Stable => assert!(!self.members.is_empty()),
            State::Dead | State::Assigning | State::Reconciling => panic!("a dead group in memory"),
        }
    }
}
