//! The groups and offsets of one partition of `__consumer_offsets`.

mod assigned;
pub(crate) mod cached;
mod group;
pub(crate) mod memory;
mod mirrored;
mod restored;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use bytes::Bytes;
use uuid::Uuid;

pub(crate) use self::group::Group;
use crate::{
    State,
    assigned::{Catalog, NoTopics},
    classic::{ClassicGroup, GroupContext},
    deadlines::{Deadline, Deadlines},
    error::{GroupError, RecordError},
    offsets,
    own_record::KEY_VERSION,
    pending::{OffsetKey, Pending, PendingEntry},
    record::{GroupMetadata, Key, Record},
    request::{
        CommittedOffset, GroupDescription, Heartbeat, JoinGroup, LeaveGroup, ListGroups, ListedGroup,
        OffsetCommit, OffsetDelete, OffsetFetch, OffsetsByTopic, Rebalance, RebalanceCause, Request,
        Response, SyncGroup, Token,
    },
    share::ledger::Ledger,
    transactions::Partitions,
};

/// Longest string that a record can hold.
const MAX_STRING_BYTES: usize = i16::MAX as usize;

/// Maximum length of the client ID prefix in a generated member ID.
const MAX_MEMBER_ID_PREFIX_BYTES: usize = 1024;

/// Maximum total size of the records of one offset commit. Each record repeats the group ID, which may be long, and a
/// request may list a partition many times. Kafka writes these records as one batch, limited to 1 MB by default.
const MAX_COMMIT_BYTES: usize = 8 << 20;

/// Group coordinator settings, named after Kafka's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupConfig {
    /// `group.min.session.timeout.ms`
    pub min_session_timeout_ms: i32,
    /// `group.max.session.timeout.ms`
    pub max_session_timeout_ms: i32,
    /// `group.initial.rebalance.delay.ms`
    pub initial_rebalance_delay_ms: i32,
    /// `group.max.size`
    pub max_size: usize,
    /// `offset.metadata.max.bytes`
    pub offset_metadata_max_bytes: usize,
    /// `offsets.retention.minutes`, in milliseconds.
    pub offsets_retention_ms: i64,
    /// `offsets.retention.check.interval.ms`
    pub offsets_retention_check_interval_ms: i64,
    /// How long a member's first JoinGroup may wait for its response. Not configurable in Kafka.
    pub new_member_join_timeout_ms: i64,
    /// Maximum size of a group's record (key plus value).
    pub max_record_bytes: usize,
}

impl Default for GroupConfig {
    /// Kafka's defaults.
    fn default() -> Self {
        Self {
            min_session_timeout_ms: 6_000,
            max_session_timeout_ms: 1_800_000,
            initial_rebalance_delay_ms: 3_000,
            max_size: usize::MAX,
            offset_metadata_max_bytes: 4_096,
            offsets_retention_ms: 7 * 24 * 3_600 * 1_000,
            offsets_retention_check_interval_ms: 600_000,
            new_member_join_timeout_ms: 300_000,
            max_record_bytes: 1 << 20,
        }
    }
}

impl Request {
    /// Returns the error response for a request that is invalid regardless of group state. `Coordinator::handle` runs
    /// this check first. Callers also run the check before looking up the coordinator. As in Kafka, the client then
    /// gets this error even if the coordinator is on another broker or still loading.
    pub fn rejection(&self, config: &GroupConfig) -> Option<Response> {
        match self {
            Self::JoinGroup(join) => join.check(config).err().map(|error| Response::JoinGroup(Err(error))),
            Self::SyncGroup(sync) if sync.group_id.is_empty() => {
                Some(Response::SyncGroup(Err(GroupError::InvalidGroupId)))
            }
            Self::Heartbeat(heartbeat) if heartbeat.group_id.is_empty() => {
                Some(Response::Heartbeat(Err(GroupError::InvalidGroupId)))
            }
            Self::LeaveGroup(leave) if leave.group_id.is_empty() => {
                Some(Response::LeaveGroup(Err(GroupError::InvalidGroupId)))
            }
            Self::OffsetDelete(delete) if delete.group_id.is_empty() => {
                Some(Response::OffsetDelete(Err(GroupError::InvalidGroupId)))
            }
            Self::OffsetCommit(commit) | Self::TransactionalCommit(commit, _)
                if commit.group_id.len() > MAX_STRING_BYTES =>
            {
                Some(Response::OffsetCommit(Err(GroupError::InvalidGroupId)))
            }
            _ => None,
        }
    }
}

impl OffsetCommit {
    /// Total size of the commit's record keys and metadata strings.
    fn bytes(&self) -> usize {
        self.offsets
            .iter()
            .map(|offset| offsets::key_bytes(&self.group_id, &offset.topic) + offset.metadata.len())
            .sum()
    }
}

impl JoinGroup {
    fn check(&self, config: &GroupConfig) -> Result<(), GroupError> {
        if self.group_id.is_empty() || self.group_id.len() > MAX_STRING_BYTES {
            return Err(GroupError::InvalidGroupId);
        }

        let timeout_ms = self.session_timeout_ms;
        let min_ms = config.min_session_timeout_ms;
        let max_ms = config.max_session_timeout_ms;
        if !(min_ms..=max_ms).contains(&timeout_ms) {
            return Err(GroupError::InvalidSessionTimeout { timeout_ms, min_ms, max_ms });
        }
        Ok(())
    }

