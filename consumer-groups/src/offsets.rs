//! Record sizes and expiration of committed offsets.
//!
//! An offset is removed when its retention period ends. The period normally starts when the group becomes empty. In two
//! cases it starts at commit time instead: no member ever joined the group (a standalone consumer), or the group no
//! longer subscribes to the topic. An offset never expires while the group subscribes to its topic or is rebalancing.
//! An expiry time requested by the client (OffsetCommit v2 to v4) overrides the retention period.
//!
//! Source: KIP-211.

use std::sync::Arc;

use crate::{
    coordinator::Group,
    request::{CommittedOffset, OffsetsByTopic},
};

/// The offsets of a group that have expired.
pub(crate) fn expired(
    group: &Group,
    offsets: &OffsetsByTopic,
    now_ms: i64,
    retention_ms: i64,
) -> Vec<(Arc<str>, i32)> {
    let has_expired = |committed: &CommittedOffset| {
        let Some(start_ms) = group.retention_start_ms(committed.commit_timestamp_ms) else { return false };
        match committed.expire_timestamp_ms {
            Some(expire_ms) => now_ms >= expire_ms,
            None => now_ms.saturating_sub(start_ms) >= retention_ms,
        }
    };

    let mut expired = Vec::new();
    for (topic, partitions) in offsets {
        if group.is_subscribed_to(topic) {
            continue;
        }
        for (&partition, committed) in partitions {
            if has_expired(committed) {
                expired.push((topic.clone(), partition));
            }
        }
    }
    expired
}

/// Encoded size of an offset record's key.
pub(crate) fn key_bytes(group_id: &str, topic: &str) -> usize {
    // Version, group ID, topic and partition.
    2 + (2 + group_id.len()) + (2 + topic.len()) + 4
}

impl CommittedOffset {
    /// Length of the output of `encode`.
    pub fn encoded_len(&self) -> usize {
        if self.expire_timestamp_ms.is_some() { self.version_1_len() } else { self.version_4_len() }
    }

    fn version_1_len(&self) -> usize {
        let metadata = 2 + self.metadata.len();
        let log_epoch = if self.log_epoch.is_some() { 4 } else { 0 };

        // Version, offset, metadata, commit time, expiry time and caching epoch.
        2 + 8 + metadata + 8 + 8 + log_epoch
    }

    fn version_4_len(&self) -> usize {
        // A compact string begins with its length plus one, as a varint.
        let length_prefix = match self.metadata.len() + 1 {
            0..0x80 => 1,
            0x80..0x4000 => 2,
            _ => 3,
        };
        let metadata = length_prefix + self.metadata.len();

        // One byte counts the tagged fields. Each has a tag (two bytes for Alluvium's own), a size and a value.
        let topic_id = if self.topic_id.is_nil() { 0 } else { 1 + 1 + 16 };
        let mirrored = if self.is_mirrored { 2 + 1 } else { 0 };
        let log_epoch = if self.log_epoch.is_some() { 2 + 1 + 4 } else { 0 };
        let partition_count = if self.carried.first_partition_count.is_some() { 2 + 1 + 4 } else { 0 };
        let seek = if self.carried.seek.is_some() { 2 + 1 + 16 } else { 0 };
        let tagged_fields = 1 + topic_id + mirrored + log_epoch + partition_count + seek;

        // Version, offset, leader epoch, metadata, commit time and tagged fields.
        2 + 8 + 4 + metadata + 8 + tagged_fields
    }
}

#[cfg(test)]
mod tests {
    use bytes::{BufMut, Bytes, BytesMut};
    use uuid::Uuid;

    use crate::{
        Coordinator, GroupConfig, Outcome, Record, Request, Response, Token,
        request::{
            Heartbeat, JoinGroup, LeaveGroup, LeavingMember, OffsetCommit, PartitionCommit, SyncGroup,
        },
    };

    const RETENTION_MS: i64 = 10_000;

    struct Run {
        coordinator: Coordinator,
        now_ms: i64,
    }

