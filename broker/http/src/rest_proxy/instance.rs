//! A consumer that this node runs on behalf of a REST Proxy client. It is either a member of a KIP-848 group or has
//! manually assigned partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_formats::records::json::ConsumedRecord;
use alluvium_protocol::Str;
use alluvium_schemas::JsonStyle;
use alluvium_service::{
    caller::Caller,
    error::ServiceError,
    memory::Share,
    operations::{
        clients::SourceKind,
        groups::{
            MemberUpdate, assigned_topic,
            routed::{Commits, commit, committed_in, consumer_heartbeat},
        },
        read::{Cursor, Positions, locate, rotate_randomly},
    },
};
use consumer_groups::assigned::{LEAVE_GROUP_EPOCH, PartitionId};
use serde::Deserialize;
use tokio::time::Instant;
use uuid::Uuid;

use super::format::Format;
use crate::groups::without_metadata;

/// The member epoch with which a consumer joins its group.
pub(super) const JOIN_EPOCH: i32 = 0;
const REBALANCE_TIMEOUT_MS: i32 = 60_000;
const MAX_POLL_RECORDS: usize = 500;
/// How often a poll of several topics looks for records.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Approximate memory for a name in a subscription, besides its text.
const NAME_BYTES: usize = 50;

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Subscription {
    pub(super) topics: Option<Vec<String>>,
    topic_pattern: Option<String>,
}

impl Subscription {
    /// Approximate memory used by the subscription, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.topics.iter().flatten().chain(&self.topic_pattern).map(|name| name.len() + NAME_BYTES).sum()
    }
}

pub(super) struct Instance {
    pub(super) caller: Caller,
    pub(super) group: String,
    pub(super) format: Format,
    /// Where to start in a partition with no committed offset (`auto.offset.reset`): `start` or `end`.
    pub(super) reset: &'static str,
    /// Whether auto-commit is enabled. Offsets are then committed on the next poll, and when the client releases its
    /// partitions.
    pub(super) auto_commits: bool,
    pub(super) subscription: Option<Subscription>,
    pub(super) member_id: Str,
    pub(super) member_epoch: i32,
    /// The positions in the assigned partitions, by topic ID.
    pub(super) cursors: BTreeMap<Uuid, Cursor>,
    /// Whether the client has received records whose offsets are not committed yet.
    pub(super) has_uncommitted: bool,
    pub(super) last_used: Instant,
    /// The subscription's share of the memory budget.
    pub(super) memory: Option<Share>,
}

impl Instance {
    /// Sends a full (non-incremental) group heartbeat and applies the returned assignment.
    pub(super) async fn heartbeat(&mut self) -> Result<(), ServiceError> {
        let Some(Subscription { topics, topic_pattern }) = self.subscription.clone() else { return Ok(()) };

        let owned = self
            .cursors
            .iter()
            .map(|(topic_id, cursor)| (*topic_id, cursor.positions.keys().copied().collect()));
        let is_joining = self.member_epoch == JOIN_EPOCH;
        let update = MemberUpdate {
            group_id: self.group.as_str().into(),
            member_id: self.member_id.clone(),
            epoch: self.member_epoch,
            rebalance_timeout_ms: REBALANCE_TIMEOUT_MS,
            topics: Some(topics.into_iter().flatten().map(Str::from).collect()),
            pattern: if is_joining { topic_pattern.map(Str::from) } else { None },
            owned: Some(owned.collect()),
            ..Default::default()
        };

        match consumer_heartbeat(&self.caller, &update).await {
            Ok(response) => {
                self.member_epoch = response.epoch;
                // Shows the connection as a consumer of the group in the list of clients.
                self.caller.context.connection.polls(SourceKind::Group, &self.group);
                let Some(assignment) = response.assignment else { return Ok(()) };
                self.assign(assignment).await
            }
            Err(error) => {
                self.lose_membership();
                Err(error)
            }
        }
    }

    /// Releases the assigned partitions and leaves the group.
    pub(super) async fn leave(&mut self) {
        self.auto_commit().await;

        self.member_epoch = LEAVE_GROUP_EPOCH;
        // If this fails, the member is removed when its session times out.
        let _ = self.heartbeat().await;

        self.lose_membership();
        self.subscription = None;
        self.memory = None;
    }

    /// Forgets the assignment, so that the next heartbeat joins the group again.
    fn lose_membership(&mut self) {
        self.member_epoch = JOIN_EPOCH;
        self.cursors.clear();
    }

