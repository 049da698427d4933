//! Offsets, leader epochs and Raft terms.

use std::time::{Duration, Instant};

use alluvium::protocol::{
    ErrorCode,
    messages::{
        list_offsets::{
            ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsTopic,
        },
        offset_for_leader_epoch::{
            EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderPartition, OffsetForLeaderTopic,
        },
    },
};

use super::{
    batches::{headers, now, records},
    groups::{commit_offset, find_coordinator},
    requests::{batch, batch_at, create, describe, end_of, fetch_all, fresh, produce, shared},
};
use crate::support::{
    broker::{Broker, http_get},
    wait::DEADLINE,
    wire::Wire,
};

fn wanted(timestamp: i64) -> ListOffsetsPartition {
    ListOffsetsPartition { timestamp, ..ListOffsetsPartition::default() }
}

fn list(
    wire: &mut Wire,
    version: i16,
    topic: &str,
    partition: ListOffsetsPartition,
) -> ListOffsetsPartitionResponse {
    let request = ListOffsetsRequest {
        topics: vec![ListOffsetsTopic { name: topic.into(), partitions: vec![partition] }],
        timeout_ms: 30_000,
        ..ListOffsetsRequest::default()
    };
    wire.call(&request, version).topics.remove(0).partitions.remove(0)
}

fn epoch_end(wire: &mut Wire, version: i16, topic: &str, epoch: i32, current: i32) -> EpochEndOffset {
    let partitions =
        vec![OffsetForLeaderPartition { partition: 0, current_leader_epoch: current, leader_epoch: epoch }];
    let request = OffsetForLeaderEpochRequest {
        topics: vec![OffsetForLeaderTopic { topic: topic.into(), partitions }],
        ..OffsetForLeaderEpochRequest::default()
    };
    wire.call(&request, version).topics.remove(0).partitions.remove(0)
}

#[test]
fn special_timestamps_are_resolved() {
    let mut wire = Wire::open(shared());
    let topic = fresh("meanings");
    let id = create(&mut wire, &topic, 1, &[]);
    let mut query = |version: i16, timestamp: i64| {
        let response = list(&mut wire, version, &topic, wanted(timestamp));
        (response.error_code, response.offset, response.timestamp)
    };
    for version in 1..=10 {
        assert_eq!(query(version, -1), (0, 0, -1));
        assert_eq!(query(version, -2), (0, 0, -1));
    }
    assert_eq!(query(7, -3), (0, -1, -1), "the largest timestamp of an empty partition");
    let first = now() - 1_000;
    for (values, at) in [(["a", "b"], first), (["c", "d"], first + 500), (["e", "f"], first + 100)] {
        produce(&mut wire, 9, &topic, id, 0, batch_at(&values, at));
    }
    let mut query = |version: i16, timestamp: i64| {
        let response = list(&mut wire, version, &topic, wanted(timestamp));
        (response.error_code, response.offset, response.timestamp)
    };
    for version in 1..=10 {
        assert_eq!(query(version, -1), (0, 6, -1), "v{version}");
        assert_eq!(query(version, -2), (0, 0, -1), "v{version}");
    }
    for version in 7..=10 {
        assert_eq!(query(version, -3), (0, 3, first + 501), "v{version}");
    }
    assert_eq!(query(8, -4), (0, 0, -1));
    assert_eq!(query(9, -5), (0, -1, -1));
    assert_eq!(query(11, -6), (0, -1, -1), "no upload is pending without a bucket");
    for (version, timestamp) in [(6, -3), (7, -4), (8, -5), (10, -6), (11, -7)] {
        assert_ne!(query(version, timestamp).0, 0, "v{version} {timestamp}");
    }
    let request = ListOffsetsRequest {
        isolation_level: 1,
        topics: vec![ListOffsetsTopic { name: topic.as_str().into(), partitions: vec![wanted(-1)] }],
        ..ListOffsetsRequest::default()
    };
    assert_eq!(wire.call(&request, 6).topics[0].partitions[0].offset, 6, "last stable offset");
}