    impl Run {
        fn new() -> Self {
            let config = GroupConfig {
                initial_rebalance_delay_ms: 0,
                offsets_retention_ms: RETENTION_MS,
                offsets_retention_check_interval_ms: 100,
                ..GroupConfig::default()
            };
            Self { coordinator: Coordinator::new(config), now_ms: 1_000_000 }
        }

        fn send_request(&mut self, request: Request) -> Response {
            let outcome = self.coordinator.handle(request, Token(1), 7, self.now_ms);
            let [(_, response)] = &outcome.replies[..] else { panic!("{:?}", outcome.replies) };
            response.clone()
        }

        /// Advances time in small steps, so that no expiration check is skipped.
        fn wait(&mut self, ms: i64) {
            for _ in 0..ms / 100 {
                self.now_ms += 100;
                let Outcome { .. } = self.coordinator.tick(self.now_ms);
            }
        }

        fn commit(&mut self, topic: &str, member_id: &str, generation: i32) {
            self.commit_of(topic, Uuid::from_u128(1), member_id, generation);
        }

        fn commit_of(&mut self, topic: &str, topic_id: Uuid, member_id: &str, generation: i32) {
            let offset = PartitionCommit {
                topic: topic.into(),
                topic_id,
                partition: 0,
                offset: 5,
                leader_epoch: -1,
                metadata: "".into(),
            };
            let commit = OffsetCommit {
                group_id: "group".into(),
                member_id: member_id.into(),
                instance_id: None,
                generation,
                supports_group_not_found: true,
                retention_ms: None,
                offsets: vec![offset],
            };
            assert_eq!(
                self.send_request(Request::OffsetCommit(commit)),
                Response::OffsetCommit(Ok(vec![Ok(())]))
            );
        }

        fn topics(&self) -> Vec<String> {
            self.coordinator.offsets().map(|stored| stored.topic.to_string()).collect()
        }

        /// Creates a stable group with one member subscribed to the topic "read". Returns the member ID.
        fn join(&mut self) -> String {
            let mut subscription = BytesMut::new();
            subscription.put_i16(0);
            subscription.put_i32(1);
            subscription.put_i16(4);
            subscription.put_slice(b"read");
            subscription.put_i32(-1);
            let join = JoinGroup {
                group_id: "group".into(),
                member_id: "".into(),
                instance_id: None,
                client_id: "client".into(),
                client_host: "/127.0.0.1".into(),
                session_timeout_ms: 6_000,
                rebalance_timeout_ms: 6_000,
                protocol_type: "consumer".into(),
                protocols: vec![("range".into(), subscription.freeze())],
                requires_known_member_id: false,
                supports_skip_assignment: true,
                reason: None,
            };
            let outcome = self.coordinator.handle(Request::JoinGroup(join), Token(1), 7, self.now_ms);
            let outcome =
                if outcome.replies.is_empty() { self.coordinator.tick(self.now_ms) } else { outcome };
            let Some((_, Response::JoinGroup(Ok(joined)))) = outcome.replies.first() else {
                panic!("{:?}", outcome.replies)
            };
            let member_id = joined.member_id.to_string();
            let sync = SyncGroup {
                group_id: "group".into(),
                member_id: member_id.as_str().into(),
                instance_id: None,
                generation: 1,
                protocol_type: None,
                protocol: None,
                assignments: vec![(member_id.as_str().into(), Bytes::from_static(b"all"))],
            };
            assert!(matches!(self.send_request(Request::SyncGroup(sync)), Response::SyncGroup(Ok(_))));
            member_id
        }
    }

    /// A standalone consumer's offsets expire relative to the last commit.
    #[test]
    fn simple_commits_expire_after_the_last_one() {
        let mut run = Run::new();
        run.commit("read", "", -1);
        run.wait(RETENTION_MS - 200);
        run.commit("read", "", -1);
        run.wait(RETENTION_MS - 200);
        assert_eq!(run.topics(), ["read"]);
        run.wait(300);
        assert!(run.topics().is_empty());
    }

