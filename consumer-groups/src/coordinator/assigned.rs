//! Coordinator methods for consumer groups and share groups: lookup, and conversion between group types.

use std::sync::Arc;

use super::{Coordinator, Group, MAX_STRING_BYTES, Outcome};
use crate::{
    GroupError, Key, Record, RecordError, Request, Response, State,
    assigned::{
        AssignedGroup, Description, JOIN_GROUP_EPOCH, Kind, MemberHeartbeat, MemberHeartbeatResponse,
    },
    classic::{ClassicGroup, GroupContext},
    own_record::Part,
    record::GroupMetadata,
    share::ledger::Ledger,
};

impl MemberHeartbeat {
    /// Rejects strings that are too long for the member's record.
    fn check_lengths(&self, max_record_bytes: usize) -> Result<(), GroupError> {
        /// Allowance for the length that precedes each string.
        const LENGTH_BYTES: usize = 2;

        let texts = self.names.iter().flatten().chain(&self.pattern).chain(&self.rack);
        let bytes = texts.map(|text| LENGTH_BYTES + text.len()).sum();
        if bytes > max_record_bytes / 2 {
            return Err(GroupError::GroupTooLarge { bytes });
        }

        let instance_id_bytes = self.instance_id.as_ref().map_or(0, String::len);
        if self.member_id.len() > MAX_STRING_BYTES || instance_id_bytes > MAX_STRING_BYTES {
            return Err(GroupError::UnknownMember);
        }
        Ok(())
    }
}

impl Coordinator {
    /// Handles ConsumerGroupHeartbeat (KIP-848) or ShareGroupHeartbeat (KIP-932).
    ///
    /// # Errors
    /// The group has a different type or is full, the member is unknown, or its epoch is wrong.
    pub fn heartbeat(
        &mut self,
        heartbeat: MemberHeartbeat,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<MemberHeartbeatResponse, GroupError> {
        heartbeat.check_lengths(self.config.max_record_bytes)?;

        let id = Arc::clone(&heartbeat.group_id);
        let is_joining = heartbeat.epoch == JOIN_GROUP_EPOCH;
        if is_joining {
            self.make(&id, heartbeat.kind, now_ms, outcome)?;
        }
        self.note_earlier_members(&id, now_ms);

        let group = self.groups.get(&id).ok_or(GroupError::GroupNotFound)?;
        match &group.assigned {
            // The group was downgraded to classic after this member was removed. UNKNOWN_MEMBER_ID makes the member
            // rejoin.
            None => return Err(GroupError::UnknownMember),
            Some(assigned) if assigned.kind() != heartbeat.kind => return Err(GroupError::OtherKind),
            Some(_) => {}
        }

        let response = self
            .with_assigned_group(&id, now_ms, outcome, |group, context| group.heartbeat(heartbeat, context));
        response.unwrap_or(Err(GroupError::GroupNotFound))
    }

    /// Returns the member's subscription regex if it needs to be evaluated. The caller then passes the matching topics
    /// with the next heartbeat.
    pub fn pattern_to_match(&self, group: &str, member: &str, now_ms: i64) -> Option<String> {
        self.assigned(group, Kind::Consumer).ok()?.pattern_to_match(member, self.catalog.version(), now_ms)
    }

    /// Whether a member may read the offsets of its group.
    ///
    /// # Errors
    /// The group is a consumer group, and the member is unknown or its epoch is stale.
    pub fn check_fetch(&self, group: &str, member: &str, epoch: i32) -> Result<(), GroupError> {
        let Ok(consumer_group) = self.assigned(group, Kind::Consumer) else { return Ok(()) };
        consumer_group.check_fetch(member, epoch)
    }

    /// Describes a group.
    ///
    /// # Errors
    /// No group of this type has this ID.
    pub fn describe(&self, group: &str, kind: Kind) -> Result<Description, GroupError> {
        let described = self.assigned(group, kind)?.describe();
        Ok(Description { state: self.shown_state(group, described.state), ..described })
    }

    /// The group state to report. A share group without members is normally `Empty`. It is reported as `Stable` while
    /// it has active consumers that are not members, such as HTTP workers.
    pub(super) fn shown_state(&self, group: &str, state: State) -> State {
        if state == State::Empty && self.ledger.is_active(group) { State::Stable } else { state }
    }

    /// Forgets non-member consumers of share groups, such as HTTP workers, that have been inactive for too long.
    pub fn expire_consumers(&mut self, now_ms: i64) {
        self.ledger.expire_consumers(now_ms);
    }

    /// The persisted state of all share partitions.
    pub fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Checks that `group` is a share group, and returns the share partition state for modification. With
    /// `require_empty`, the group must have no members.
    ///
    /// # Errors
    /// The share group does not exist, or has members although it must be empty.
    pub fn ledger_for(&mut self, group: &str, require_empty: bool) -> Result<&mut Ledger, GroupError> {
        let share_group = self.assigned(group, Kind::Share)?;
        if require_empty && share_group.members() > 0 {
            return Err(GroupError::NonEmptyGroup);
        }
        Ok(&mut self.ledger)
    }

    /// Creates a group of this type unless it exists. A classic group is upgraded to a consumer group, keeping its
    /// members and offsets.
    ///
    /// # Errors
    /// The group has a different type and cannot be converted.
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

        let assigned = match self.groups.get(id) {
            None => AssignedGroup::new(Arc::clone(id), kind, now_ms),
            Some(Group { assigned: Some(existing), .. }) if existing.kind() == kind => return Ok(()),
            Some(Group { assigned: None, .. }) if kind == Kind::Consumer => {
                self.upgrade_classic(id, now_ms, outcome).ok_or(GroupError::OtherKind)?
            }
            Some(_) => return Err(GroupError::OtherKind),
        };
        let group = self.groups.entry(Arc::clone(id)).or_insert_with(|| Group::new(id, now_ms));
        group.assigned = Some(Box::new(assigned));

        // This also writes the new group's records.
        self.with_assigned_group(id, now_ms, outcome, AssignedGroup::loaded);
        self.schedule_expiry(now_ms);
        Ok(())
    }

