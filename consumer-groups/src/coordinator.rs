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
    pending::{OffsetKey, Pending},
    record::{GroupMetadata, Key, Record},
    request::{
        CommittedOffset, JoinGroup, ListGroups, ListedGroup, OffsetCommit, OffsetDelete, OffsetFetch,
        OffsetsByTopic, Rebalance, RebalanceCause, Request, Response, Token,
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
        self.offsets.iter().map(|it| offsets::key_bytes(&self.group_id, &it.topic) + it.metadata.len()).sum()
    }
}

impl JoinGroup {
    fn check(&self, config: &GroupConfig) -> Result<(), GroupError> {
        if self.group_id.is_empty() || self.group_id.len() > MAX_STRING_BYTES {
            return Err(GroupError::InvalidGroupId);
        }
        let timeout_ms = self.session_timeout_ms;
        let (min_ms, max_ms) = (config.min_session_timeout_ms, config.max_session_timeout_ms);
        if !(min_ms..=max_ms).contains(&timeout_ms) {
            return Err(GroupError::InvalidSessionTimeout { timeout_ms, min_ms, max_ms });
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

fn offset_key(stored: StoredOffset<'_>) -> OffsetKey {
    (stored.group_id.clone(), stored.topic.clone(), stored.partition)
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
            Key::Offset { group_id, topic, partition } => match value {
                Some(value) => {
                    let committed = CommittedOffset::decode(value)?;
                    let stored =
                        self.groups.get(&group_id).and_then(|it| it.offsets.get(&topic)?.get(&partition));
                    // Compacting this log appends a copy of every live offset. If such a copy were treated as a new
                    // commit, it would supersede pending transactional offsets. So skip a record that equals the stored
                    // offset.
                    if stored != Some(&committed) {
                        self.put_offset(&group_id, &topic, partition, committed, 0);
                    }
                }
                None => {
                    self.take_offset(&group_id, &topic, partition);
                    self.remove_if_unused(&group_id);
                }
            },
            Key::Group { group_id } => match value {
                Some(value) => {
                    let metadata = GroupMetadata::decode(value)?;
                    metadata.check_distinct()?;
                    let classic =
                        ClassicGroup::load(group_id.clone(), metadata, Bytes::copy_from_slice(value));
                    self.replace_group(&group_id, classic);
                }
                None => {
                    self.replace_group(&group_id, ClassicGroup::new(group_id.clone(), 0));
                    self.remove_if_unused(&group_id);
                }
            },
            Key::Unknown { version: KEY_VERSION } => self.replay_own(key, value)?,
            Key::Unknown { .. } => {}
        }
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
        if let (Key::Offset { group_id, topic, partition }, Some(value)) = (Key::decode(key)?, value) {
            let (offset_key, committed) = ((group_id, topic, partition), CommittedOffset::decode(value)?);
            // Compaction of this log appends a copy of every pending transactional offset. If the offset is already
            // pending, skip the copy, so that the offset keeps its original place in the write order.
            if !self.pending.contains(producer, &offset_key, &committed) {
                self.put_pending(producer, offset_key, committed);
            }
        }
        Ok(())
    }

    /// Ends a producer's transaction: applies its pending offsets on commit, or discards them on abort. The caller
    /// writes the transaction marker.
    pub fn end_transaction(&mut self, producer_id: i64, commits: bool, now_ms: i64) {
        let (offsets, bytes) = self.pending.take(producer_id);
        self.live_bytes -= bytes;
        for (offset_key, committed, order) in offsets.into_iter().filter(|_| commits) {
            self.pending.supersede(&offset_key, Some(order));
            self.store_offset(&offset_key, committed, now_ms);
        }
        self.schedule_expiry(now_ms);
    }

    fn put_pending(&mut self, producer: (i64, i16), offset_key: OffsetKey, committed: CommittedOffset) {
        let (more, less) = self.pending.put(producer, offset_key, committed);
        self.live_bytes = self.live_bytes + more - less;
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
            group.assigned.iter_mut().for_each(|group| group.loaded(context));
        }
        self.schedule_expiry(now_ms);
        outcome
    }