    /// While the group has members, offsets of subscribed topics never expire. Their retention period starts only when
    /// the group becomes empty. Offsets of topics that the group no longer subscribes to do expire.
    #[test]
    fn offsets_of_members_stay_until_the_group_is_empty() {
        let mut run = Run::new();
        let member_id = run.join();
        run.commit("read", &member_id, 1);
        run.commit("dropped", &member_id, 1);
        for _ in 0..5 {
            run.wait(5_000);
            let heartbeat = Heartbeat {
                group_id: "group".into(),
                member_id: member_id.as_str().into(),
                instance_id: None,
                generation: 1,
            };
            assert_eq!(run.send_request(Request::Heartbeat(heartbeat)), Response::Heartbeat(Ok(())));
        }
        assert_eq!(run.topics(), ["read"], "nobody reads the other topic");
        let members = vec![LeavingMember { member_id: member_id.into(), instance_id: None, reason: None }];
        run.send_request(Request::LeaveGroup(LeaveGroup { group_id: "group".into(), members }));
        run.wait(RETENTION_MS - 200);
        assert_eq!(run.topics(), ["read"]);
        run.wait(300);
        assert!(run.topics().is_empty());
    }

    /// Each committed offset stores its topic ID, and deleting a topic removes the offsets with that ID. The offsets of
    /// a recreated topic with the same name are kept, and so are offsets whose topic ID is unknown. Replaying the log
    /// gives the same result.
    #[test]
    fn offsets_of_deleted_topics_are_removed_and_no_others() {
        let mut run = Run::new();
        for (topic, id) in [("deleted", 1), ("anew", 2), ("kept", 3), ("unknown", 0), ("missed", 4)] {
            run.commit_of(topic, Uuid::from_u128(id), "", -1);
        }
        let mut log: Vec<Record> = run.coordinator.snapshot_records().collect();
        let mut remove = |run: &mut Run, outcome: Outcome, removed: usize| {
            assert!(outcome.replies.is_empty());
            assert!(outcome.records.iter().all(|record| record.value.is_none()));
            assert_eq!(outcome.records.len(), removed);
            run.coordinator.check_invariants();
            log.extend(outcome.records);
        };
        for (topic, id, removed) in
            [("deleted", 1, 1), ("deleted", 1, 0), ("anew", 1, 0), ("unknown", 5, 0), ("none", 6, 0)]
        {
            let outcome = run.coordinator.remove_topic(topic, Uuid::from_u128(id));
            remove(&mut run, outcome, removed);
        }
        assert_eq!(run.topics(), ["anew", "kept", "missed", "unknown"]);
        for removed in [1, 0] {
            let outcome = run.coordinator.remove_topics(|id| ![2, 3].contains(&id.as_u128()));
            remove(&mut run, outcome, removed);
        }
        assert_eq!(run.topics(), ["anew", "kept", "unknown"]);
        let mut replayed = Coordinator::new(GroupConfig::default());
        for record in &log {
            replayed.replay(&record.key, record.value.as_deref()).unwrap();
        }
        let left: Vec<_> = replayed.offsets().map(|stored| &**stored.topic).collect();
        assert_eq!(left, ["anew", "kept", "unknown"]);
    }

    /// Deleting a topic visits only that topic's offsets, however many others exist.
    #[test]
    fn topic_deletion_visits_only_its_own_offsets() {
        let costs = [0, 10, 1_000].map(|others| {
            let mut run = Run::new();
            for number in 0..others {
                run.commit_of(&format!("other-{number}"), Uuid::from_u128(2), "", -1);
            }
            run.commit("deleted", "", -1);
            let before = run.coordinator.offsets_visited.get();
            let outcome = run.coordinator.remove_topic("deleted", Uuid::from_u128(1));
            assert_eq!(outcome.records.len(), 1);
            run.coordinator.offsets_visited.get() - before
        });
        assert_eq!(costs, [1, 1, 1]);
    }
}