    /// Rejects strings that are too long for the group's record.
    fn check_lengths(&self) -> Result<(), GroupError> {
        let too_long = |text: &Arc<str>| text.len() > MAX_STRING_BYTES;
        if too_long(&self.protocol_type) || self.protocols.iter().any(|(name, _)| too_long(name)) {
            return Err(GroupError::InconsistentProtocol);
        }
        if too_long(&self.member_id)
            || self.instance_id.as_ref().is_some_and(too_long)
            || too_long(&self.client_id)
        {
            return Err(GroupError::UnknownMember);
        }
        Ok(())
    }
}

/// The records and responses produced by a request or a timer tick.
#[derive(Debug, PartialEq)]
pub struct Outcome<R = Response> {
    /// Records to append, in this order and as one batch.
    pub records: Vec<Record>,
    /// Responses to this request or to earlier pending ones. Send them only after `records` and all earlier appends are
    /// committed.
    pub replies: Vec<(Token, R)>,
}

impl<R> Default for Outcome<R> {
    fn default() -> Self {
        Self { records: Vec::new(), replies: Vec::new() }
    }
}

/// A committed offset with its group, topic and partition.
#[derive(Clone, Copy, Debug)]
pub struct StoredOffset<'a> {
    pub group_id: &'a Arc<str>,
    pub topic: &'a Arc<str>,
    pub partition: i32,
    pub committed: &'a CommittedOffset,
}

impl StoredOffset<'_> {
    fn key(self) -> OffsetKey {
        OffsetKey::new(self.group_id, self.topic, self.partition)
    }
}

/// The state machine of one partition of `__consumer_offsets`.
///
/// Every change is applied in memory immediately. The caller must append the records of each `Outcome` in order. The
/// caller may send an outcome's responses only when everything appended so far is committed, even if that outcome has
/// no records. If an append fails, the in-memory state is ahead of the log, so the caller must drop the coordinator and
/// load a new one.
#[derive(Debug)]
pub struct Coordinator {
    config: GroupConfig,
    catalog: Arc<dyn Catalog>,
    groups: BTreeMap<Arc<str>, Group>,
    ledger: Ledger,
    /// For each topic, the groups that have committed offsets for it.
    topic_groups: HashMap<Arc<str>, BTreeSet<Arc<str>>>,
    deadlines: Deadlines,
    /// Offsets of open transactions.
    pending: Pending,
    /// Size of the live records, except for those of `ledger`, which counts its own.
    live_bytes: usize,
    expiry_delay_ms: i64,
    /// The number of offsets of each group that have expired since `take_expired`.
    expired: BTreeMap<Arc<str>, usize>,
    /// Counts the offsets visited, so that tests can check the cost of an operation.
    #[cfg(test)]
    pub(crate) offsets_visited: std::cell::Cell<usize>,
}

impl Coordinator {
    /// A coordinator without groups, to be filled by [`Coordinator::replay`].
    pub fn new(config: GroupConfig) -> Self {
        Self {
            config,
            catalog: Arc::new(NoTopics),
            groups: BTreeMap::new(),
            ledger: Ledger::default(),
            topic_groups: HashMap::new(),
            deadlines: Deadlines::default(),
            pending: Pending::default(),
            live_bytes: 0,
            expiry_delay_ms: 0,
            expired: BTreeMap::new(),
            #[cfg(test)]
            offsets_visited: Default::default(),
        }
    }

    /// Like `new`, with a catalog of topics for server-side assignment.
    pub fn with_catalog(config: GroupConfig, catalog: Arc<dyn Catalog>) -> Self {
        Self { catalog, ..Self::new(config) }
    }

    /// Shifts all deadlines by `by_ms` after a wall-clock jump, so that timeouts keep their duration.
    pub fn on_clock_jump(&mut self, by_ms: i64) {
        self.deadlines.shift(by_ms);
    }

    /// Sets the maximum size of a group's record (key plus value).
    pub fn limit_records(&mut self, max_record_bytes: usize) {
        self.config.max_record_bytes = max_record_bytes;
    }

    /// Delays offset expiration by `ms`. An expired offset cannot be restored, so this is used as a precaution when the
    /// clock may be wrong.
    pub fn delay_expiry(&mut self, ms: i64) {
        self.expiry_delay_ms = ms;
    }