    /// Handles a request. `entropy` supplies the random part of a new member's ID.
    pub fn handle(&mut self, request: Request, token: Token, entropy: u128, now_ms: i64) -> Outcome {
        let mut outcome = Outcome::default();
        let rejection = request.rejection(&self.config);
        if let Some(reply) =
            rejection.or_else(|| self.handle_classic_member_request(&request, now_ms, &mut outcome))
        {
            outcome.replies.push((token, reply));
            return outcome;
        }
        let response = match request {
            Request::JoinGroup(join) => {
                if let Err(error) = self.join(join, token, entropy, now_ms, &mut outcome) {
                    outcome.replies.push((token, Response::JoinGroup(Err(error))));
                }
                None
            }
            Request::SyncGroup(sync) => match self.member_group(&sync.group_id) {
                Err(error) => Some(Response::SyncGroup(Err(error))),
                Ok(_) => {
                    let group_id = sync.group_id.clone();
                    self.context(&group_id, now_ms, &mut outcome, |group, context| {
                        group.sync(sync, token, context)
                    });
                    None
                }
            },
            Request::Heartbeat(heartbeat) => {
                let mut result = self.member_group(&heartbeat.group_id).map(|_| ());
                if result.is_ok() {
                    self.context(&heartbeat.group_id, now_ms, &mut outcome, |group, context| {
                        result = group.heartbeat(&heartbeat, context);
                    });
                }
                Some(Response::Heartbeat(result))
            }
            Request::LeaveGroup(leave) => {
                Some(Response::LeaveGroup(match self.member_group(&leave.group_id) {
                    Err(GroupError::UnknownMember) => {
                        Ok(vec![Err(GroupError::UnknownMember); leave.members.len()])
                    }
                    Err(error) => Err(error),
                    Ok(_) => {
                        let mut results = Vec::new();
                        self.context(&leave.group_id, now_ms, &mut outcome, |group, context| {
                            results = group.leave(&leave, context);
                        });
                        self.remove_if_unused(&leave.group_id);
                        Ok(results)
                    }
                }))
            }
            Request::OffsetCommit(commit) => {
                Some(Response::OffsetCommit(self.commit_offsets(&commit, now_ms, &mut outcome)))
            }
            Request::TransactionalCommit(commit, producer) => {
                let committed = self.commit_in_transaction(&commit, producer, now_ms, &mut outcome);
                Some(Response::OffsetCommit(committed))
            }
            Request::OffsetFetch(fetch) => {
                let unstable = if fetch.report_unstable { self.unstable(&fetch) } else { Partitions::new() };
                Some(Response::OffsetFetch(self.fetch_offsets(&fetch), unstable))
            }
            Request::DescribeGroup(group_id) => Some(Response::DescribeGroup(
                self.groups
                    .get(&group_id)
                    .filter(|group| group.assigned.is_none())
                    .map(|group| group.classic.describe()),
            )),
            Request::ListGroups(filter) => Some(Response::ListGroups(self.list(&filter))),
            Request::DeleteGroup(group_id) => {
                Some(Response::DeleteGroup(self.delete(&group_id, &mut outcome)))
            }
            Request::OffsetDelete(delete) => {
                Some(Response::OffsetDelete(self.delete_offsets(&delete, &mut outcome)))
            }
        };
        outcome.replies.extend(response.map(|response| (token, response)));
        self.schedule_expiry(now_ms);
        outcome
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
                    let cause = RebalanceCause::SessionExpired { member_id: member_id.clone() };
                    self.with_assigned_group(&group_id, now_ms, &mut outcome, |group, context| {
                        group.remove_member(&member_id, cause, context)
                    });
                    self.context(&group_id, now_ms, &mut outcome, |group, context| {
                        group.session_expired(&member_id, context)
                    });
                    self.remove_if_unused(&group_id);
                }
                Deadline::Join { group_id } => {
                    self.context(&group_id, now_ms, &mut outcome, |group, context| {
                        group.join_expired(context)
                    });
                }
                Deadline::Sync { group_id } => {
                    self.context(&group_id, now_ms, &mut outcome, |group, context| {
                        group.sync_expired(context)
                    });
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
            deleted.extend(stored.filter(|stored| stored.committed.topic_id == id).map(offset_key));
        }
        deleted.extend(self.pending_of(|known| known == id));
        self.remove_offsets(deleted, |known| known == id)
    }

    /// Removes the offsets of all deleted topics. `is_deleted` is called with the topic ID that was recorded when the
    /// offset was committed. Offsets without a recorded topic ID are kept.
    pub fn remove_topics(&mut self, is_deleted: impl Fn(Uuid) -> bool) -> Outcome {
        let known = self.offsets().filter(|stored| !stored.committed.topic_id.is_nil());
        let mut deleted: Vec<OffsetKey> =
            known.filter(|stored| is_deleted(stored.committed.topic_id)).map(offset_key).collect();
        deleted.extend(self.pending_of(|id| !id.is_nil() && is_deleted(id)));
        self.remove_offsets(deleted, is_deleted)
    }

    /// The IDs of all topics that have offsets or share group state here: the candidates for `remove_topics`.
    pub fn topic_ids(&self) -> BTreeSet<Uuid> {
        let stored = self.offsets().map(|stored| stored.committed.topic_id);
        let pending = self.pending.all().into_iter().map(|(.., committed)| committed.topic_id);
        stored.chain(pending).chain(self.ledger.topic_ids()).filter(|id| !id.is_nil()).collect()
    }

    /// Keys of the pending transactional offsets whose topic ID matches the predicate.
    fn pending_of(&self, is_wanted: impl Fn(Uuid) -> bool) -> Vec<OffsetKey> {
        let all = self.pending.all().into_iter().filter(|(_, _, committed)| is_wanted(committed.topic_id));
        all.map(|(_, offset_key, _)| offset_key.clone()).collect()
    }

    pub fn committed_offset(&self, group_id: &str, topic: &str, partition: i32) -> Option<i64> {
        Some(self.groups.get(group_id)?.offsets.get(topic)?.get(&partition)?.offset)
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
        let groups = self.groups.iter();
        groups.flat_map(|(group_id, group)| group.rebalances().map(move |it| (group_id, it)))
    }

    /// Total size of the keys and values in `snapshot_records`, which is the size of the fully compacted partition.
    pub fn live_bytes(&self) -> usize {
        self.live_bytes + self.ledger.bytes()
    }

    /// Returns the whole state as records, for compacting the log. Replaying these records into an empty coordinator
    /// gives the same state as replaying the log. A failover can interrupt compaction, leaving the old log followed by
    /// a prefix of these records. Replaying such a log must also give the same state.
    pub fn snapshot_records(&self) -> impl Iterator<Item = Record> {
        let groups = self.groups.iter().filter_map(|(group_id, group)| {
            let value = group.classic.stored()?.clone();
            Some(Record::new(Key::Group { group_id: group_id.clone() }.encode(), Some(value)))
        });
        let assigned =
            self.groups.values().flat_map(|group| &group.assigned).flat_map(|group| group.records());
        let stored =
            groups.chain(assigned).chain(self.ledger.records()).chain(self.offsets().map(|stored| {
                let (group_id, topic) = (stored.group_id.clone(), stored.topic.clone());
                let key = Key::Offset { group_id, topic, partition: stored.partition }.encode();
                Record::new(key, Some(stored.committed.encode()))
            }));
        let pending = |is_superseded| {
            self.pending.superseded(is_superseded).into_iter().map(|(producer, offset_key, committed)| {
                let (group_id, topic, partition) = offset_key.clone();
                let key = Key::Offset { group_id, topic, partition }.encode();
                Record { transaction: Some(producer), ..Record::new(key, Some(committed.encode())) }
            })
        };
        // The order matters, because the last write wins on replay. First come the pending transactional offsets that a
        // later offset commit has superseded. The committed offsets follow, and then the remaining transactional
        // offsets.
        pending(true).chain(stored).chain(pending(false))
    }

    fn join(
        &mut self,
        join: JoinGroup,
        token: Token,
        entropy: u128,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<(), GroupError> {
        let too_long = |text: &Arc<str>| text.len() > MAX_STRING_BYTES;
        if too_long(&join.protocol_type) || join.protocols.iter().any(|(name, _)| too_long(name)) {
            return Err(GroupError::InconsistentProtocol);
        }
        if too_long(&join.member_id)
            || join.instance_id.as_ref().is_some_and(too_long)
            || too_long(&join.client_id)
        {
            return Err(GroupError::UnknownMember);
        }
        if !self.groups.contains_key(&join.group_id) {
            if !join.member_id.is_empty() {
                return Err(GroupError::UnknownMember);
            }
            self.groups.insert(join.group_id.clone(), Group::new(&join.group_id, now_ms));
        }
        let group_id = join.group_id.clone();
        let new_member_id = member_id(join.instance_id.as_ref().unwrap_or(&join.client_id), entropy);
        self.downgrade_if_empty(&group_id, now_ms, outcome);
        let joined = self.with_assigned_group(&group_id, now_ms, outcome, |group, context| {
            group.classic_join(&join, new_member_id.clone(), context)
        });
        if let Some(joined) = joined {
            outcome.replies.push((token, Response::JoinGroup(joined)));
            return Ok(());
        }
        self.context(&group_id, now_ms, outcome, |group, context| {
            group.join(join, token, new_member_id, context)
        });
        self.remove_if_unused(&group_id);
        Ok(())
    }

    fn commit_offsets(
        &mut self,
        commit: &OffsetCommit,
        now_ms: i64,
        outcome: &mut Outcome,
    ) -> Result<Vec<Result<(), GroupError>>, GroupError> {
        if let Some(Group { assigned: Some(group), .. }) = self.groups.get(&commit.group_id) {
            group.check_commit(commit, false)?;
        } else if self.groups.contains_key(&commit.group_id) {
            let (member_id, instance_id) = (&commit.member_id, commit.instance_id.as_ref());
            let mut allowed = Ok(());
            self.context(&commit.group_id, now_ms, outcome, |group, context| {
                allowed = group.check_commit(member_id, instance_id, commit.generation, context);
            });
            allowed?;
        } else if commit.generation >= 0 {
            return Err(match commit.supports_group_not_found {
                true => GroupError::GroupNotFound,
                false => GroupError::IllegalGeneration { generation: commit.generation },
            });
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
            let (group_id, topic) = (commit.group_id.clone(), partition.topic.clone());
            let key = Key::Offset { group_id, topic, partition: partition.partition }.encode();
            outcome.records.push(Record { transaction, ..Record::new(key, Some(committed.encode())) });
            let offset_key = (commit.group_id.clone(), partition.topic.clone(), partition.partition);
            match transaction {
                Some(producer) => self.put_pending(producer, offset_key, committed),
                None => self.put_offset(&offset_key.0, &offset_key.1, offset_key.2, committed, now_ms),
            }
            results.push(Ok(()));
        }
        Ok(results)
    }

    /// The requested partitions that have pending transactional offsets.
    fn unstable(&self, fetch: &OffsetFetch) -> Partitions {
        let mut unstable = Partitions::new();
        let mut add =
            |(_, topic, partition): OffsetKey| _ = unstable.entry(topic).or_default().insert(partition);
        match &fetch.topics {
            Some(topics) => {
                for (topic, partitions) in topics {
                    let offset_keys =
                        partitions.iter().map(|index| (fetch.group_id.clone(), topic.clone(), *index));
                    offset_keys.filter(|offset_key| self.pending.has(offset_key)).for_each(&mut add);
                }
            }
            None => {
                let all = self.pending.all().into_iter().map(|(_, offset_key, _)| offset_key.clone());
                all.filter(|(group_id, ..)| *group_id == fetch.group_id).for_each(add);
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

    fn list(&self, filter: &ListGroups) -> Vec<ListedGroup> {
        let passes = |filter: &[Arc<str>], name: &str| {
            filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(name))
        };
        let listed = self.groups.iter().map(|(id, group)| group.listed(id));
        let listed = listed.map(|it| ListedGroup { state: self.shown_state(&it.group_id, it.state), ..it });
        listed
            .filter(|it| passes(&filter.types, it.kind) && passes(&filter.states, it.state.name()))
            .collect()
    }

    fn delete(&mut self, group_id: &Arc<str>, outcome: &mut Outcome) -> Result<(), GroupError> {
        let group = self.groups.get(group_id).ok_or(GroupError::GroupNotFound)?;
        if group.state() != State::Empty {
            return Err(GroupError::NonEmptyGroup);
        }
        let stored: Vec<_> = group
            .offsets
            .iter()
            .flat_map(|(topic, partitions)| {
                partitions.keys().map(move |&partition| (topic.clone(), partition))
            })
            .collect();
        let pending = self.pending.all().into_iter().map(|(_, offset_key, _)| offset_key.clone());
        let pending =
            pending.filter(|(of, ..)| of == group_id).map(|(_, topic, partition)| (topic, partition));
        let all: BTreeSet<_> = stored.into_iter().chain(pending).collect();
        for (topic, partition) in all {
            self.remove_offset(group_id, &topic, partition, outcome);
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
            let is_read = group.is_subscribed_to(topic);
            results.push(if is_read { Err(GroupError::SubscribedToTopic) } else { Ok(()) });
            if !is_read && group.offsets.get(topic).is_some_and(|stored| stored.contains_key(partition)) {
                deleted.insert((topic.clone(), *partition));
            }
        }
        for (topic, partition) in deleted {
            self.remove_offset(&delete.group_id, &topic, partition, outcome);
        }
        Ok(results)
    }

    fn expire_offsets(&mut self, now_ms: i64, outcome: &mut Outcome) {
        let now_ms = now_ms - self.expiry_delay_ms;
        let mut expired = Vec::new();
        let mut unused = Vec::new();
        for (group_id, group) in &self.groups {
            let gone = offsets::expired(group, &group.offsets, now_ms, self.config.offsets_retention_ms);
            let stored: usize = group.offsets.values().map(BTreeMap::len).sum();
            if gone.len() == stored && group.is_removable() {
                unused.push(group_id.clone());
            }
            expired.extend(gone.into_iter().map(|(topic, partition)| (group_id.clone(), topic, partition)));
        }
        for (group_id, topic, partition) in expired {
            self.remove_offset(&group_id, &topic, partition, outcome);
            *self.expired.entry(group_id).or_default() += 1;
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

    /// Looks up the group for a request that only group members send. Fails with UNKNOWN_MEMBER_ID if the group does
    /// not exist.
    fn member_group(&self, group_id: &Arc<str>) -> Result<&Group, GroupError> {
        self.groups.get(group_id).ok_or(GroupError::UnknownMember)
    }

    /// Runs `act` on a classic group and adjusts `live_bytes` for any change in its record's size.
    fn context(
        &mut self,
        group_id: &Arc<str>,
        now_ms: i64,
        outcome: &mut Outcome,
        act: impl FnOnce(&mut ClassicGroup, &mut GroupContext<'_>),
    ) {
        let Some(group) = self.groups.get_mut(group_id) else { return };
        let before = stored_bytes(&group.classic);
        let context = &mut GroupContext {
            now_ms,
            config: &self.config,
            catalog: &*self.catalog,
            deadlines: &mut self.deadlines,
            outcome,
        };
        act(&mut group.classic, context);
        self.live_bytes = self.live_bytes - before + stored_bytes(&group.classic);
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

    fn put_offset(
        &mut self,
        group_id: &Arc<str>,
        topic: &Arc<str>,
        partition: i32,
        committed: CommittedOffset,
        now_ms: i64,
    ) {
        let offset_key = (group_id.clone(), topic.clone(), partition);
        self.pending.supersede(&offset_key, None);
        self.store_offset(&offset_key, committed, now_ms);
    }

    fn store_offset(
        &mut self,
        (group_id, topic, partition): &OffsetKey,
        committed: CommittedOffset,
        now_ms: i64,
    ) {
        let group = self.groups.entry(group_id.clone()).or_insert_with(|| Group::new(group_id, now_ms));
        let key_bytes = offsets::key_bytes(group_id, topic);
        self.live_bytes += key_bytes + committed.encoded_len();
        let partitions = group.offsets.entry(topic.clone()).or_default();
        if partitions.is_empty() {
            self.topic_groups.entry(topic.clone()).or_default().insert(group_id.clone());
        }
        if let Some(earlier) = partitions.insert(*partition, committed) {
            self.live_bytes -= key_bytes + earlier.encoded_len();
        }
    }

    fn take_offset(&mut self, group_id: &Arc<str>, topic: &Arc<str>, partition: i32) {
        self.live_bytes -= self.pending.forget(&(group_id.clone(), topic.clone(), partition));
        let Some(group) = self.groups.get_mut(group_id) else { return };
        let Some(partitions) = group.offsets.get_mut(topic) else { return };
        let Some(committed) = partitions.remove(&partition) else { return };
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
        for (group_id, topic, partition) in offset_keys {
            self.remove_offset(&group_id, &topic, partition, &mut outcome);
        }
        outcome
    }

    fn remove_offset(
        &mut self,
        group_id: &Arc<str>,
        topic: &Arc<str>,
        partition: i32,
        outcome: &mut Outcome,
    ) {
        self.take_offset(group_id, topic, partition);
        let key = Key::Offset { group_id: group_id.clone(), topic: topic.clone(), partition }.encode();
        outcome.records.push(Record::new(key, None));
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

/// Size of the group's metadata record, or 0 if it has none.
fn stored_bytes(classic: &ClassicGroup) -> usize {
    classic.stored().map_or(0, |stored| classic.record_bytes(stored))
}

/// Builds a member ID in Kafka's format: the client ID (or instance ID) followed by a random UUID.
fn member_id(name: &str, entropy: u128) -> Arc<str> {
    let uuid = uuid::Builder::from_random_bytes(entropy.to_be_bytes()).into_uuid();
    let mut end = name.len().min(MAX_MEMBER_ID_PREFIX_BYTES);
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}-{uuid}", &name[..end]).into()
}

#[cfg(test)]
mod tests;