    /// Replaces the assigned partitions. Background heartbeats also call this method, so it can run after the client
    /// has died without processing the records delivered to it. The method therefore does not commit the offsets of
    /// those records.
    pub(super) async fn assign(&mut self, mut wanted: BTreeSet<PartitionId>) -> Result<(), ServiceError> {
        // Partitions that stay assigned keep their positions. Only the new ones remain in `wanted`.
        self.cursors.retain(|topic_id, cursor| {
            cursor.positions.retain(|index, _| wanted.remove(&PartitionId::new(*topic_id, *index)));
            !cursor.positions.is_empty()
        });

        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        for PartitionId { topic_id, index } in wanted {
            by_topic.entry(topic_id).or_default().push(index);
        }
        for (topic_id, partitions) in by_topic {
            self.add_partitions(topic_id, partitions).await?;
        }
        Ok(())
    }

    /// Starts to read `partitions`, which are sorted, at their committed offsets or else at `reset`.
    async fn add_partitions(&mut self, topic_id: Uuid, partitions: Vec<i32>) -> Result<(), ServiceError> {
        let topic = assigned_topic(&self.caller, topic_id)?;
        let mut positions = locate(&self.caller, &topic, None, self.reset).await?;
        positions.retain(|index, _| partitions.binary_search(index).is_ok());

        let requested = vec![(Str::from(&**topic.name()), partitions)];
        let committed = committed_in(&self.caller, &self.group, Some(requested)).await?;
        let committed = committed.get(&**topic.name());
        let mut never_committed = Positions::new();
        for (index, position) in &mut positions {
            if let Some((offset, _)) = committed.and_then(|committed| committed.get(index)) {
                *position = *offset;
            } else {
                never_committed.insert(*index, *position);
            }
        }

        // Commit the starting offsets of partitions that have no committed offset. Otherwise a partition's next
        // consumer would apply `auto.offset.reset` again, start at a later log end offset, and skip records.
        if self.auto_commits && !never_committed.is_empty() {
            let result = self.commit(topic.name(), without_metadata(&never_committed)).await;
            self.has_uncommitted |= result.is_err();
        }

        // Whether a position beyond the log end offset resets to the start, and not to the end.
        let restarts = self.reset == "start";
        let new_cursor = || Cursor { restarts, ..Cursor::new(topic, Positions::new()) };
        self.cursors.entry(topic_id).or_insert_with(new_cursor).positions.extend(positions);
        Ok(())
    }

    /// Commits as a member of the group if the instance has a subscription.
    pub(super) async fn commit(&self, topic: &str, commits: Commits) -> Result<(), ServiceError> {
        let member = self.subscription.is_some().then(|| (self.member_id.clone(), self.member_epoch));
        commit(&self.caller, &self.group, member, topic, commits).await
    }

    pub(super) async fn commit_all(&mut self) -> Result<(), ServiceError> {
        for cursor in self.cursors.values() {
            self.commit(cursor.topic.name(), without_metadata(&cursor.positions)).await?;
        }
        self.has_uncommitted = false;
        Ok(())
    }

    pub(super) async fn auto_commit(&mut self) {
        if self.auto_commits && self.has_uncommitted {
            // If the commit fails, the records may be delivered again.
            let _ = self.commit_all().await;
        }
    }

    /// Returns the next records from one of the assigned topics.
    pub(super) async fn poll(
        &mut self,
        max_bytes: usize,
        wait: Duration,
    ) -> Result<Vec<ConsumedRecord>, ServiceError> {
        if self.member_epoch == JOIN_EPOCH {
            self.heartbeat().await?;
        }
        self.auto_commit().await;

        let decodes = matches!(self.format, Format::Schema(_)).then_some(JsonStyle::Specified);
        let deadline = Instant::now() + wait;
        loop {
            // A wait for one of several topics would delay the records of the others.
            let wait = if self.cursors.len() == 1 { deadline - Instant::now() } else { Duration::ZERO };
            for cursor in rotate_randomly(self.cursors.values_mut().collect()) {
                // Read with a clone of the cursor, so that a cancelled request leaves the positions unchanged.
                let mut advanced = Cursor { max_bytes, decodes, ..cursor.clone() };
                let records = advanced.next(&self.caller, MAX_POLL_RECORDS, wait).await?;
                *cursor = Cursor { memory: None, notes: Vec::new(), ..advanced };

                if !records.is_empty() {
                    self.has_uncommitted = true;
                    return Ok(records);
                }
            }

            if Instant::now() >= deadline || self.caller.broker.stopping.is_set() {
                return Ok(Vec::new());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