    /// Replays one record of the partition. Must be called in offset order.
    ///
    /// # Errors
    /// [`RecordError`] if the record cannot be decoded; the state is then unchanged.
    pub fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), RecordError> {
        match Key::decode(key)? {
            Key::Offset { group_id, topic, partition } => {
                self.replay_offset(&OffsetKey { group_id, topic, partition }, value)
            }
            Key::Group { group_id } => self.replay_classic_group(&group_id, value),
            Key::Unknown { version: KEY_VERSION } => self.replay_own(key, value),
            Key::Unknown { .. } => Ok(()),
        }
    }

    fn replay_offset(&mut self, key: &OffsetKey, value: Option<&[u8]>) -> Result<(), RecordError> {
        let Some(value) = value else {
            self.take_offset(key);
            self.remove_if_unused(&key.group_id);
            return Ok(());
        };

        // Compacting this log appends a copy of every live offset. If such a copy were treated as a new commit, it
        // would supersede pending transactional offsets. So skip a record that equals the stored offset.
        let committed = CommittedOffset::decode(value)?;
        if self.find_offset(&key.group_id, &key.topic, key.partition) != Some(&committed) {
            self.put_offset(key, committed, 0);
        }
        Ok(())
    }

    fn replay_classic_group(&mut self, group_id: &Arc<str>, value: Option<&[u8]>) -> Result<(), RecordError> {
        let Some(value) = value else {
            self.replace_group(group_id, ClassicGroup::new(group_id.clone(), 0));
            self.remove_if_unused(group_id);
            return Ok(());
        };

        let metadata = GroupMetadata::decode(value)?;
        metadata.check_distinct()?;

        let classic = ClassicGroup::load(group_id.clone(), metadata, Bytes::copy_from_slice(value));
        self.replace_group(group_id, classic);
        Ok(())
    }

    /// Replays a transactional record, which takes effect when its transaction commits.
    ///
    /// # Errors
    /// As [`Coordinator::replay`].
    pub fn replay_in_transaction(
        &mut self,
        producer: (i64, i16),
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        let Key::Offset { group_id, topic, partition } = Key::decode(key)? else { return Ok(()) };
        let Some(value) = value else { return Ok(()) };
        let offset_key = OffsetKey { group_id, topic, partition };
        let committed = CommittedOffset::decode(value)?;

        // Compaction of this log appends a copy of every pending transactional offset. If the offset is already
        // pending, skip the copy, so that the offset keeps its original place in the write order.
        if !self.pending.contains(producer, &offset_key, &committed) {
            self.put_pending(producer, offset_key, committed);
        }
        Ok(())
    }

    /// Ends a producer's transaction: applies its pending offsets on commit, or discards them on abort. The caller
    /// writes the transaction marker.
    pub fn end_transaction(&mut self, producer_id: i64, commits: bool, now_ms: i64) {
        let ended = self.pending.take(producer_id);
        self.live_bytes -= ended.freed_bytes;

        if commits {
            for (offset_key, pending) in ended.offsets {
                self.pending.supersede(&offset_key, Some(pending.order));
                self.store_offset(&offset_key, pending.committed, now_ms);
            }
        }
        self.schedule_expiry(now_ms);
    }

    fn put_pending(&mut self, producer: (i64, i16), offset_key: OffsetKey, committed: CommittedOffset) {
        let change = self.pending.put(producer, offset_key, committed);
        self.live_bytes = self.live_bytes + change.added_bytes - change.freed_bytes;
    }

    /// Starts the timeouts once the whole partition was replayed.
    pub fn loaded(&mut self, now_ms: i64) -> Outcome {
        let mut outcome = Outcome::default();
        let context = &mut GroupContext {
            now_ms,
            config: &self.config,
            catalog: &*self.catalog,
            deadlines: &mut self.deadlines,
            outcome: &mut outcome,
        };
        for group in self.groups.values_mut() {
            group.classic.loaded(context);
            if let Some(assigned) = &mut group.assigned {
                assigned.loaded(context);
            }
        }

        self.schedule_expiry(now_ms);
        outcome
    }

    /// Handles a request. `entropy` supplies the random part of a new member's ID.
    pub fn handle(&mut self, request: Request, token: Token, entropy: u128, now_ms: i64) -> Outcome {
        let mut outcome = Outcome::default();
        if let Some(rejection) = request.rejection(&self.config) {
            outcome.replies.push((token, rejection));
            return outcome;
        }
        if let Some(response) = self.handle_in_assigned_group(&request, now_ms, &mut outcome) {
            outcome.replies.push((token, response));
            return outcome;
        }

        if let Some(response) = self.dispatch(request, token, entropy, now_ms, &mut outcome) {
            outcome.replies.push((token, response));
        }
        self.schedule_expiry(now_ms);
        outcome
    }

    /// Returns the response, or `None` for a JoinGroup or SyncGroup that has reached its group. The response to such a
    /// request is added to this outcome or a later one, under `token`.
    fn dispatch(
        &mut self,
        request: Request,
        token: Token,
        entropy: u128,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Option<Response> {
        let response = match request {
            Request::JoinGroup(join) => match self.join(join, token, entropy, now_ms, outcome) {
                Ok(()) => return None,
                Err(error) => Response::JoinGroup(Err(error)),
            },
            Request::SyncGroup(sync) => match self.sync(sync, token, now_ms, outcome) {
                Ok(()) => return None,
                Err(error) => Response::SyncGroup(Err(error)),
            },
            Request::Heartbeat(heartbeat) => {
                Response::Heartbeat(self.classic_heartbeat(&heartbeat, now_ms, outcome))
            }
            Request::LeaveGroup(leave) => Response::LeaveGroup(Ok(self.leave(&leave, now_ms, outcome))),
            Request::OffsetCommit(commit) => {
                Response::OffsetCommit(self.commit_offsets(&commit, now_ms, outcome))
            }
            Request::TransactionalCommit(commit, producer) => {
                Response::OffsetCommit(self.commit_in_transaction(&commit, producer, now_ms, outcome))
            }
            Request::OffsetFetch(fetch) => {
                let unstable = if fetch.report_unstable { self.unstable(&fetch) } else { Partitions::new() };
                Response::OffsetFetch(self.fetch_offsets(&fetch), unstable)
            }
            Request::DescribeGroup(group_id) => Response::DescribeGroup(self.describe_classic(&group_id)),
            Request::ListGroups(filter) => Response::ListGroups(self.list(&filter)),
            Request::DeleteGroup(group_id) => Response::DeleteGroup(self.delete(&group_id, outcome)),
            Request::OffsetDelete(delete) => Response::OffsetDelete(self.delete_offsets(&delete, outcome)),
        };
        Some(response)
    }

    /// When `tick` should next be called. Calling any other coordinator method may change the result.
    pub fn next_deadline(&self) -> Option<i64> {
        self.deadlines.next()
    }

    /// Processes all deadlines that are due at `now_ms`.
    pub fn tick(&mut self, now_ms: i64) -> Outcome {
        let mut outcome = Outcome::default();
        while let Some(deadline) = self.deadlines.pop(now_ms) {
            match deadline {
                Deadline::Revocation { group_id, member_id } => {
                    let cause = RebalanceCause::RevocationExpired { member_id: member_id.clone() };
                    self.with_assigned_group(&group_id, now_ms, &mut outcome, |group, context| {
                        group.remove_member(&member_id, cause, context)
                    });
                }
                Deadline::Session { group_id, member_id } => {
                    // The deadline does not say which protocol the group uses. Only one of these finds the member.
                    let cause = RebalanceCause::SessionExpired { member_id: member_id.clone() };
                    self.with_assigned_group(&group_id, now_ms, &mut outcome, |group, context| {
                        group.remove_member(&member_id, cause, context)
                    });
                    self.with_classic_group(&group_id, now_ms, &mut outcome, |group, context| {
                        group.session_expired(&member_id, context)
                    });
                    self.remove_if_unused(&group_id);
                }
                Deadline::Join { group_id } => {
                    self.with_classic_group(&group_id, now_ms, &mut outcome, ClassicGroup::join_expired);
                }
                Deadline::Sync { group_id } => {
                    self.with_classic_group(&group_id, now_ms, &mut outcome, ClassicGroup::sync_expired);
                }
                Deadline::Expiry => self.expire_offsets(now_ms, &mut outcome),
            }
        }

        self.schedule_expiry(now_ms);
        outcome
    }

    /// Removes the offsets of one deleted topic without scanning other topics. An offset with a different topic ID
    /// belongs to a recreated topic of the same name, so it is kept. Offsets with an unknown topic ID are also kept.
    pub fn remove_topic(&mut self, name: &str, id: Uuid) -> Outcome {
        let mut deleted = Vec::new();
        for group_id in self.topic_groups.get(name).into_iter().flatten() {
            let group = self.groups.get(group_id);
            let Some((topic, partitions)) = group.and_then(|group| group.offsets.get_key_value(name)) else {
                continue;
            };
            let stored = self.stored(group_id, topic, partitions);
            deleted.extend(stored.filter(|stored| stored.committed.topic_id == id).map(StoredOffset::key));
        }
        deleted.extend(self.pending_of(|topic_id| topic_id == id));

        self.remove_offsets(deleted, |topic_id| topic_id == id)
    }

    /// Removes the offsets of all deleted topics. `is_deleted` is called with the topic ID that was recorded when the
    /// offset was committed. Offsets without a recorded topic ID are kept.
    pub fn remove_topics(&mut self, is_deleted: impl Fn(Uuid) -> bool) -> Outcome {
        let is_known_and_deleted = |topic_id: Uuid| !topic_id.is_nil() && is_deleted(topic_id);
        let mut deleted: Vec<OffsetKey> = self
            .offsets()
            .filter(|stored| is_known_and_deleted(stored.committed.topic_id))
            .map(StoredOffset::key)
            .collect();
        deleted.extend(self.pending_of(is_known_and_deleted));

        self.remove_offsets(deleted, is_deleted)
    }

    /// The IDs of all topics that have offsets or share group state here: the candidates for `remove_topics`.
    pub fn topic_ids(&self) -> BTreeSet<Uuid> {
        let stored = self.offsets().map(|stored| stored.committed.topic_id);
        let pending = self.pending.all().into_iter().map(|entry| entry.offset.committed.topic_id);
        stored.chain(pending).chain(self.ledger.topic_ids()).filter(|id| !id.is_nil()).collect()
    }

    /// Keys of the pending transactional offsets whose topic ID matches the predicate.
    fn pending_of(&self, is_wanted: impl Fn(Uuid) -> bool) -> Vec<OffsetKey> {
        self.pending
            .all()
            .into_iter()
            .filter(|entry| is_wanted(entry.offset.committed.topic_id))
            .map(|entry| entry.key.clone())
            .collect()
    }

    pub fn committed_offset(&self, group_id: &str, topic: &str, partition: i32) -> Option<i64> {
        self.find_offset(group_id, topic, partition).map(|committed| committed.offset)
    }

    fn find_offset(&self, group_id: &str, topic: &str, partition: i32) -> Option<&CommittedOffset> {
        self.groups.get(group_id)?.offset(topic, partition)
    }

    pub fn has_expired(&self) -> bool {
        !self.expired.is_empty()
    }

    /// The number of offsets of each group that have expired since the last call.
    pub fn take_expired(&mut self) -> BTreeMap<Arc<str>, usize> {
        std::mem::take(&mut self.expired)
    }

    /// All stored offsets, by group, topic and partition.
    pub fn offsets(&self) -> impl Iterator<Item = StoredOffset<'_>> {
        self.groups.iter().flat_map(move |(group_id, group)| {
            let topics = group.offsets.iter();
            topics.flat_map(move |(topic, partitions)| self.stored(group_id, topic, partitions))
        })
    }

    /// A group's committed offsets for one topic, in partition order.
    fn stored<'a>(
        &'a self,
        group_id: &'a Arc<str>,
        topic: &'a Arc<str>,
        partitions: &'a BTreeMap<i32, CommittedOffset>,
    ) -> impl Iterator<Item = StoredOffset<'a>> {
        partitions.iter().map(move |(&partition, committed)| {
            #[cfg(test)]
            self.offsets_visited.set(self.offsets_visited.get() + 1);
            StoredOffset { group_id, topic, partition, committed }
        })
    }

    /// Each group's number of members.
    pub fn members(&self) -> impl Iterator<Item = (&Arc<str>, usize)> {
        self.groups.iter().map(|(group_id, group)| (group_id, group.members()))
    }

    /// Recent rebalances of each group, oldest first.
    pub fn rebalances(&self) -> impl Iterator<Item = (&Arc<str>, &Rebalance)> {
        self.groups
            .iter()
            .flat_map(|(group_id, group)| group.rebalances().map(move |rebalance| (group_id, rebalance)))
    }

    /// Total size of the keys and values in `snapshot_records`, which is the size of the fully compacted partition.
    pub fn live_bytes(&self) -> usize {
        self.live_bytes + self.ledger.bytes()
    }

    /// Returns the whole state as records, for compacting the log. Replaying these records into an empty coordinator
    /// gives the same state as replaying the log. A failover can interrupt compaction, leaving the old log followed by
    /// a prefix of these records. Replaying such a log must also give the same state.
    pub fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        let classic_groups = self.groups.iter().filter_map(|(group_id, group)| {
            let value = group.classic.stored()?.clone();
            Some(Record::new(Key::Group { group_id: group_id.clone() }.encode(), Some(value)))
        });
        let assigned_groups =
            self.groups.values().flat_map(|group| &group.assigned).flat_map(|group| group.records());
        let share_partitions = self.ledger.records();
        let committed_offsets = self.offsets().map(|stored| offset_record(stored.key(), stored.committed));
        let superseded_offsets = self.pending.superseded().into_iter().map(pending_record);
        let pending_offsets = self.pending.not_superseded().into_iter().map(pending_record);

        // The last write wins on replay. So the transactional offsets that a later commit has superseded must precede
        // the committed offsets, and the other transactional offsets must follow them.
        superseded_offsets
            .chain(classic_groups)
            .chain(assigned_groups)
            .chain(share_partitions)
            .chain(committed_offsets)
            .chain(pending_offsets)
    }

    fn join(
        &mut self,
        join: JoinGroup,
        token: Token,
        entropy: u128,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        join.check_lengths()?;

        if !self.groups.contains_key(&join.group_id) {
            if !join.member_id.is_empty() {
                return Err(GroupError::UnknownMember);
            }
            self.groups.insert(join.group_id.clone(), Group::new(&join.group_id, now_ms));
        }

        let group_id = join.group_id.clone();
        let new_member_id = member_id(join.instance_id.as_ref().unwrap_or(&join.client_id), entropy);
        self.downgrade_if_empty(&group_id, now_ms, outcome);

        // A consumer or share group has no join phase, and responds at once.
        let joined = self.with_assigned_group(&group_id, now_ms, outcome, |group, context| {
            group.classic_join(&join, new_member_id.clone(), context)
        });
        if let Some(joined) = joined {
            outcome.replies.push((token, Response::JoinGroup(joined)));
            return Ok(());
        }

        self.with_classic_group(&group_id, now_ms, outcome, |group, context| {
            group.join(join, token, new_member_id, context)
        });
        self.remove_if_unused(&group_id);
        Ok(())
    }

    fn sync(
        &mut self,
        sync: SyncGroup,
        token: Token,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        let group_id = sync.group_id.clone();
        self.with_classic_group(&group_id, now_ms, outcome, |group, context| group.sync(sync, token, context))
            .ok_or(GroupError::UnknownMember)
    }

    fn classic_heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        self.with_classic_group(&heartbeat.group_id, now_ms, outcome, |group, context| {
            group.heartbeat(heartbeat, context)
        })
        .unwrap_or(Err(GroupError::UnknownMember))
    }

    /// Returns one result per member in the request.
    fn leave(
        &mut self,
        leave: &LeaveGroup,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Vec<Result<(), GroupError>> {
        let results = self.with_classic_group(&leave.group_id, now_ms, outcome, |group, context| {
            group.leave(leave, context)
        });
        let Some(results) = results else {
            return vec![Err(GroupError::UnknownMember); leave.members.len()];
        };

        self.remove_if_unused(&leave.group_id);
        results
    }

    fn commit_offsets(
        &mut self,
        commit: &OffsetCommit,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        let generation = commit.generation;
        match self.groups.get(&commit.group_id) {
            Some(Group { assigned: Some(group), .. }) => group.check_commit(commit, false)?,
            Some(_) => {
                let checked = self.with_classic_group(&commit.group_id, now_ms, outcome, |group, context| {
                    group.check_commit(&commit.member_id, commit.instance_id.as_ref(), generation, context)
                });
                checked.unwrap_or(Ok(()))?;
            }
            // A client that is not a member commits without a generation. Storing its offsets creates the group.
            None if generation < 0 => {}
            None if commit.supports_group_not_found => return Err(GroupError::GroupNotFound),
            None => return Err(GroupError::IllegalGeneration { generation }),
        }

        self.write_offsets(commit, None, now_ms, outcome)
    }

    fn commit_in_transaction(
        &mut self,
        commit: &OffsetCommit,
        producer: (i64, i16),
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        match self.groups.get(&commit.group_id) {
            Some(Group { assigned: Some(group), .. }) => group.check_commit(commit, true)?,
            Some(group) => group.classic.check_transactional_commit(
                &commit.member_id,
                commit.instance_id.as_ref(),
                commit.generation,
            )?,
            None if commit.generation >= 0 => {
                return Err(GroupError::IllegalGeneration { generation: commit.generation });
            }
            None => {}
        }

        self.write_offsets(commit, Some(producer), now_ms, outcome)
    }

    /// Writes the offsets of a validated commit.
    fn write_offsets(
        &mut self,
        commit: &OffsetCommit,
        transaction: Option<(i64, i16)>,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        let bytes = commit.bytes();
        if bytes > MAX_COMMIT_BYTES {
            return Err(GroupError::CommitTooLarge { bytes, max_bytes: MAX_COMMIT_BYTES });
        }

        let max_bytes = self.config.offset_metadata_max_bytes.min(MAX_STRING_BYTES);
        let mut results = Vec::with_capacity(commit.offsets.len());
        for partition in &commit.offsets {
            let bytes = partition.metadata.len();
            if bytes > max_bytes {
                results.push(Err(GroupError::OffsetMetadataTooLarge { bytes, max_bytes }));
                continue;
            }

            let committed = CommittedOffset {
                offset: partition.offset,
                leader_epoch: partition.leader_epoch,
                metadata: partition.metadata.clone(),
                commit_timestamp_ms: now_ms,
                expire_timestamp_ms: commit
                    .retention_ms
                    .map(|retention_ms| now_ms.saturating_add(retention_ms)),
                topic_id: partition.topic_id,
                is_mirrored: false,
                caching_epoch: self.caching_epoch(&commit.group_id, partition),
            };
            let offset_key = OffsetKey::new(&commit.group_id, &partition.topic, partition.partition);
            outcome.records.push(Record { transaction, ..offset_record(offset_key.clone(), &committed) });

            match transaction {
                Some(producer) => self.put_pending(producer, offset_key, committed),
                None => self.put_offset(&offset_key, committed, now_ms),
            }
            results.push(Ok(()));
        }
        Ok(results)
    }

    /// The requested partitions that have pending transactional offsets.
    fn unstable(&self, fetch: &OffsetFetch) -> Partitions {
        let mut unstable = Partitions::new();
        if let Some(topics) = &fetch.topics {
            for (topic, partitions) in topics {
                for &partition in partitions {
                    let key = OffsetKey::new(&fetch.group_id, topic, partition);
                    if self.pending.has(&key) {
                        unstable.entry(key.topic).or_default().insert(partition);
                    }
                }
            }
        } else {
            for PendingEntry { key, .. } in self.pending.all() {
                if key.group_id == fetch.group_id {
                    unstable.entry(key.topic.clone()).or_default().insert(key.partition);
                }
            }
        }
        unstable
    }

    fn fetch_offsets(&self, fetch: &OffsetFetch) -> OffsetsByTopic {
        let Some(group) = self.groups.get(&fetch.group_id) else { return OffsetsByTopic::new() };
        let Some(topics) = &fetch.topics else { return group.offsets.clone() };

        let mut found = OffsetsByTopic::new();
        for (topic, partitions) in topics {
            let Some(stored) = group.offsets.get(topic) else { continue };
            let wanted =
                partitions.iter().filter_map(|partition| Some((*partition, stored.get(partition)?.clone())));
            found.entry(topic.clone()).or_default().extend(wanted);
        }
        found
    }

    /// `None` if no classic group has this ID.
    fn describe_classic(&self, group_id: &str) -> Option<GroupDescription> {
        let group = self.groups.get(group_id)?;
        if group.assigned.is_some() {
            return None;
        }
        Some(group.classic.describe())
    }

    fn list(&self, filter: &ListGroups) -> Vec<ListedGroup> {
        let passes = |wanted: &[Arc<str>], actual: &str| {
            wanted.is_empty() || wanted.iter().any(|name| name.eq_ignore_ascii_case(actual))
        };

        let mut groups = Vec::new();
        for (group_id, group) in &self.groups {
            let mut listed = group.listed(group_id);
            listed.state = self.shown_state(group_id, listed.state);
            if passes(&filter.types, listed.kind) && passes(&filter.states, listed.state.name()) {
                groups.push(listed);
            }
        }
        groups
    }

    fn delete(&mut self, group_id: &Arc<str>, outcome: &mut Outcome) -> Result<(), GroupError> {
        let group = self.groups.get(group_id).ok_or(GroupError::GroupNotFound)?;
        if group.state() != State::Empty {
            return Err(GroupError::NonEmptyGroup);
        }

        let mut deleted = BTreeSet::new();
        for (topic, partitions) in &group.offsets {
            for &partition in partitions.keys() {
                deleted.insert((topic.clone(), partition));
            }
        }
        for PendingEntry { key, .. } in self.pending.all() {
            if key.group_id == *group_id {
                deleted.insert((key.topic.clone(), key.partition));
            }
        }

        for (topic, partition) in deleted {
            self.remove_offset(OffsetKey { group_id: group_id.clone(), topic, partition }, outcome);
        }
        self.remove_group(group_id, outcome);
        Ok(())
    }

    fn delete_offsets(
        &mut self,
        delete: &OffsetDelete,
        outcome: &mut Outcome,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        let group = self.groups.get(&delete.group_id).ok_or(GroupError::GroupNotFound)?;
        if !group.classic.allows_offset_deletion() {
            return Err(GroupError::NonEmptyGroup);
        }

        let mut results = Vec::with_capacity(delete.offsets.len());
        let mut deleted = BTreeSet::new();
        for (topic, partition) in &delete.offsets {
            if group.is_subscribed_to(topic) {
                results.push(Err(GroupError::SubscribedToTopic));
                continue;
            }
            if group.offset(topic, *partition).is_some() {
                deleted.insert((topic.clone(), *partition));
            }
            results.push(Ok(()));
        }

        for (topic, partition) in deleted {
            self.remove_offset(OffsetKey { group_id: delete.group_id.clone(), topic, partition }, outcome);
        }
        Ok(results)
    }

    /// Removes the expired offsets, and the empty groups that are left without offsets.
    fn expire_offsets(&mut self, now_ms: i64, outcome: &mut Outcome) {
        let delayed_now_ms = now_ms - self.expiry_delay_ms;
        let retention_ms = self.config.offsets_retention_ms;

        let mut expired = Vec::new();
        let mut unused = Vec::new();
        for (group_id, group) in &self.groups {
            let expired_in_group = offsets::expired(group, &group.offsets, delayed_now_ms, retention_ms);
            let offset_count: usize = group.offsets.values().map(BTreeMap::len).sum();
            if expired_in_group.len() == offset_count && group.is_removable() {
                unused.push(group_id.clone());
            }
            for (topic, partition) in expired_in_group {
                expired.push(OffsetKey { group_id: group_id.clone(), topic, partition });
            }
        }

        for offset_key in expired {
            *self.expired.entry(offset_key.group_id.clone()).or_default() += 1;
            self.remove_offset(offset_key, outcome);
        }
        for group_id in unused {
            self.remove_group(&group_id, outcome);
        }
    }

    fn schedule_expiry(&mut self, now_ms: i64) {
        if self.groups.is_empty() {
            self.deadlines.cancel(&Deadline::Expiry);
        } else if !self.deadlines.is_set(&Deadline::Expiry) {
            self.deadlines.set(Deadline::Expiry, now_ms + self.config.offsets_retention_check_interval_ms);
        }
    }

    /// Runs `act` on a group's classic state, and adjusts `live_bytes` for any change in its record's size. Returns
    /// `None` if the group does not exist.
    fn with_classic_group<T>(
        &mut self,
        group_id: &Arc<str>,
        now_ms: i64,
        outcome: &mut Outcome,
        act: impl FnOnce(&mut ClassicGroup, &mut GroupContext<'_>) -> T,
    ) -> Option<T> {
        let group = self.groups.get_mut(group_id)?;
        let context = &mut GroupContext {
            now_ms,
            config: &self.config,
            catalog: &*self.catalog,
            deadlines: &mut self.deadlines,
            outcome,
        };

        let bytes_before = stored_bytes(&group.classic);
        let result = act(&mut group.classic, context);
        self.live_bytes = self.live_bytes - bytes_before + stored_bytes(&group.classic);
        Some(result)
    }

    /// Replaces a group's classic state with one loaded from a record, keeping its offsets.
    fn replace_group(&mut self, group_id: &Arc<str>, classic: ClassicGroup) {
        self.live_bytes += stored_bytes(&classic);
        match self.groups.get_mut(group_id) {
            Some(group) => {
                self.live_bytes -= stored_bytes(&group.classic);
                group.classic = classic;
            }
            None => {
                self.groups.insert(group_id.clone(), Group { classic, ..Group::new(group_id, 0) });
            }
        }
    }

    /// Stores an offset as the latest write, which supersedes all pending transactional offsets of its key.
    fn put_offset(&mut self, offset_key: &OffsetKey, committed: CommittedOffset, now_ms: i64) {
        self.pending.supersede(offset_key, None);
        self.store_offset(offset_key, committed, now_ms);
    }

    /// Stores an offset in its group, which is created if necessary.
    fn store_offset(&mut self, offset_key: &OffsetKey, committed: CommittedOffset, now_ms: i64) {
        let OffsetKey { group_id, topic, partition } = offset_key;
        let group = self.groups.entry(group_id.clone()).or_insert_with(|| Group::new(group_id, now_ms));
        let partitions = group.offsets.entry(topic.clone()).or_default();
        if partitions.is_empty() {
            self.topic_groups.entry(topic.clone()).or_default().insert(group_id.clone());
        }

        let key_bytes = offsets::key_bytes(group_id, topic);
        self.live_bytes += key_bytes + committed.encoded_len();
        if let Some(earlier) = partitions.insert(*partition, committed) {
            self.live_bytes -= key_bytes + earlier.encoded_len();
        }
    }

    /// Removes a key's committed and pending offsets from memory.
    fn take_offset(&mut self, offset_key: &OffsetKey) {
        self.live_bytes -= self.pending.forget(offset_key);

        let OffsetKey { group_id, topic, partition } = offset_key;
        let Some(group) = self.groups.get_mut(group_id) else { return };
        let Some(partitions) = group.offsets.get_mut(topic) else { return };
        let Some(committed) = partitions.remove(partition) else { return };
        self.live_bytes -= offsets::key_bytes(group_id, topic) + committed.encoded_len();

        if partitions.is_empty() {
            group.offsets.remove(topic);
            if let Some(topic_groups) = self.topic_groups.get_mut(topic) {
                topic_groups.remove(group_id);
                if topic_groups.is_empty() {
                    self.topic_groups.remove(topic);
                }
            }
        }
    }

    /// Removes the given offsets, and the share group state of deleted topics.
    fn remove_offsets(&mut self, offset_keys: Vec<OffsetKey>, is_deleted: impl Fn(Uuid) -> bool) -> Outcome {
        let mut outcome = Outcome::default();
        self.ledger.forget_topics(is_deleted, &mut outcome.records);
        for offset_key in offset_keys {
            self.remove_offset(offset_key, &mut outcome);
        }
        outcome
    }

    /// Removes an offset from memory, and writes its tombstone.
    fn remove_offset(&mut self, offset_key: OffsetKey, outcome: &mut Outcome) {
        self.take_offset(&offset_key);
        outcome.records.push(Record::new(offset_key.encode(), None));
    }

    fn remove_group(&mut self, group_id: &Arc<str>, outcome: &mut Outcome) {
        self.end_assigned(group_id, outcome);
        let Some(group) = self.groups.remove(group_id) else { return };
        assert!(group.offsets.is_empty(), "group {group_id} is removed before its offsets");

        group.classic.cancel_deadlines(&mut self.deadlines);
        self.live_bytes -= stored_bytes(&group.classic);
        if group.classic.stored().is_some() {
            outcome.records.push(Record::new(Key::Group { group_id: group_id.clone() }.encode(), None));
        }
    }

    /// Removes the group if no member ever joined it and it has no offsets.
    fn remove_if_unused(&mut self, group_id: &Arc<str>) {
        let unused = |group: &Group| {
            group.offsets.is_empty() && group.assigned.is_none() && group.classic.is_untouched()
        };
        if self.groups.get(group_id).is_some_and(unused)
            && let Some(group) = self.groups.remove(group_id)
        {
            group.classic.cancel_deadlines(&mut self.deadlines);
        }
    }

    /// Panics if the state is inconsistent.
    #[cfg(test)]
    pub(crate) fn check_invariants(&self) {
        for group in self.groups.values() {
            group.classic.check_invariants(&self.deadlines);
            assert!(
                group.offsets.values().all(|partitions| !partitions.is_empty()),
                "a topic without offsets"
            );
        }
        let mut topic_groups: HashMap<Arc<str>, BTreeSet<Arc<str>>> = HashMap::new();
        for stored in self.offsets() {
            topic_groups.entry(stored.topic.clone()).or_default().insert(stored.group_id.clone());
        }
        assert_eq!(topic_groups, self.topic_groups, "groups with offsets of a topic");
        let live_bytes: usize = self.snapshot_records().map(|record| record.size()).sum();
        assert_eq!(live_bytes, self.live_bytes(), "bytes of live state");
        assert_eq!(
            self.deadlines.is_set(&Deadline::Expiry),
            !self.groups.is_empty(),
            "the expiration check is scheduled"
        );
    }
}

fn offset_record(offset_key: OffsetKey, committed: &CommittedOffset) -> Record {
    Record::new(offset_key.encode(), Some(committed.encode()))
}

fn pending_record(entry: PendingEntry<'_>) -> Record {
    Record { transaction: Some(entry.producer), ..offset_record(entry.key.clone(), &entry.offset.committed) }
}

/// Size of the group's metadata record, or 0 if it has none.
fn stored_bytes(classic: &ClassicGroup) -> usize {
    classic.stored().map_or(0, |stored| classic.record_bytes(stored))
}

/// Builds a member ID in Kafka's format: the client ID (or instance ID) followed by a random UUID.
fn member_id(name: &str, entropy: u128) -> Arc<str> {
    let uuid = uuid::Builder::from_random_bytes(entropy.to_be_bytes()).into_uuid();
    let prefix = &name[..name.floor_char_boundary(MAX_MEMBER_ID_PREFIX_BYTES)];
    format!("{prefix}-{uuid}").into()
}

#[cfg(test)]
mod tests;
