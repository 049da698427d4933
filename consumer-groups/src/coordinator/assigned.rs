//! The coordinator's part in consumer groups and share groups: it finds them, and changes one kind of group into another.

use std::sync::Arc;

use super::{Coordinator, Group, MAX_STRING_BYTES, Outcome};
use crate::{
    GroupError, Key, Record, RecordError, Request, Response, State,
    assigned::{AssignedGroup, Beat, Description, Kind, MemberHeartbeat},
    classic::{ClassicGroup, Turn},
    own_record::Part,
    record::GroupMetadata,
    share::ledger::Ledger,
};

impl Coordinator {
    /// Handles a heartbeat of KIP-848 or KIP-932.
    ///
    /// # Errors
    /// The group is of another kind or full, or does not have this member in this epoch.
    pub fn heartbeat(
        &mut self,
        beat: MemberHeartbeat,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<Beat, GroupError> {
        let id = Arc::clone(&beat.group_id);
        let texts = beat.names.iter().flatten().chain([&beat.pattern, &beat.rack].into_iter().flatten());
        let bytes = texts.map(|text| text.len() + 2).sum();
        if bytes > self.config.max_record_bytes / 2 {
            return Err(GroupError::GroupTooLarge { bytes });
        }
        if beat.member_id.len().max(beat.instance_id.as_ref().map_or(0, String::len)) > MAX_STRING_BYTES {
            return Err(GroupError::UnknownMember);
        }
        if beat.epoch == 0 {
            self.make(&id, beat.kind, now_ms, outcome)?;
        }
        match self.assigned(&id, beat.kind) {
            // The group became a classic one after this member was removed. This error has it join again.
            Err(GroupError::OtherKind) if self.groups[&id].assigned.is_none() => {
                return Err(GroupError::UnknownMember);
            }
            found => found?,
        };
        let answer = self.assigned_turn(&id, now_ms, outcome, |group, turn| group.heartbeat(beat, turn));
        answer.unwrap_or(Err(GroupError::GroupNotFound))
    }

    /// A member's pattern, if its next heartbeat should bring the topics that match it.
    pub fn pattern_to_match(&self, group: &str, member: &str, now_ms: i64) -> Option<String> {
        self.assigned(group, Kind::Consumer).ok()?.pattern_to_match(member, self.catalog.version(), now_ms)
    }

    /// Whether a member may read the offsets of its group.
    ///
    /// # Errors
    /// A consumer group does not have it, or has it in another epoch.
    pub fn check_fetch(&self, group: &str, member: &str, epoch: i32) -> Result<(), GroupError> {
        self.assigned(group, Kind::Consumer).map_or(Ok(()), |group| group.check_fetch(member, epoch))
    }

    /// Describes a group.
    ///
    /// # Errors
    /// There is none of this kind.
    pub fn describe(&self, group: &str, kind: Kind) -> Result<Description, GroupError> {
        let described = self.assigned(group, kind)?.describe();
        Ok(Description { state: self.shown_state(group, described.state), ..described })
    }

    /// A share group whose consumers are no members is not empty.
    pub(super) fn shown_state(&self, group: &str, state: State) -> State {
        if state == State::Empty && self.ledger.is_active(group) { State::Stable } else { state }
    }

    /// Forgets the consumers without a session that have been silent for some time.
    pub fn expire_consumers(&mut self, now_ms: i64) {
        self.ledger.expire_consumers(now_ms);
    }

    /// The progress of all queues.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// The progress of all queues, in order to change that of one share group; with `is_idle`, of one without members.
    ///
    /// # Errors
    /// There is no such group.
    pub fn ledger_for(&mut self, group: &str, is_idle: bool) -> Result<&mut Ledger, GroupError> {
        match self.assigned(group, Kind::Share)?.members() {
            1.. if is_idle => Err(GroupError::NonEmptyGroup),
            _ => Ok(&mut self.ledger),
        }
    }

    /// Makes sure that there is a group of this kind. A classic group becomes a consumer group, with its members and offsets.
    ///
    /// # Errors
    /// The group is of another kind, and cannot change.
    pub fn make(
        &mut self,
        id: &Arc<str>,
        kind: Kind,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        if id.is_empty() || id.len() > MAX_STRING_BYTES {
            return Err(GroupError::InvalidGroupId);
        }
        let mut made = Some(AssignedGroup::new(Arc::clone(id), kind, now_ms));
        if let Some(group) = self.groups.get(id) {
            if group.assigned.is_some() || kind == Kind::Share {
                return self.assigned(id, kind).map(drop);
            }
            self.turn(id, now_ms, outcome, |classic, turn| {
                if classic.state() != State::Empty {
                    made = AssignedGroup::upgraded(Arc::clone(id), classic, turn);
                }
                if made.is_some() {
                    classic.end(turn);
                }
            });
        }
        let made = Box::new(made.ok_or(GroupError::OtherKind)?);
        self.groups.entry(Arc::clone(id)).or_insert_with(|| Group::new(id, now_ms)).assigned = Some(made);
        self.assigned_turn(id, now_ms, outcome, AssignedGroup::loaded);
        self.schedule_expiry(now_ms);
        Ok(())
    }

    /// Answers SyncGroup, Heartbeat and LeaveGroup of a group that is not classic.
    pub(super) fn answer_classic_member(
        &mut self,
        request: &Request,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Option<Response> {
        match request {
            Request::SyncGroup(sync) => self.assigned_turn(&sync.group_id, now_ms, outcome, |group, turn| {
                Response::SyncGroup(group.classic_sync(sync, turn))
            }),
            Request::LeaveGroup(leave) => {
                self.assigned_turn(&leave.group_id, now_ms, outcome, |group, turn| {
                    Response::LeaveGroup(Ok(leave
                        .members
                        .iter()
                        .map(|it| group.classic_leave(it, turn))
                        .collect()))
                })
            }
            Request::Heartbeat(beat) => {
                let id = &beat.group_id;
                let (answer, classic) = self.assigned_turn(id, now_ms, outcome, |group, turn| {
                    (group.classic_heartbeat(beat, turn), group.downgraded(turn))
                })?;
                if let Some(metadata) = classic {
                    self.make_classic(id, metadata, outcome);
                    self.turn(id, now_ms, outcome, ClassicGroup::take_over);
                }
                Some(Response::Heartbeat(answer))
            }
            _ => None,
        }
    }

    /// Lets a group handle something, and stores what has changed. `None` for a classic group.
    pub(super) fn assigned_turn<T>(
        &mut self,
        id: &str,
        now_ms: i64,
        outcome: &mut Outcome,
        act: impl FnOnce(&mut AssignedGroup, &mut Turn<'_>) -> T,
    ) -> Option<T> {
        let Self { groups, config, catalog, deadlines, .. } = self;
        let group = groups.get_mut(id)?.assigned.as_mut()?;
        let before = group.stored_bytes();
        let result = act(group, &mut Turn { now_ms, config, catalog: &**catalog, deadlines, outcome });
        group.store(&mut outcome.records);
        self.live_bytes = self.live_bytes - before + group.stored_bytes();
        Some(result)
    }

    /// Makes a consumer group without members a classic one. It stays a group of consumers, whose offsets do not expire by their age.
    pub(super) fn open_to_classic(&mut self, id: &Arc<str>, now_ms: i64, outcome: &mut Outcome) {
        if self.assigned(id, Kind::Consumer).is_ok_and(|group| group.members() == 0) {
            let empty = GroupMetadata {
                protocol_type: "consumer".into(),
                generation: 0,
                protocol: None,
                leader: None,
                state_timestamp_ms: now_ms,
                members: Vec::new(),
            };
            self.make_classic(id, empty, outcome);
        }
    }

    fn make_classic(&mut self, id: &Arc<str>, metadata: GroupMetadata, outcome: &mut Outcome) {
        self.end_assigned(id, outcome);
        let value = metadata.encode();
        outcome
            .records
            .push(Record::new(Key::Group { group_id: Arc::clone(id) }.encode(), Some(value.clone())));
        self.replace_group(id, ClassicGroup::load(Arc::clone(id), metadata, value));
    }

    /// Leaves of a group an empty classic one with its offsets.
    pub(super) fn end_assigned(&mut self, id: &str, outcome: &mut Outcome) {
        let Self { groups, config, catalog, deadlines, .. } = self;
        let Some(group) = groups.get_mut(id).and_then(|group| group.assigned.take()) else { return };
        self.ledger.forget(id, |_| true, &mut outcome.records);
        self.live_bytes -= group.stored_bytes();
        group.end(&mut Turn { now_ms: 0, config, catalog: &**catalog, deadlines, outcome });
    }

    pub(super) fn replay_own(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordError> {
        let (id, part) = Part::of(key)?;
        let id = Arc::from(id);
        match part {
            Part::Queue(partition) => return self.ledger.replay(&id, partition, None, value),
            Part::Page(partition, page) => return self.ledger.replay(&id, partition, Some(page), value),
            Part::Head | Part::Member(_) => {}
        }
        let group = self.groups.entry(Arc::clone(&id)).or_insert_with(|| Group::new(&id, 0));
        let assigned = group
            .assigned
            .get_or_insert_with(|| Box::new(AssignedGroup::new(Arc::clone(&id), Kind::Consumer, 0)));
        self.live_bytes -= assigned.stored_bytes();
        let replayed = assigned.replay(&part, value);
        self.live_bytes += assigned.stored_bytes();
        group.assigned.take_if(|assigned| assigned.stored_bytes() == 0);
        self.forget_if_unused(&id);
        replayed
    }

    pub(super) fn assigned(&self, id: &str, kind: Kind) -> Result<&AssignedGroup, GroupError> {
        let group = self.groups.get(id).ok_or(GroupError::GroupNotFound)?;
        group.assigned.as_deref().filter(|group| group.kind() == kind).ok_or(GroupError::OtherKind)
    }
}