#[test]
fn a_time_finds_the_first_record_at_or_after_it() {
    let mut wire = Wire::open(shared());
    let topic = fresh("times");
    let id = create(&mut wire, &topic, 1, &[]);
    let first = now() - 10_000;
    // Timestamps are out of order across batches. The result is the lowest offset whose timestamp is at or after the
    // target time, even if another record's timestamp is closer.
    for (count, at) in [(3, 0), (2, 5_000), (2, 1_000), (1, 9_000)] {
        produce(&mut wire, 9, &topic, id, 0, batch_at(&vec!["x"; count], first + at));
    }
    let mut find = |at: i64| {
        let response = list(&mut wire, 5, &topic, wanted(first + at));
        assert_eq!(response.error_code, 0);
        (
            response.offset,
            if response.timestamp < 0 { response.timestamp } else { response.timestamp - first },
        )
    };
    assert_eq!(find(-first), (0, 0));
    assert_eq!(find(0), (0, 0));
    assert_eq!(find(1), (1, 1));
    assert_eq!(find(2), (2, 2));
    assert_eq!(find(3), (3, 5_000));
    assert_eq!(find(1_000), (3, 5_000));
    assert_eq!(find(5_001), (4, 5_001));
    assert_eq!(find(5_002), (7, 9_000));
    assert_eq!(find(9_001), (-1, -1), "none");
}

#[test]
fn epochs_end_where_the_next_begins_also_after_restarts() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut ends = Vec::new();
    let mut broker = None;
    let mut id = None;
    for round in 0..4 {
        drop(broker.take());
        let started = Broker::on(data.path(), &[]);
        let mut wire = Wire::open(&started.bootstrap);
        let id = *id.get_or_insert_with(|| create(&mut wire, "terms", 1, &[]));
        let epoch = describe(&mut wire, "terms").partitions[0].leader_epoch;
        assert!(ends.last().is_none_or(|(last, _): &(i32, i64)| *last < epoch), "epochs increase");
        // Skip the write once, to get an epoch without records.
        if round != 2 {
            produce(&mut wire, 9, "terms", id, 0, batch(&["a", "b"]));
        }
        ends.push((epoch, end_of(&mut wire, "terms", 0)));
        let stored = headers(&fetch_all(&mut wire, id, 0));
        assert!(
            stored.windows(2).all(|pair| pair[0].partition_leader_epoch < pair[1].partition_leader_epoch)
        );
        for (epoch, end) in &ends {
            for version in 2..=4 {
                let response = epoch_end(&mut wire, version, "terms", *epoch, -1);
                assert_eq!(response.error_code, 0);
                assert_eq!(response.end_offset, *end, "round {round}, epoch {epoch} of {ends:?}");
                assert!(response.leader_epoch <= *epoch);
            }
        }
        for unknown in [epoch + 1, epoch + 100, -1] {
            let response = epoch_end(&mut wire, 4, "terms", unknown, -1);
            assert_eq!(
                (response.error_code, response.leader_epoch, response.end_offset),
                (0, -1, -1),
                "{unknown}"
            );
        }
        let code = |response: i16| ErrorCode::from_number(response).unwrap();
        if epoch > 1 {
            assert_eq!(
                code(epoch_end(&mut wire, 4, "terms", 0, epoch - 1).error_code),
                ErrorCode::FencedLeaderEpoch
            );
            let partition = ListOffsetsPartition { current_leader_epoch: epoch - 1, ..wanted(-1) };
            assert_eq!(code(list(&mut wire, 5, "terms", partition).error_code), ErrorCode::FencedLeaderEpoch);
        }
        assert_eq!(
            code(epoch_end(&mut wire, 4, "terms", 0, epoch + 1).error_code),
            ErrorCode::UnknownLeaderEpoch
        );
        let partition = ListOffsetsPartition { current_leader_epoch: epoch + 1, ..wanted(-1) };
        assert_eq!(code(list(&mut wire, 5, "terms", partition).error_code), ErrorCode::UnknownLeaderEpoch);
        let partition = ListOffsetsPartition { current_leader_epoch: epoch, ..wanted(-1) };
        let latest = list(&mut wire, 5, "terms", partition);
        assert_eq!((latest.error_code, latest.leader_epoch), (0, epoch));
        broker = Some(started);
    }
}

