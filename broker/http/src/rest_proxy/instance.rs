//! A consumer that this node runs for a client of REST Proxy: a member of a group of KIP-848, or a reader of named partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use alluvium_formats::records::json::ConsumedRecord;
use alluvium_protocol::{
    ErrorCode, Str,
    messages::consumer_group_heartbeat::{ConsumerGroupHeartbeatRequest, TopicPartitions},
};
use alluvium_service::{
    budget::Share,
    caller::{Caller, Site},
    error::Refused,
};
use consumer_groups::assigned::{LEAVES, PartitionId};
use serde::Deserialize;
use tokio::time::Instant;
use uuid::Uuid;

use super::Format;
use crate::{
    cursor::{Cursor, Positions, locate, turned},
    groups::{Commits, commit, committed, without_metadata},
};

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Subscription {
    pub(super) topics: Option<Vec<String>>,
    topic_pattern: Option<String>,
}

impl Subscription {
    /// About how much memory it takes.
    pub(super) fn memory(&self) -> usize {
        self.topics.iter().flatten().chain(&self.topic_pattern).map(|name| name.len() + 50).sum()
    }
}

pub(super) struct Instance {
    pub(super) caller: Caller,
    pub(super) group: String,
    pub(super) format: Format,
    /// Where a partition without a commit begins.
    pub(super) reset: &'static str,
    /// Whether records are committed when the next ones are asked for, and when the client gives up their partitions.
    pub(super) commits: bool,
    pub(super) subscription: Option<Subscription>,
    /// The member's id and epoch.
    pub(super) member: (Str, i32),
    pub(super) cursors: BTreeMap<Uuid, Cursor>,
    /// Whether the client got records that are not committed.
    pub(super) has_uncommitted: bool,
    pub(super) used: Instant,
    /// Counts its subscription against the memory budget.
    pub(super) memory: Option<Share>,
}

impl Instance {
    /// Sends a heartbeat with all that there is to say, and takes up the assignment.
    pub(super) async fn beat(&mut self) -> Result<(), Refused> {
        let Some(Subscription { topics, topic_pattern }) = self.subscription.clone() else { return Ok(()) };
        let owned = self.cursors.iter().map(|(id, it)| TopicPartitions {
            topic_id: *id,
            partitions: it.positions.keys().copied().collect(),
        });
        let request = ConsumerGroupHeartbeatRequest {
            group_id: self.group.as_str().into(),
            member_id: self.member.0.clone(),
            member_epoch: self.member.1,
            rebalance_timeout_ms: 60_000,
            subscribed_topic_names: Some(topics.into_iter().flatten().map(Str::from).collect()),
            subscribed_topic_regex: topic_pattern.filter(|_| self.member.1 == 0).map(Str::from),
            topic_partitions: Some(owned.collect()),
            ..Default::default()
        };
        let answer = self.caller.insist(Site::Coordinator(&self.group), &request, 1, |it| {
            Refused::check(it.error_code, it.error_message.as_deref()).map(|()| it)
        });
        match answer.await {
            Ok(answer) => {
                self.member.1 = answer.member_epoch;
                let Some(assignment) = answer.assignment else { return Ok(()) };
                self.assign(assignment.topic_partitions.iter().flat_map(TopicPartitions::each).collect())
                    .await
            }
            Err(refused) => {
                (self.member.1, self.cursors) = Default::default();
                Err(refused)
            }
        }
    }

    /// Gives up its partitions and its place in the group.
    pub(super) async fn leave(&mut self) {
        self.commit_by_itself().await;
        self.member.1 = LEAVES;
        // If this fails, its session runs out.
        let _ = self.beat().await;
        (self.member.1, self.cursors, self.subscription, self.memory) = Default::default();
    }

    /// Reads these partitions from now on. It commits no records that the client got: a heartbeat calls this, too, and the client may
    /// have died with them.
    pub(super) async fn assign(&mut self, mut wanted: BTreeSet<PartitionId>) -> Result<(), Refused> {
        self.cursors.retain(|id, cursor| {
            cursor.positions.retain(|index, _| wanted.remove(&(*id, *index)));
            !cursor.positions.is_empty()
        });
        let stored =
            if wanted.is_empty() { BTreeMap::new() } else { committed(&self.caller, &self.group).await? };
        for TopicPartitions { topic_id, partitions } in TopicPartitions::group(wanted) {
            let topic =
                self.caller.broker.partitions.topic_by_id(topic_id).ok_or(ErrorCode::UnknownTopicId)?;
            let mut positions = locate(&self.caller, &topic, None, self.reset).await?;
            positions.retain(|index, _| partitions.binary_search(index).is_ok());
            let stored = stored.get(&*topic.info.name);
            let mut first = Positions::new();
            for (index, position) in &mut positions {
                match stored.and_then(|stored| stored.get(index)) {
                    Some(stored) => *position = *stored,
                    None => _ = first.insert(*index, *position),
                }
            }
            // Else the next owner would begin at a later end.
            if self.commits && !first.is_empty() {
                self.has_uncommitted |=
                    self.commit(&topic.info.name, without_metadata(&first)).await.is_err();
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

    pub(super) async fn commit(&self, topic: &str, commits: Commits) -> Result<(), Refused> {
        commit(
            &self.caller,
            &self.group,
            self.subscription.as_ref().map(|_| self.member.clone()),
            topic,
            commits,
        )
        .await
    }

    pub(super) async fn commit_all(&mut self) -> Result<(), Refused> {
        for cursor in self.cursors.values() {
            self.commit(&cursor.topic.info.name, without_metadata(&cursor.positions)).await?;
        }
        self.has_uncommitted = false;
        Ok(())
    }

    pub(super) async fn commit_by_itself(&mut self) {
        if self.commits && self.has_uncommitted {
            // If this fails, the records may come again.
            let _ = self.commit_all().await;
        }
    }

    /// The next records of one of its topics.
    pub(super) async fn poll(
        &mut self,
        max_bytes: usize,
        wait: Duration,
    ) -> Result<Vec<ConsumedRecord>, Refused> {
        if self.member.1 == 0 {
            self.beat().await?;
        }
        self.commit_by_itself().await;
        let end = Instant::now() + wait;
        loop {
            let wait = if self.cursors.len() == 1 { end - Instant::now() } else { Duration::ZERO };
            for cursor in turned(self.cursors.values_mut().collect()) {
                // A copy reads, because the client may give up meanwhile.
                let mut next = Cursor { max_bytes, ..cursor.clone() };
                let records = next.next(&self.caller, 500, wait).await?;
                *cursor = Cursor { memory: None, ..next };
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
