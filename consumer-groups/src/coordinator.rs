//! The groups and offsets of one partition of `__consumer_offsets`.

mod adopted;
mod assigned;
pub(crate) mod carried;
mod checks;
mod classic;
mod commits;
mod eviction;
mod group;
pub(crate) mod losses;
pub(crate) mod memory;
mod mirrored;
mod pauses;
mod replay;
mod restored;
pub(crate) mod rewound;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use uuid::Uuid;

pub(crate) use self::group::Group;
use crate::{
    Producer, ProducerId, State,
    assigned::{Catalog, NoTopics},
    classic::{ClassicGroup, GroupContext, Withheld},
    deadlines::{Deadline, Deadlines},
    error::GroupError,
    offsets,
    pending::{OffsetKey, Pending, PendingEntry},
    record::{Key, Record},
    request::{
        CommittedOffset, ListGroups, ListedGroup, Rebalance, RebalanceCause, Request, Response, Token,
    },
    share::ledger::Ledger,
    transactions::Partitions,
};

/// Longest string that a record can hold.
const MAX_STRING_BYTES: usize = i16::MAX as usize;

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
    /// Whether offsets outlast that time, until `Coordinator::evict` removes them.
    pub keeps_offsets: bool,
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
            keeps_offsets: false,
            offsets_retention_check_interval_ms: 600_000,
            new_member_join_timeout_ms: 300_000,
            max_record_bytes: 1 << 20,
        }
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

    /// Whether `config` is in use, apart from what [`Coordinator::limit_records`] sets.
    pub fn has_config(&self, config: &GroupConfig) -> bool {
        self.config == GroupConfig { max_record_bytes: self.config.max_record_bytes, ..config.clone() }
    }

    pub fn configure(&mut self, config: GroupConfig, now_ms: i64) {
        self.config = GroupConfig { max_record_bytes: self.config.max_record_bytes, ..config };
        self.deadlines.cancel(&Deadline::Expiry);
        self.schedule_expiry(now_ms);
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

    /// Ends a producer's transaction: applies its pending offsets on commit, or discards them on abort. The caller
    /// writes the transaction marker.
    pub fn end_transaction(&mut self, producer_id: ProducerId, commits: bool, now_ms: i64) {
        let ended = self.pending.take(producer_id);
        self.live_bytes -= ended.freed_bytes;

        if commits {
            for (offset_key, pending) in ended.offsets {
                self.pending.supersede_before(&offset_key, pending.order);
                self.store_offset(&offset_key, pending.committed, now_ms);
            }
        }
        self.schedule_expiry(now_ms);
    }

    fn put_pending(&mut self, producer: Producer, offset_key: OffsetKey, committed: CommittedOffset) {
        let change = self.pending.put(producer, offset_key, committed);
        self.live_bytes = self.live_bytes + change.added_bytes - change.freed_bytes;
    }

    /// Handles a request. `entropy` supplies the random part of a new member's ID.
    pub fn handle(&mut self, request: Request, token: Token, entropy: u128, now_ms: i64) -> Outcome {
        let mut outcome = Outcome::default();
        if let Some(rejection) = request.rejection(&self.config) {
            outcome.replies.push((token, rejection));
            return outcome;
        }
        if let Request::JoinGroup(join) = &request {
            self.note_earlier_members(&join.group_id, now_ms);
        }
        if let Some(response) = self.handle_in_assigned_group(&request, now_ms, &mut outcome) {
            outcome.replies.push((token, response));
            return outcome;
        }

        self.dispatch(request, token, entropy, now_ms, &mut outcome);
        self.schedule_expiry(now_ms);
        outcome
    }

    /// Adds the response to `outcome`, under `token`. A JoinGroup or SyncGroup that reaches its group is answered by
    /// that group instead, in this outcome or a later one.
    fn dispatch(
        &mut self,
        request: Request,
        token: Token,
        entropy: u128,
        now_ms: i64,
        outcome: &mut Outcome,
    ) {
        let response = match request {
            Request::JoinGroup(join) => match self.join(join, token, entropy, now_ms, outcome) {
                Ok(()) => return,
                Err(error) => Response::JoinGroup(Err(error)),
            },
            Request::SyncGroup(sync) => match self.sync(sync, token, now_ms, outcome) {
                Ok(()) => return,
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
                self.note_fetch(&fetch);
                Response::OffsetFetch(self.fetch_offsets(&fetch), unstable)
            }
            Request::DescribeGroup(group_id) => Response::DescribeGroup(self.describe_classic(&group_id)),
            Request::ListGroups(filter) => Response::ListGroups(self.list(&filter)),
            Request::DeleteGroup(group_id) => Response::DeleteGroup(self.delete(&group_id, outcome)),
            Request::OffsetDelete(delete) => Response::OffsetDelete(self.delete_offsets(&delete, outcome)),
        };
        outcome.replies.push((token, response));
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

    /// Replaces a group's classic state with one loaded from a record, keeping its offsets and withheld partitions, which
    /// have records of their own.
    fn replace_group(&mut self, group_id: &Arc<str>, mut classic: ClassicGroup) {
        let group = self.groups.entry(group_id.clone()).or_insert_with(|| Group::new(group_id, 0));
        self.live_bytes -= stored_bytes(&group.classic);
        classic.withheld = std::mem::take(&mut group.classic.withheld);
        self.live_bytes += stored_bytes(&classic);
        group.classic = classic;
    }

    /// Stores an offset as the latest write, which supersedes all pending transactional offsets of its key.
    fn put_offset(&mut self, offset_key: &OffsetKey, committed: CommittedOffset, now_ms: i64) {
        self.pending.supersede_all(offset_key);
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
    ///
    /// A tombstone names the topic, and removes both the committed and the pending offsets of its key. So a key is left
    /// alone if one of them belongs to a recreated topic. OffsetFetch does not return the old topic's offset.
    fn remove_offsets(&mut self, offset_keys: Vec<OffsetKey>, is_deleted: impl Fn(Uuid) -> bool) -> Outcome {
        let mut outcome = Outcome::default();
        self.ledger.forget_topics(&is_deleted, &mut outcome.records);

        let is_live = |offset: &CommittedOffset| offset.topic_id.is_nil() || !is_deleted(offset.topic_id);
        for offset_key in offset_keys {
            let committed = self.find_offset(&offset_key.group_id, &offset_key.topic, offset_key.partition);
            let has_live_offset =
                committed.is_some_and(is_live) || self.pending.offsets_of(&offset_key).any(is_live);
            if !has_live_offset {
                self.remove_offset(offset_key, &mut outcome);
            }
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
        let Some(mut group) = self.groups.remove(group_id) else { return };
        assert!(group.offsets.is_empty(), "group {group_id} is removed before its offsets");

        group.classic.cancel_deadlines(&mut self.deadlines);
        self.live_bytes -= stored_bytes(&group.classic);
        group.classic.withheld.replace(Withheld::default(), group_id, &mut outcome.records);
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

/// Size of the records that the group has of its metadata and its withheld partitions.
fn stored_bytes(classic: &ClassicGroup) -> usize {
    let metadata_bytes = classic.stored().map_or(0, |stored| classic.record_bytes(stored));
    metadata_bytes + classic.withheld.record().map_or(0, Record::size)
}

#[cfg(test)]
mod tests;