/// Go clients send epoch 0 unless the application sets one.
#[test]
fn epoch_zero_neither_rewinds_nor_fences_a_consumer() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut id = None;
    for end in [2, 4] {
        let mut broker = Broker::on(data.path(), &[]);
        let wire = &mut Wire::open(&broker.bootstrap);
        let id = *id.get_or_insert_with(|| create(wire, "zero", 1, &[]));
        produce(wire, 9, "zero", id, 0, batch(&["a", "b"]));
        for current in [-1, 0] {
            let found = epoch_end(wire, 4, "zero", 0, current);
            assert_eq!((found.error_code, found.leader_epoch, found.end_offset), (0, 0, end));
        }
        let earliest = list(wire, 5, "zero", ListOffsetsPartition { current_leader_epoch: 0, ..wanted(-2) });
        assert_eq!((earliest.error_code, earliest.leader_epoch), (0, 1));
        for (offset, diverges_at) in [(end - 1, -1), (end + 1, end)] {
            let mut request = super::requests::fetch_from(id, 0, offset, 0);
            request.topics[0].partitions[0].current_leader_epoch = 0;
            request.topics[0].partitions[0].last_fetched_epoch = 0;
            let fetched = wire.call(&request, 13).responses.remove(0).partitions.remove(0);
            assert_eq!((fetched.error_code, fetched.diverging_epoch.end_offset), (0, diverges_at));
        }
        broker.kill();
    }
}

/// Elections and restarts consume no offsets, and committed records never change.
#[test]
fn offsets_have_no_gaps_and_never_go_back() {
    let data = tempfile::tempdir().expect("a data directory");
    let mut id = None;
    let mut seen = Vec::new();
    for round in 0..4 {
        let mut broker = Broker::on(data.path(), &[]);
        let mut wire = Wire::open(&broker.bootstrap);
        let id = *id.get_or_insert_with(|| create(&mut wire, "dense", 1, &[]));
        assert_eq!(end_of(&mut wire, "dense", 0), seen.len() as i64, "the end is what was acknowledged");
        assert_eq!(records(&fetch_all(&mut wire, id, 0)), seen, "round {round}");
        for number in 0..5 {
            let value = format!("{round}-{number}");
            let response = produce(&mut wire, 9, "dense", id, 0, batch(&[&value]));
            assert_eq!((response.error_code, response.base_offset), (0, (round * 5 + number) as i64));
        }
        seen = records(&fetch_all(&mut wire, id, 0));
        let offsets: Vec<i64> = seen.iter().map(|record| record.offset).collect();
        assert_eq!(offsets, (0..seen.len() as i64).collect::<Vec<_>>());
        broker.kill();
    }
}

#[test]
fn only_the_duplicate_partition_gets_invalid_request() {
    let mut wire = Wire::open(shared());
    let topic = fresh("twice");
    create(&mut wire, &topic, 2, &[]);
    let partition = |partition_index: i32| ListOffsetsPartition { partition_index, ..wanted(-1) };
    let request = ListOffsetsRequest {
        topics: vec![ListOffsetsTopic {
            name: topic.as_str().into(),
            partitions: vec![partition(0), partition(1), partition(0)],
        }],
        ..ListOffsetsRequest::default()
    };
    let responses: Vec<(i32, i16)> = wire.call(&request, 5).topics[0]
        .partitions
        .iter()
        .map(|response| (response.partition_index, response.error_code))
        .collect();
    let twice = ErrorCode::InvalidRequest.number();
    let (once, named_twice): (Vec<_>, Vec<_>) = responses.into_iter().partition(|(index, _)| *index == 1);
    assert_eq!(once, [(1, 0)]);
    assert!(!named_twice.is_empty() && named_twice.iter().all(|(_, code)| *code == twice));
}

