//! Persisted share partition (queue) state, kept by the group coordinator.
//!
//! When a partition leader loads a queue, it picks a random lease ID. Each update from that leader carries the lease ID
//! and a sequence number. An update with a different lease ID or an old sequence number is rejected. Resetting or
//! deleting the group's offsets revokes the lease.
//!
//! A group's start offsets are initialized for all partitions of a topic at once (`begin`). A partition added later
//! starts at its first record.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Bits, PAGE, Page, Progress, StoredLocks, or_default};
use crate::{
    GroupError, Record, RecordError,
    assigned::PartitionId,
    own_record::{Part, value_of},
};

/// A fencing token. Only the partition leader that holds it may update the queue's state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The epoch of the partition's leader.
    pub leader_epoch: i32,
    /// A random nonzero ID while a leader holds the lease, otherwise 0.
    pub id: u64,
    /// Sequence number of the last update.
    pub sequence: u64,
}

impl Lease {
    fn is_held(self) -> bool {
        self.id != 0
    }

    fn revoked(self) -> Self {
        Self { id: 0, ..self }
    }
}

/// Summary of a share group's progress in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareProgressSummary {
    /// The share partition start offset: the first record whose delivery is not complete.
    pub start: i64,
    /// Number of offsets above `start` whose delivery is complete.
    pub finished: i64,
    /// The epoch of the leader that last loaded the queue.
    pub leader_epoch: i32,
    /// Number of records written to the dead-letter topic.
    pub dead_lettered: u64,
}

/// The stored state of a share partition, apart from its pages.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Head {
    lease: Lease,
    end: i64,
    delay_ms: i64,
    #[serde(deserialize_with = "or_default")]
    dead_lettered: u64,
    /// Whether the group's start offsets for this topic are initialized. The flag may be set on only some of the
    /// topic's partitions. The topic counts as initialized if any of its partitions has the flag or a lease.
    #[serde(deserialize_with = "or_default")]
    has_begun: bool,
    /// In a topic with `write.caching`, the leader epoch that `end` belongs to while no leader holds the lease.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    log_epoch: Option<i32>,
}

impl Head {
    fn has_begun(&self) -> bool {
        self.has_begun || self.lease.is_held()
    }

    fn leader_epoch(&self) -> Option<i32> {
        if self.lease.is_held() { Some(self.lease.leader_epoch) } else { self.log_epoch }
    }

    /// The head with this end offset, and without a lease.
    fn revoked_at(self, end: i64) -> Self {
        Self { lease: self.lease.revoked(), end, has_begun: self.has_begun(), log_epoch: None, ..self }
    }
}

/// Some consumers, such as HTTP workers, use a share group without joining it. The group counts as active for this long
/// after such a consumer's last reported activity.
const ACTIVE_MS: i64 = 30_000;

