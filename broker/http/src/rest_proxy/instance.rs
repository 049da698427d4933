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

use super::Format;
use crate::groups::without_metadata;

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Subscription {
    pub(super) topics: Option<Vec<String>>,
    topic_pattern: Option<String>,
}

impl Subscription {
    /// Approximate memory used by the subscription, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.topics.iter().flatten().chain(&self.topic_pattern).map(|name| name.len() + 50).sum()
    }
}

pub(super) struct Instance {
    pub(super) caller: Caller,
    pub(super) group: String,
    pub(super) format: Format,
    /// Where to start in a partition with no committed offset (`auto.offset.reset`).
    pub(super) reset: &'static str,
    /// Whether auto-commit is enabled. Offsets are then committed on the next poll, and when the client releases its
    /// partitions.
    pub(super) commits: bool,
    pub(super) subscription: Option<Subscription>,
    /// The member's id and epoch.
    pub(super) member: (Str, i32),
    pub(super) cursors: BTreeMap<Uuid, Cursor>,
    /// Whether the client has received records whose offsets are not committed yet.
    pub(super) has_uncommitted: bool,
    pub(super) used: Instant,
    /// The subscription's share of the memory budget.
    pub(super) memory: Option<Share>,
}

impl Instance {
    /// Sends a full (non-incremental) group heartbeat and applies the returned assignment.
    pub(super) async fn heartbeat(&mut self) -> Result<(), ServiceError> {
        let Some(Subscription { topics, topic_pattern }) = self.subscription.clone() else { return Ok(()) };
        let owned = self.cursors.iter().map(|(id, it)| (*id, it.positions.keys().copied().collect()));
        let is_joining = self.member.1 == 0;
        let update = MemberUpdate {
            group_id: self.group.as_str().into(),
            member_id: self.member.0.clone(),
            epoch: self.member.1,
            rebalance_timeout_ms: 60_000,
            topics: Some(topics.into_iter().flatten().map(Str::from).collect()),
            pattern: if is_joining { topic_pattern.map(Str::from) } else { None },
            owned: Some(owned.collect()),
            ..Default::default()
        };
        match consumer_heartbeat(&self.caller, &update).await {
            Ok(response) => {
                self.member.1 = response.epoch;
                self.caller.context.connection.polls(SourceKind::Group, &self.group);
                let Some(assignment) = response.assignment else { return Ok(()) };
                self.assign(assignment).await
            }
            Err(error) => {
                (self.member.1, self.cursors) = Default::default();
                Err(error)
            }
        }
    }

    /// Releases the assigned partitions and leaves the group.
    pub(super) async fn leave(&mut self) {
        self.auto_commit().await;
        self.member.1 = LEAVE_GROUP_EPOCH;
        // If this fails, the member is removed when its session times out.
        let _ = self.heartbeat().await;
        (self.member.1, self.cursors, self.subscription, self.memory) = Default::default();
    }

    /// Replaces the assigned partitions. Background heartbeats also call this method, so it can run after the client
    /// has died without processing the records delivered to it. The method therefore does not commit the offsets of
    /// those records.
    pub(super) async fn assign(&mut self, mut wanted: BTreeSet<PartitionId>) -> Result<(), ServiceError> {
        self.cursors.retain(|id, cursor| {
            cursor.positions.retain(|index, _| wanted.remove(&PartitionId::new(*id, *index)));
            !cursor.positions.is_empty()
        });
        let mut by_topic = BTreeMap::<_, Vec<_>>::new();
        for PartitionId { topic_id, index } in wanted {
            by_topic.entry(topic_id).or_default().push(index);
        }
        for (topic_id, partitions) in by_topic {
            let topic = assigned_topic(&self.caller, topic_id)?;
            let mut positions = locate(&self.caller, &topic, None, self.reset).await?;
            positions.retain(|index, _| partitions.binary_search(index).is_ok());
            let named = vec![(Str::from(&**topic.name()), partitions)];
            let stored = committed_in(&self.caller, &self.group, Some(named)).await?;
            let stored = stored.get(&**topic.name());
            let mut first = Positions::new();
            for (index, position) in &mut positions {
                match stored.and_then(|stored| stored.get(index)) {
                    Some((offset, _)) => *position = *offset,
                    None => _ = first.insert(*index, *position),
                }
            }
            // Commit the starting offsets of partitions that have no committed offset. Otherwise a partition's next
            // consumer would apply `auto.offset.reset` again, start at a later log end offset, and skip records.
            if self.commits && !first.is_empty() {
                self.has_uncommitted |= self.commit(topic.name(), without_metadata(&first)).await.is_err();
            }
            self.cursors
                .entry(topic_id)
                .or_insert_with(|| Cursor {
                    restarts: self.reset == "start",
                    ..Cursor::new(topic, Positions::new())
                })
                .positions
                .extend(positions);
        }
        Ok(())
    }

    pub(super) async fn commit(&self, topic: &str, commits: Commits) -> Result<(), ServiceError> {
        commit(
            &self.caller,
            &self.group,
            self.subscription.as_ref().map(|_| self.member.clone()),
            topic,
            commits,
        )
        .await
    }

    pub(super) async fn commit_all(&mut self) -> Result<(), ServiceError> {
        for cursor in self.cursors.values() {
            self.commit(cursor.topic.name(), without_metadata(&cursor.positions)).await?;
        }
        self.has_uncommitted = false;
        Ok(())
    }

    pub(super) async fn auto_commit(&mut self) {
        if self.commits && self.has_uncommitted {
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
        if self.member.1 == 0 {
            self.heartbeat().await?;
        }
        self.auto_commit().await;
        let end = Instant::now() + wait;
        loop {
            let wait = if self.cursors.len() == 1 { end - Instant::now() } else { Duration::ZERO };
            for cursor in rotate_randomly(self.cursors.values_mut().collect()) {
                // Read with a clone of the cursor, so that a cancelled request leaves the positions unchanged.
                let decodes = matches!(self.format, Format::Schema(_)).then_some(JsonStyle::Specified);
                let mut next = Cursor { max_bytes, decodes, ..cursor.clone() };
                let records = next.next(&self.caller, 500, wait).await?;
                *cursor = Cursor { memory: None, notes: Vec::new(), ..next };
                if !records.is_empty() {
                    self.has_uncommitted = true;
                    return Ok(records);
                }
            }
            if Instant::now() >= end || self.caller.broker.stopping.is_set() {
                return Ok(Vec::new());
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}