    /// Ends a classic group, and returns the consumer group that replaces it. Returns `None`, and changes nothing, if
    /// the group cannot be converted.
    fn upgrade_classic(
        &mut self,
        id: &Arc<str>,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Option<AssignedGroup> {
        self.with_classic_group(id, now_ms, outcome, |classic, context| {
            let upgraded = if classic.state() == State::Empty {
                AssignedGroup::new(Arc::clone(id), Kind::Consumer, now_ms)
            } else {
                AssignedGroup::upgraded(Arc::clone(id), classic, context)?
            };
            classic.end(context);
            Some(upgraded)
        })
        .flatten()
    }

    /// Handles SyncGroup, Heartbeat and LeaveGroup for a consumer or share group. Returns `None` for other groups and
    /// requests.
    pub(super) fn handle_in_assigned_group(
        &mut self,
        request: &Request,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Option<Response> {
        match request {
            Request::SyncGroup(sync) => {
                self.with_assigned_group(&sync.group_id, now_ms, outcome, |group, context| {
                    Response::SyncGroup(group.classic_sync(sync, context))
                })
            }
            Request::LeaveGroup(leave) => {
                self.with_assigned_group(&leave.group_id, now_ms, outcome, |group, context| {
                    let mut results = Vec::with_capacity(leave.members.len());
                    for leaving in &leave.members {
                        results.push(group.classic_leave(leaving, context));
                    }
                    Response::LeaveGroup(Ok(results))
                })
            }
            Request::Heartbeat(heartbeat) => {
                let id = &heartbeat.group_id;
                let (response, downgraded) =
                    self.with_assigned_group(id, now_ms, outcome, |group, context| {
                        let response = group.classic_heartbeat(heartbeat, context);
                        (response, group.downgraded(context))
                    })?;

                if let Some(metadata) = downgraded {
                    self.make_classic(id, metadata, outcome);
                    self.with_classic_group(id, now_ms, outcome, ClassicGroup::take_over);
                }
                Some(Response::Heartbeat(response))
            }
            _ => None,
        }
    }

    /// Runs `act` on a consumer or share group and persists the changes. Returns `None` for a classic group.
    pub(super) fn with_assigned_group<T>(
        &mut self,
        id: &str,
        now_ms: i64,
        outcome: &mut Outcome,
        act: impl FnOnce(&mut AssignedGroup, &mut GroupContext<'_>) -> T,
    ) -> Option<T> {
        let Self { groups, config, catalog, deadlines, .. } = self;
        let group = groups.get_mut(id)?.assigned.as_mut()?;

        let bytes_before = group.stored_bytes();
        let result =
            act(group, &mut GroupContext { now_ms, config, catalog: &**catalog, deadlines, outcome });
        group.store(&mut outcome.records);
        self.live_bytes = self.live_bytes - bytes_before + group.stored_bytes();
        Some(result)
    }

    /// Converts an empty consumer group to a classic group. The group keeps the protocol type `consumer`, so that
    /// offset retention counts from when the group became empty. For a group without a protocol type, retention would
    /// count from each commit.
    pub(super) fn downgrade_if_empty(&mut self, id: &Arc<str>, now_ms: i64, outcome: &mut Outcome) {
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

        let key = Key::Group { group_id: Arc::clone(id) }.encode();
        let value = metadata.encode();
        outcome.records.push(Record::new(key, Some(value.clone())));
        self.replace_group(id, ClassicGroup::load(Arc::clone(id), metadata, value));
    }

    /// Turns a KIP-848 consumer group or a share group into an empty classic group. The group's committed offsets are
    /// kept.
    pub(super) fn end_assigned(&mut self, id: &str, outcome: &mut Outcome) {
        let Self { groups, config, catalog, deadlines, .. } = self;
        let Some(group) = groups.get_mut(id).and_then(|group| group.assigned.take()) else { return };

        self.ledger.forget(id, |_| true, &mut outcome.records);
        self.live_bytes -= group.stored_bytes();
        group.end(&mut GroupContext { now_ms: 0, config, catalog: &**catalog, deadlines, outcome });
    }

    /// Replays a record of one of the kinds in `own_record`.
    pub(super) fn replay_own(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordError> {
        let (id, part) = Part::of(key)?;
        let id = Arc::from(id);
        match part {
            Part::Queue(partition) => return self.ledger.replay_head(&id, partition, value),
            Part::Page(partition, base) => return self.ledger.replay_page(&id, partition, base, value),
            Part::Withheld => return self.replay_withheld(&id, value),
            Part::Head | Part::Member(_) => {}
        }

        // The kind is a placeholder until the group's head is replayed.
        let group = self.groups.entry(Arc::clone(&id)).or_insert_with(|| Group::new(&id, 0));
        let assigned = group
            .assigned
            .get_or_insert_with(|| Box::new(AssignedGroup::new(Arc::clone(&id), Kind::Consumer, 0)));

        self.live_bytes -= assigned.stored_bytes();
        let replayed = assigned.replay(&part, value);
        self.live_bytes += assigned.stored_bytes();

        let has_no_records = assigned.stored_bytes() == 0;
        if has_no_records {
            group.assigned = None;
        }
        self.remove_if_unused(&id);
        replayed
    }

    pub(super) fn assigned(&self, id: &str, kind: Kind) -> Result<&AssignedGroup, GroupError> {
        let group = self.groups.get(id).ok_or(GroupError::GroupNotFound)?;
        group.assigned.as_deref().filter(|group| group.kind() == kind).ok_or(GroupError::OtherKind)
    }
}