/// The value of a page's record.
#[derive(Deserialize)]
struct StoredPage(Page, #[serde(deserialize_with = "or_default")] Vec<StoredLocks>);

fn page_record(group: &str, partition: PartitionId, base: i64, page: Option<&Page>) -> Record {
    // The value has the layout of `StoredPage`.
    let value = page.map(|page| (page, &page.locks));
    Part::Page(partition, base).record(group, value.as_ref())
}

fn head_record(group: &str, partition: PartitionId, head: Option<&Head>) -> Record {
    Part::Queue(partition).record(group, head)
}

/// The stored state of one share partition.
#[derive(Debug, Default)]
struct Entry {
    head: Option<Head>,
    pages: BTreeMap<i64, Page>,
}

impl Entry {
    fn summary(&self) -> Option<ShareProgressSummary> {
        let Head { lease, end, dead_lettered, .. } = self.head?;

        let first_open = self.pages.iter().find_map(|(base, page)| page.open.offsets(*base).next());
        let start = first_open.unwrap_or(end).min(end);
        let open: i64 = self.pages.values().map(|page| page.open.count()).sum();
        let finished = (end - start - open).max(0);

        Some(ShareProgressSummary { start, finished, leader_epoch: lease.leader_epoch, dead_lettered })
    }
}

/// The persisted state of all share partitions of one coordinator.
#[derive(Debug, Default)]
pub struct Ledger {
    groups: BTreeMap<Arc<str>, BTreeMap<PartitionId, Entry>>,
    /// The total size of the records that store `groups`.
    bytes: usize,
    /// For each group, the time until which it counts as active because of consumers that are not members, such as HTTP
    /// workers. Not persisted.
    active: BTreeMap<Arc<str>, i64>,
}

impl Ledger {
    /// Whether the group's start offsets for this topic are initialized.
    pub fn has_begun(&self, group: &str, topic: Uuid) -> bool {
        let Some(entries) = self.groups.get(group) else { return false };
        let of_topic = entries.range(PartitionId::new(topic, 0)..=PartitionId::new(topic, i32::MAX));
        of_topic.filter_map(|(_, entry)| entry.head).any(|head| head.has_begun())
    }

    /// Initializes the group's start offsets for a topic, unless already done. Offsets set by an administrator are
    /// kept.
    pub fn begin(
        &mut self,
        group: &str,
        topic: Uuid,
        starts: &BTreeMap<i32, i64>,
        records: &mut Vec<Record>,
    ) {
        if self.has_begun(group, topic) {
            return;
        }

        for (index, start) in starts {
            let partition = PartitionId::new(topic, *index);
            let head = self.head(group, partition).unwrap_or(Head { end: *start, ..Head::default() });
            records.push(self.put_head(group, partition, Some(Head { has_begun: true, ..head })));
        }
    }

    /// Records activity by a consumer that is not a group member, such as an HTTP worker.
    pub fn note_consumer(&mut self, group: &str, now_ms: i64) {
        self.active.insert(group.into(), now_ms + ACTIVE_MS);
    }

    /// Whether the group recently had a non-member consumer, such as an HTTP worker.
    pub fn is_active(&self, group: &str) -> bool {
        self.active.contains_key(group)
    }

    /// Marks a group as inactive if no non-member consumer, such as an HTTP worker, was reported within `ACTIVE_MS`.
    pub fn expire_consumers(&mut self, now_ms: i64) {
        self.active.retain(|_, until_ms| *until_ms > now_ms);
    }

    /// Makes a partition leader the only writer of a share partition's state, and returns that state. A new share
    /// partition starts at offset `start`.
    ///
    /// # Errors
    /// [`GroupError::FencedLeader`].
    pub fn load(
        &mut self,
        group: &str,
        partition: PartitionId,
        lease: Lease,
        start: i64,
        records: &mut Vec<Record>,
    ) -> Result<Progress, GroupError> {
        let head = self.head(group, partition).unwrap_or(Head { lease, end: start, ..Head::default() });
        if head.lease.leader_epoch > lease.leader_epoch {
            return Err(GroupError::FencedLeader);
        }

        let leased = Head { lease, log_epoch: None, ..head };
        records.push(self.put_head(group, partition, Some(leased)));

        let entry = &self.groups[group][&partition];
        let pages = entry.pages.iter().map(|(base, page)| (*base, Some(page.clone()))).collect();
        Ok(Progress { end: head.end, delay_ms: head.delay_ms, pages, dead_lettered: head.dead_lettered })
    }

    /// Persists an update of the delivery state. A crash may keep only a prefix of the records written, so their order
    /// matters. An end offset that increases is written after the per-offset state (`pages`). An end offset that
    /// decreases is written before that state.
    ///
    /// # Errors
    /// [`GroupError::FencedProgress`].
    pub fn store(
        &mut self,
        group: &str,
        partition: PartitionId,
        lease: Lease,
        change: Progress,
        records: &mut Vec<Record>,
    ) -> Result<(), GroupError> {
        let head = self.head(group, partition).ok_or(GroupError::FencedProgress)?;
        if head.lease.id != lease.id || head.lease.sequence >= lease.sequence {
            return Err(GroupError::FencedProgress);
        }

        let Progress { end, delay_ms, pages, dead_lettered } = change;
        if pages.is_empty() && end == head.end && delay_ms == head.delay_ms {
            return Ok(());
        }

        let next =
            Head { lease, end, delay_ms, dead_lettered: dead_lettered.max(head.dead_lettered), ..head };
        if end < head.end {
            records.push(self.put_head(group, partition, Some(next)));
        }
        for (base, page) in pages {
            records.push(self.put_page(group, partition, base, page));
        }
        records.push(self.put_head(group, partition, Some(next)));
        Ok(())
    }

    /// The leader epoch in which the share partition's state was written; `None` if no leader has loaded the state
    /// since the start offset was set, unless `set_epoch` has noted one.
    pub fn leader_epoch(&self, group: &str, partition: PartitionId) -> Option<i32> {
        self.head(group, partition)?.leader_epoch()
    }

    /// Each of a group's share partitions, with its `leader_epoch`.
    pub(crate) fn leader_epochs(&self, group: &str) -> impl Iterator<Item = (PartitionId, Option<i32>)> {
        let entries = self.groups.get(group).into_iter().flatten();
        entries.filter_map(|(partition, entry)| Some((*partition, entry.head?.leader_epoch())))
    }

    /// Notes that the state belongs to `epoch`, and lowers its end offset to `max_end`. This revokes the lease. Returns
    /// the former end offset.
    pub(crate) fn set_epoch(
        &mut self,
        group: &str,
        partition: PartitionId,
        epoch: i32,
        max_end: i64,
        records: &mut Vec<Record>,
    ) -> Option<i64> {
        let before = self.head(group, partition)?;
        let head = Head { log_epoch: Some(epoch), ..before.revoked_at(before.end.min(max_end)) };
        records.push(self.put_head(group, partition, Some(head)));
        Some(before.end)
    }

    /// Discards the delivery state from offset `end` on. This is needed when the log has lost those records, because it
    /// will reuse their offsets. This call only lowers the stored end offset; the next leader drops the per-offset
    /// state beyond that offset. Does nothing if the stored leader epoch is no longer `epoch`. Returns whether the end
    /// offset was lowered.
    pub fn truncate(
        &mut self,
        group: &str,
        partition: PartitionId,
        epoch: Option<i32>,
        end: i64,
        records: &mut Vec<Record>,
    ) -> bool {
        let Some(head) = self.head(group, partition) else { return false };
        if head.leader_epoch() != epoch || head.end <= end {
            return false;
        }

        records.push(self.put_head(group, partition, Some(head.revoked_at(end))));
        true
    }

    /// Like `truncate`, for all queues of a restored cluster. It also forgets their leader epochs, which the bucket may
    /// not have seen, and which would then fence the restored leaders.
    pub(crate) fn restore(&mut self, ends: &HashMap<PartitionId, i64>, records: &mut Vec<Record>) {
        let groups: Vec<_> = self.groups().cloned().collect();
        for group in groups {
            let partitions: Vec<_> = self.groups[&group].keys().copied().collect();
            for partition in partitions {
                let Some(head) = self.head(&group, partition) else { continue };
                let Some(&log_end) = ends.get(&partition) else { continue };

                let restored = Head { lease: Lease::default(), ..head.revoked_at(head.end.min(log_end)) };
                records.push(self.put_head(&group, partition, Some(restored)));
            }
        }
    }

    /// Replaces the state of a share partition by the one in `other`.
    pub(crate) fn copy_from(
        &mut self,
        other: &Self,
        group: &str,
        partition: PartitionId,
        records: &mut Vec<Record>,
    ) {
        let Some(entry) = other.groups.get(group).and_then(|entries| entries.get(&partition)) else { return };
        self.replace(group, partition, entry.head, records);
        for (base, page) in &entry.pages {
            records.push(self.put_page(group, partition, *base, Some(page.clone())));
        }
    }

    /// Returns the finished records among the sorted `offsets` to the queue, also those that await their dead letter.
    pub(crate) fn reopen(&mut self, group: &str, partition: PartitionId, offsets: &[i64]) -> Vec<Record> {
        let Some(head) = self.head(group, partition) else { return Vec::new() };
        // The queue will read the offsets from its end offset on anyway.
        let already_read = &offsets[..offsets.partition_point(|offset| *offset < head.end)];

        let mut records = Vec::new();
        for in_page in already_read.chunk_by(|one, next| one / PAGE == next / PAGE) {
            let base = in_page[0] / PAGE * PAGE;
            let empty = || Page { open: Bits::default(), due_ms: 0, tried: Vec::new(), locks: Vec::new() };
            let before = self.groups[group][&partition].pages.get(&base).cloned().unwrap_or_else(empty);

            let mut page = before.clone();
            for offset in in_page {
                page.open.set(*offset, true);
            }
            page.tried.retain(|(offset, failed)| {
                let is_dead_and_reopened = failed.cause.is_some() && in_page.binary_search(offset).is_ok();
                !is_dead_and_reopened
            });

            if page != before {
                records.push(self.put_page(group, partition, base, Some(Page { due_ms: 0, ..page })));
            }
        }
        records
    }

    /// The state of each queue in a topic that is about to be deleted, with its group and its partition's index.
    pub fn of_topic(&self, topic: Uuid) -> Vec<(Arc<str>, i32, Progress)> {
        let mut found = Vec::new();
        for (group, entries) in &self.groups {
            for (partition, entry) in
                entries.range(PartitionId::new(topic, 0)..=PartitionId::new(topic, i32::MAX))
            {
                let Some(Head { end, delay_ms, dead_lettered, .. }) = entry.head else { continue };
                let pages = entry.pages.iter().map(|(base, page)| (*base, Some(page.clone()))).collect();
                found.push((
                    Arc::clone(group),
                    partition.index,
                    Progress { end, delay_ms, pages, dead_lettered },
                ));
            }
        }
        found
    }

    /// Stores a result of `of_topic` for an undeleted partition that ends at `log_end`, unless the queue has state there.
    pub fn put_back(
        &mut self,
        group: &str,
        partition: PartitionId,
        saved: Progress,
        log_end: i64,
        records: &mut Vec<Record>,
    ) {
        if self.head(group, partition).is_some() {
            return;
        }

        // The head comes last, so that a repeat completes a prefix of these records.
        let Progress { end, delay_ms, pages, dead_lettered } = saved;
        for (base, page) in pages {
            records.push(self.put_page(group, partition, base, page));
        }
        let head =
            Head { end: end.min(log_end), delay_ms, dead_lettered, has_begun: true, ..Head::default() };
        records.push(self.put_head(group, partition, Some(head)));
    }

    /// Resets a queue to offset `start`, discarding its delivery state.
    pub fn reset(&mut self, group: &str, partition: PartitionId, start: i64, records: &mut Vec<Record>) {
        let before = self.head(group, partition).unwrap_or_default();
        self.replace(group, partition, Some(Head { delay_ms: 0, ..before.revoked_at(start) }), records);
    }

    /// Removes a group's queues (share partitions) for the topics that match `is_selected`. Returns whether any queue
    /// was removed.
    pub fn forget(
        &mut self,
        group: &str,
        is_selected: impl Fn(Uuid) -> bool,
        records: &mut Vec<Record>,
    ) -> bool {
        let all = self.groups.get(group).into_iter().flat_map(BTreeMap::keys);
        let selected: Vec<_> = all.copied().filter(|partition| is_selected(partition.topic_id)).collect();

        for partition in &selected {
            self.replace(group, *partition, None, records);
        }
        !selected.is_empty()
    }

    /// The share groups that have share partition state.
    pub fn groups(&self) -> impl Iterator<Item = &Arc<str>> {
        self.groups.keys()
    }

    /// Summarizes the group's progress in each partition.
    pub fn progress_by_partition(&self, group: &str) -> BTreeMap<PartitionId, ShareProgressSummary> {
        let entries = self.groups.get(group).into_iter().flatten();
        entries.filter_map(|(partition, entry)| Some((*partition, entry.summary()?))).collect()
    }

    pub(crate) fn topic_ids(&self) -> impl Iterator<Item = Uuid> {
        self.groups.values().flat_map(|queues| queues.keys()).map(|partition| partition.topic_id)
    }

    pub(crate) fn forget_topics(&mut self, is_deleted: impl Fn(Uuid) -> bool, records: &mut Vec<Record>) {
        let groups: Vec<_> = self.groups().cloned().collect();
        for group in groups {
            self.forget(&group, &is_deleted, records);
        }
    }

    pub(crate) fn replay_head(
        &mut self,
        group: &str,
        partition: PartitionId,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        self.put_head(group, partition, value_of(value)?);
        Ok(())
    }

    pub(crate) fn replay_page(
        &mut self,
        group: &str,
        partition: PartitionId,
        base: i64,
        value: Option<&[u8]>,
    ) -> Result<(), RecordError> {
        let page = value_of(value)?.map(|StoredPage(page, locks)| Page { locks, ..page });
        self.put_page(group, partition, base, page);
        Ok(())
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that restore the whole ledger when replayed.
    pub(crate) fn records(&self) -> impl Iterator<Item = Record> {
        self.groups.iter().flat_map(|(group, entries)| {
            entries.iter().flat_map(|(partition, Entry { head, pages })| {
                let pages =
                    pages.iter().map(|(base, page)| page_record(group, *partition, *base, Some(page)));
                pages.chain(head.map(|head| head_record(group, *partition, Some(&head))))
            })
        })
    }

    fn head(&self, group: &str, partition: PartitionId) -> Option<Head> {
        self.groups.get(group)?.get(&partition)?.head
    }

    /// Replaces the head of a share partition, and deletes its pages.
    fn replace(
        &mut self,
        group: &str,
        partition: PartitionId,
        head: Option<Head>,
        records: &mut Vec<Record>,
    ) {
        records.push(self.put_head(group, partition, head));

        let bases: Vec<_> = self.edit(group, partition, |entry| entry.pages.keys().copied().collect());
        for base in bases {
            records.push(self.put_page(group, partition, base, None));
        }
    }

    /// Sets or deletes the head in memory, and returns the record that stores the change.
    fn put_head(&mut self, group: &str, partition: PartitionId, head: Option<Head>) -> Record {
        let before = self.edit(group, partition, |entry| std::mem::replace(&mut entry.head, head));

        let replaced = head_record(group, partition, before.as_ref());
        let record = head_record(group, partition, head.as_ref());
        self.update_bytes(&replaced, &record);
        record
    }

    /// Sets or deletes a page in memory, and returns the record that stores the change.
    fn put_page(&mut self, group: &str, partition: PartitionId, base: i64, page: Option<Page>) -> Record {
        let before = self.edit(group, partition, |entry| match page.clone() {
            Some(page) => entry.pages.insert(base, page),
            None => entry.pages.remove(&base),
        });

        let replaced = page_record(group, partition, base, before.as_ref());
        let record = page_record(group, partition, base, page.as_ref());
        self.update_bytes(&replaced, &record);
        record
    }

    /// Updates the live byte count as `record` supersedes `replaced`. Tombstones do not count.
    fn update_bytes(&mut self, replaced: &Record, record: &Record) {
        let live_bytes = |record: &Record| if record.value.is_some() { record.size() } else { 0 };
        self.bytes = self.bytes + live_bytes(record) - live_bytes(replaced);
    }

    /// Modifies the entry of a share partition, creating it if needed. An entry or a group that is left empty is removed.
    fn edit<T>(&mut self, group: &str, partition: PartitionId, edit: impl FnOnce(&mut Entry) -> T) -> T {
        let entries = self.groups.entry(group.into()).or_default();
        let entry = entries.entry(partition).or_default();
        let result = edit(entry);

        if entry.head.is_none() && entry.pages.is_empty() {
            entries.remove(&partition);
        }
        if entries.is_empty() {
            self.groups.remove(group);
            self.active.remove(group);
        }
        result
    }
}
