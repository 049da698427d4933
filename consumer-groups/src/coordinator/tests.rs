use bytes::Bytes;

use super::*;
use crate::{
    error::RecordError,
    record::{GroupMetadata, MemberMetadata},
    request::{OffsetCommit, OffsetFetch, PartitionCommit},
};

/// Every offset record repeats the group ID. A small commit request with a long group ID must not expand into gigabytes
/// of records.
#[test]
fn a_commit_is_bounded_in_bytes() {
    let mut coordinator = Coordinator::new(GroupConfig::default());
    let offset = PartitionCommit {
        topic: "t".into(),
        topic_id: Uuid::from_u128(1),
        partition: 0,
        offset: 5,
        leader_epoch: -1,
        metadata: "".into(),
    };
    for (count, fits) in [(200, true), (300, false)] {
        let commit = OffsetCommit {
            group_id: "g".repeat(MAX_STRING_BYTES).into(),
            member_id: "".into(),
            instance_id: None,
            generation: -1,
            supports_group_not_found: true,
            retention_ms: None,
            offsets: vec![offset.clone(); count],
        };
        let outcome = coordinator.handle(Request::OffsetCommit(commit), Token(1), 0, 0);
        let rejected = matches!(
            outcome.replies[..],
            [(_, Response::OffsetCommit(Err(GroupError::CommitTooLarge { .. })))]
        );
        assert_eq!((rejected, outcome.records.len()), (!fits, if fits { count } else { 0 }));
    }
}

/// Offsets sent in a transaction are unstable until the transaction commits. They then take effect, unless a newer
/// offset was committed in the meantime. Replaying the log or a snapshot gives the same state.
#[test]
fn offsets_of_a_transaction_are_stored_with_its_commit() {
    let mut coordinator = Coordinator::new(GroupConfig::default());
    let commit = |topic: &str, offset| OffsetCommit {
        group_id: "g".into(),
        member_id: "".into(),
        instance_id: None,
        generation: -1,
        supports_group_not_found: true,
        retention_ms: None,
        offsets: vec![PartitionCommit {
            topic: topic.into(),
            topic_id: Uuid::from_u128(1),
            partition: 0,
            offset,
            leader_epoch: -1,
            metadata: "".into(),
        }],
    };
    let stored = |coordinator: &Coordinator| {
        let stored = coordinator.offsets().map(|it| (it.topic.to_string(), it.committed.offset));
        stored.collect::<Vec<_>>()
    };
    let expected = |offsets: &[(&str, i64)]| {
        offsets.iter().map(|(topic, offset)| ((*topic).to_owned(), *offset)).collect::<Vec<_>>()
    };
    for (producer, topic, offset) in [(7, "a", 5), (8, "a", 6), (7, "b", 1), (8, "c", 3), (9, "d", 4)] {
        let request = Request::TransactionalCommit(commit(topic, offset), Producer::from_wire(producer, 0));
        let outcome = coordinator.handle(request, Token(1), 0, 0);
        assert_eq!(outcome.records[0].transaction, Some(Producer::from_wire(producer, 0)));
    }
    coordinator.handle(Request::OffsetCommit(commit("c", 9)), Token(1), 0, 0);
    assert_eq!(stored(&coordinator), expected(&[("c", 9)]));
    let fetch = OffsetFetch { group_id: "g".into(), topics: None, report_unstable: true };
    let topics: Vec<_> = coordinator.unstable(&fetch).into_keys().collect();
    assert_eq!(topics, ["a", "b", "c", "d"].map(Arc::from));
    // Replay a snapshot into another coordinator.
    let mut replayed = Coordinator::new(GroupConfig::default());
    for record in coordinator.snapshot_records().collect::<Vec<_>>() {
        match record.transaction {
            Some(producer) => {
                replayed.replay_in_transaction(producer, &record.key, record.value.as_deref()).unwrap();
            }
            None => replayed.replay(&record.key, record.value.as_deref()).unwrap(),
        }
    }
    assert_eq!(replayed.live_bytes(), coordinator.live_bytes());
    assert_eq!(replayed.unstable(&fetch), coordinator.unstable(&fetch));
    coordinator.end_transaction(ProducerId(8), true, 0);
    assert_eq!(stored(&coordinator), expected(&[("a", 6), ("c", 9)]), "9 was committed later than 3");
    coordinator.end_transaction(ProducerId(7), true, 0);
    assert_eq!(stored(&coordinator), expected(&[("a", 6), ("b", 1), ("c", 9)]), "6 was written after 5");
    coordinator.end_transaction(ProducerId(9), false, 0);
    assert!(coordinator.unstable(&fetch).is_empty());
    assert_eq!(stored(&coordinator).len(), 3);
    coordinator.check_invariants();
    // Committing a transaction does not resurrect a deleted group.
    coordinator.handle(
        Request::TransactionalCommit(commit("e", 1), Producer::from_wire(7, 1)),
        Token(1),
        0,
        0,
    );
    coordinator.handle(Request::DeleteGroup("g".into()), Token(1), 0, 0);
    coordinator.end_transaction(ProducerId(7), true, 0);
    assert_eq!((stored(&coordinator), coordinator.live_bytes()), (Vec::new(), 0));
}