#[test]
fn unknown_partitions_have_their_code() {
    let mut wire = Wire::open(shared());
    let topic = fresh("unknown");
    create(&mut wire, &topic, 1, &[]);
    let unknown = ErrorCode::UnknownTopicOrPartition.number();
    let partition = ListOffsetsPartition { partition_index: 1, ..wanted(-1) };
    assert_eq!(list(&mut wire, 5, &topic, partition).error_code, unknown);
    assert_eq!(list(&mut wire, 5, "no-such-topic", wanted(-1)).error_code, unknown);
    assert_eq!(epoch_end(&mut wire, 4, "no-such-topic", 0, -1).error_code, unknown);
}

/// Size-based retention advances the log start offset. That offset never decreases, and appears in every response,
/// including Produce. Records below it cannot be fetched and do not count as lag.
#[test]
fn the_log_start_moves_forward_and_stays() {
    let data = tempfile::tempdir().expect("a data directory");
    let settings = ["--set", "log.retention.check.interval.ms=100"];
    let mut broker = Broker::on(data.path(), &settings);
    let mut wire = Wire::open(&broker.bootstrap);
    let configs = [("segment.bytes", "1048576"), ("retention.bytes", "1048576")];
    let id = create(&mut wire, "trimmed", 1, &configs);
    for _ in 0..6 {
        assert_eq!(produce(&mut wire, 9, "trimmed", id, 0, super::batches::of_size(600_000)).error_code, 0);
    }
    let deadline = Instant::now() + DEADLINE;
    let start = loop {
        let start = list(&mut wire, 5, "trimmed", wanted(-2)).offset;
        if start >= 4 {
            break start;
        }
        assert!(Instant::now() < deadline, "old segments stay: the log starts at {start}");
        std::thread::sleep(Duration::from_millis(10));
    };
    let at = |wire: &mut Wire, offset: i64| {
        wire.call(&super::requests::fetch_from(id, 0, offset, 0), 13).responses.remove(0).partitions.remove(0)
    };
    let below = at(&mut wire, start - 1);
    assert_eq!(below.error_code, ErrorCode::OffsetOutOfRange.number());
    let there = at(&mut wire, start);
    assert_eq!((there.error_code, there.log_start_offset, headers(&there)[0].base_offset), (0, start, start));
    assert_eq!(end_of(&mut wire, "trimmed", 0), 6);
    find_coordinator(&mut wire, "late");
    assert_eq!(commit_offset(&mut wire, "late", "trimmed", 1), 0);
    let text = http_get(&broker.admin, "/metrics");
    let name = "kafka_consumergroup_lag_sum{consumergroup=\"late\",topic=\"trimmed\"} ";
    let lag: i64 =
        text.lines().find_map(|line| line.strip_prefix(name)).expect("a lag").parse().expect("a number");
    assert!((1..=6 - start).contains(&lag), "lag excludes deleted records: {lag}, the log starts at {start}");
    let produced = produce(&mut wire, 9, "trimmed", id, 0, batch(&["last"]));
    let later = list(&mut wire, 5, "trimmed", wanted(-2)).offset;
    assert_eq!((produced.error_code, produced.base_offset), (0, 6));
    assert!((start..=later).contains(&produced.log_start_offset), "{produced:?}, the log starts at {later}");
    broker.kill();
    let broker = Broker::on(data.path(), &settings);
    let mut wire = Wire::open(&broker.bootstrap);
    assert!(list(&mut wire, 5, "trimmed", wanted(-2)).offset >= later);
    assert_eq!(end_of(&mut wire, "trimmed", 0), 7);
}