/// The old and the new topic share the key of an offset. One has the committed offset, the other a pending one.
#[test]
fn a_deleted_topic_does_not_take_the_offsets_of_its_successor() {
    let old_id = Uuid::from_u128(1);
    let new_id = Uuid::from_u128(2);
    let producer = Producer::from_wire(7, 0);
    let commit = |topic_id, offset| OffsetCommit {
        group_id: "g".into(),
        member_id: "".into(),
        instance_id: None,
        generation: -1,
        supports_group_not_found: true,
        retention_ms: None,
        offsets: vec![PartitionCommit {
            topic: "t".into(),
            topic_id,
            partition: 0,
            offset,
            leader_epoch: -1,
            metadata: "".into(),
        }],
    };
    let histories = [
        [
            Request::TransactionalCommit(commit(old_id, 90), producer),
            Request::OffsetCommit(commit(new_id, 5)),
        ],
        [
            Request::OffsetCommit(commit(old_id, 90)),
            Request::TransactionalCommit(commit(new_id, 5), producer),
        ],
    ];

    for requests in histories {
        for by_name in [true, false] {
            let mut coordinator = Coordinator::new(GroupConfig::default());
            for request in requests.clone() {
                coordinator.handle(request, Token(1), 0, 0);
            }

            let outcome = if by_name {
                coordinator.remove_topic("t", old_id)
            } else {
                coordinator.remove_topics(|id| id == old_id)
            };
            assert_eq!(outcome.records, [], "a tombstone would remove the new offset on replay");

            coordinator.end_transaction(producer.id, true, 0);
            assert_eq!(coordinator.committed_offset("g", "t", 0), Some(5));
            coordinator.check_invariants();
        }
    }
}

/// The coordinator compacts its log by appending a snapshot. At that time, open transactions hold offsets both older
/// and newer than the committed ones. The next coordinator replays either the snapshot alone, or the old log followed
/// by any prefix of the snapshot. In neither case may an offset move backwards.
#[test]
fn a_log_rewrite_never_rewinds_an_offset() {
    let mut coordinator = Coordinator::new(GroupConfig::default());
    let mut log = Vec::new();
    let commits = [
        (Some(7), 0, 10),
        (None, 0, 20),
        (None, 1, 10),
        (Some(7), 1, 20),
        (Some(8), 2, 10),
        (Some(7), 2, 20),
    ];
    for (now_ms, (producer, partition, offset)) in (0..).zip(commits) {
        let (topic, topic_id, metadata) = ("t".into(), Uuid::from_u128(1), "".into());
        let commit = OffsetCommit {
            group_id: "g".into(),
            member_id: "".into(),
            instance_id: None,
            generation: -1,
            supports_group_not_found: true,
            retention_ms: None,
            offsets: vec![PartitionCommit { topic, topic_id, partition, offset, leader_epoch: -1, metadata }],
        };
        let request = match producer {
            Some(producer) => Request::TransactionalCommit(commit, Producer::from_wire(producer, 0)),
            None => Request::OffsetCommit(commit),
        };
        log.extend(coordinator.handle(request, Token(1), 0, now_ms).records);
    }
    let rewritten: Vec<_> = coordinator.snapshot_records().collect();
    let interrupted = (0..=rewritten.len()).map(|count| [&log[..], &rewritten[..count]].concat());
    for records in interrupted.chain([rewritten.clone()]) {
        let mut next = Coordinator::new(GroupConfig::default());
        for Record { transaction, key, value } in &records {
            match transaction {
                Some(producer) => next.replay_in_transaction(*producer, key, value.as_deref()).unwrap(),
                None => next.replay(key, value.as_deref()).unwrap(),
            }
        }
        next.end_transaction(ProducerId(7), true, 9);
        next.end_transaction(ProducerId(8), true, 9);
        let offsets: Vec<_> = next.offsets().map(|stored| stored.committed.offset).collect();
        assert_eq!(offsets, [20; 3], "after {} records", records.len());
    }
}

/// An invalid stored record must not crash the coordinator: it is rejected and the group is unchanged.
#[test]
fn a_record_that_names_a_member_twice_is_rejected() {
    let member = |id: &str, instance: Option<&str>| MemberMetadata {
        member_id: id.into(),
        instance_id: instance.map(Arc::from),
        client_id: "c".into(),
        client_host: "h".into(),
        rebalance_timeout_ms: 1,
        session_timeout_ms: 1,
        subscription: Bytes::new(),
        assignment: Bytes::new(),
    };
    let value = |members: Vec<MemberMetadata>| {
        let metadata = GroupMetadata {
            protocol_type: "consumer".into(),
            generation: 1,
            protocol: Some("range".into()),
            leader: None,
            state_timestamp_ms: 1,
            members,
        };
        metadata.encode()
    };
    let key = Key::Group { group_id: "g".into() }.encode();
    let mut coordinator = Coordinator::new(GroupConfig::default());
    let good =
        value(vec![member("a", Some("i")), member("b", Some("j")), member("c", None), member("d", None)]);
    coordinator.replay(&key, Some(&good)).unwrap();
    for (twice, id) in [
        (vec![member("a", None), member("a", None)], "a"),
        (vec![member("a", Some("i")), member("b", Some("i"))], "i"),
    ] {
        let rejected = coordinator.replay(&key, Some(&value(twice)));
        assert_eq!(rejected, Err(RecordError::Duplicate { what: "a group", id: id.into() }));
    }
    assert_eq!(coordinator.members().map(|(_, members)| members).collect::<Vec<_>>(), [4]);
}
