//! DeleteRecords and the effects of advancing the log start offset.

use std::time::{Duration, Instant};

use alluvium::protocol::messages::{
    delete_records::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic},
    describe_log_dirs::DescribeLogDirsRequest,
    list_offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic},
};
use log_store::batch::BatchBuilder;

use super::{
    batches::{headers, of_producer, of_size},
    groups::find_coordinator,
    requests::{batch, batch_at, create, end_of, fetch_from, fresh, produce, shared},
};
use crate::support::{wait::DEADLINE, wire::Wire};

fn deleting(topic: &str, partition_index: i32, offset: i64) -> DeleteRecordsRequest {
    let partitions = vec![DeleteRecordsPartition { partition_index, offset }];
    DeleteRecordsRequest {
        is_final: false,
        topics: vec![DeleteRecordsTopic { name: topic.into(), partitions }],
        timeout_ms: 30_000,
    }
}

/// Sends DeleteRecords. Returns the new log start offset and the error code.
pub(crate) fn delete_before(wire: &mut Wire, topic: &str, partition: i32, offset: i64) -> (i64, i16) {
    let response = wire.call(&deleting(topic, partition, offset), 2).topics.remove(0).partitions.remove(0);
    assert_eq!(response.partition_index, partition);
    (response.low_watermark, response.error_code)
}

fn start_of(wire: &mut Wire, topic: &str) -> i64 {
    look_up(wire, topic, -2)
}

fn look_up(wire: &mut Wire, topic: &str, timestamp: i64) -> i64 {
    let partitions = vec![ListOffsetsPartition { timestamp, ..ListOffsetsPartition::default() }];
    let topics = vec![ListOffsetsTopic { name: topic.into(), partitions }];
    let request = ListOffsetsRequest { topics, ..ListOffsetsRequest::default() };
    wire.call(&request, 7).topics[0].partitions[0].offset
}

#[test]
fn the_largest_timestamp_is_that_of_a_record_that_is_left() {
    let mut wire = Wire::open(shared());
    let topic = fresh("largest");
    let id = create(&mut wire, &topic, 1, &[("retention.ms", "-1")]);
    let mut records = BatchBuilder::default();
    for timestamp in [9000, 2000, 3000, 1000] {
        records.append(timestamp, None, Some(b"a"), &[]);
    }
    assert_eq!(produce(&mut wire, 9, &topic, id, 0, records.build().to_bytes()).error_code, 0);
    assert_eq!(look_up(&mut wire, &topic, -3), 0);

    assert_eq!(delete_before(&mut wire, &topic, 0, 1), (1, 0));
    assert_eq!(look_up(&mut wire, &topic, -3), 2);
}

/// The log start offset can advance to any offset up to the end, even mid-batch, and never decreases. Fetches below it
/// fail.
#[test]
fn the_start_moves_forward_to_any_committed_offset() {
    let mut wire = Wire::open(shared());
    let topic = fresh("trimmed");
    let id = create(&mut wire, &topic, 2, &[]);
    for values in [["a", "b", "c"], ["d", "e", "f"]] {
        assert_eq!(produce(&mut wire, 9, &topic, id, 0, batch(&values)).error_code, 0);
    }
    assert_eq!(delete_before(&mut wire, &topic, 0, 4), (4, 0));
    assert_eq!(start_of(&mut wire, &topic), 4);
    let fetched = wire.call(&fetch_from(id, 0, 4, 0), 13).responses.remove(0).partitions.remove(0);
    assert_eq!((fetched.error_code, fetched.log_start_offset), (0, 4));
    let bases: Vec<_> = headers(&fetched).iter().map(|header| header.base_offset).collect();
    assert_eq!(bases, [3], "the whole batch containing the log start offset is returned");
    let below = wire.call(&fetch_from(id, 0, 3, 0), 13).responses.remove(0).partitions.remove(0);
    assert_eq!(below.error_code, 1);

    for lower in [0, 3, 4] {
        assert_eq!(
            delete_before(&mut wire, &topic, 0, lower),
            (4, 0),
            "the log start offset never decreases"
        );
    }
    for impossible in [7, i64::MAX, -2, i64::MIN] {
        assert_eq!(delete_before(&mut wire, &topic, 0, impossible), (-1, 1), "{impossible}");
    }
    assert_eq!(delete_before(&mut wire, &topic, 0, -1), (6, 0), "-1 is everything committed");
    assert_eq!(produce(&mut wire, 9, &topic, id, 0, batch(&["g"])).base_offset, 6);
    assert_eq!(end_of(&mut wire, &topic, 0), 7);
    assert_eq!(delete_before(&mut wire, &topic, 1, -1), (0, 0), "nothing to delete is no error");
}

/// Partitions succeed or fail independently, and topics that do not allow deletion keep their records.
#[test]
fn protected_topics_reject_delete_records() {
    let mut wire = Wire::open(shared());
    let (plain, compacted, both) = (fresh("plain"), fresh("compacted"), fresh("both"));
    let id = create(&mut wire, &plain, 1, &[]);
    create(&mut wire, &compacted, 1, &[("cleanup.policy", "compact")]);
    create(&mut wire, &both, 1, &[("cleanup.policy", "compact,delete")]);
    find_coordinator(&mut wire, "makes the offsets topic");
    assert_eq!(produce(&mut wire, 9, &plain, id, 0, batch(&["x"])).error_code, 0);
    let cases = [
        ("no-such-topic", 0, 3),
        (&plain, 9, 3),
        (&plain, -1, 3),
        (&compacted, 0, 44),
        ("__consumer_offsets", 0, 17),
        (&both, 0, 0),
        (&plain, 0, 0),
    ];
    let topics = cases.iter().map(|(name, partition, _)| deleting(name, *partition, -1).topics.remove(0));
    let request = DeleteRecordsRequest { is_final: false, topics: topics.collect(), timeout_ms: 30_000 };
    for version in 0..=2 {
        let response = wire.call(&request, version);
        for ((name, partition, code), topic) in cases.iter().zip(&response.topics) {
            let found = &topic.partitions[0];
            assert_eq!((&*topic.name, found.partition_index, found.error_code), (*name, *partition, *code));
        }
    }
    assert_eq!(start_of(&mut wire, &plain), 1);
}

/// A deletion that exceeds the request timeout returns REQUEST_TIMED_OUT but still completes.
#[test]
fn a_deletion_that_takes_too_long_is_a_timeout() {
    let mut wire = Wire::open(shared());
    let topic = fresh("late");
    let id = create(&mut wire, &topic, 1, &[]);
    let deadline = Instant::now() + DEADLINE;
    // Repeat, because the deletion sometimes finishes before the broker checks the deadline.
    for end in (2..).step_by(2) {
        assert_eq!(produce(&mut wire, 9, &topic, id, 0, batch(&["x", "y"])).error_code, 0);
        let request = DeleteRecordsRequest { timeout_ms: 0, ..deleting(&topic, 0, end) };
        let code = wire.call(&request, 2).topics[0].partitions[0].error_code;
        assert!([0, 7].contains(&code), "{code}");
        while start_of(&mut wire, &topic) != end {
            assert!(Instant::now() < deadline, "the log start offset never advanced");
        }
        if code == 7 {
            break;
        }
        assert!(Instant::now() < deadline, "no request timed out");
    }
}

/// After all of a producer's records are deleted, its sequence continues and retried batches are still deduplicated.
#[test]
fn producer_state_survives_delete_records() {
    let mut wire = Wire::open(shared());
    let topic = fresh("producers");
    let id = create(&mut wire, &topic, 1, &[]);
    let last = of_producer(77, 0, 3, 2);
    for records in [of_producer(77, 0, 0, 3), last.clone()] {
        assert_eq!(produce(&mut wire, 9, &topic, id, 0, records).error_code, 0);
    }
    assert_eq!(delete_before(&mut wire, &topic, 0, -1), (5, 0));
    let again = produce(&mut wire, 9, &topic, id, 0, last);
    assert_eq!((again.error_code, again.base_offset), (0, 3), "a duplicate, not appended");
    assert_eq!(produce(&mut wire, 9, &topic, id, 0, of_producer(77, 0, 9, 1)).error_code, 45, "a gap");
    assert_eq!(produce(&mut wire, 9, &topic, id, 0, of_producer(77, 0, 5, 1)).base_offset, 5);
}

/// Disk space is freed in whole segments: those below the log start offset are deleted, the one that contains it stays.
#[test]
fn segments_below_the_log_start_are_deleted() {
    let mut wire = Wire::open(shared());
    let topic = fresh("segments");
    let id = create(&mut wire, &topic, 1, &[("segment.bytes", "1048576")]);
    for _ in 0..6 {
        assert_eq!(produce(&mut wire, 9, &topic, id, 0, of_size(400_000)).error_code, 0);
    }
    let mut size = || {
        let dirs = wire.call(&DescribeLogDirsRequest::default(), 4).results.remove(0);
        let found = dirs.topics.iter().find(|found| &*found.name == topic.as_str()).expect("the topic");
        found.partitions[0].partition_size
    };
    let before = size();
    assert!((2_400_000..2_410_000).contains(&before), "{before}");
    let mut other = Wire::open(shared());
    assert_eq!(delete_before(&mut other, &topic, 0, 3), (3, 0));
    let deadline = Instant::now() + DEADLINE;
    while size() > before - 800_000 {
        assert!(Instant::now() < deadline, "the first segment stays");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(size() > before - 810_000, "the segment that holds the start stays");
}

/// MAX_TIMESTAMP returns the first record with the largest timestamp, or none for an empty partition.
#[test]
fn the_largest_timestamp_is_found_at_its_first_record() {
    let mut wire = Wire::open(shared());
    let topic = fresh("largest");
    let id = create(&mut wire, &topic, 1, &[]);
    let largest = |wire: &mut Wire| {
        let partitions = vec![ListOffsetsPartition { timestamp: -3, ..ListOffsetsPartition::default() }];
        let topics = vec![ListOffsetsTopic { name: topic.as_str().into(), partitions }];
        let request = ListOffsetsRequest { topics, ..ListOffsetsRequest::default() };
        let found = wire.call(&request, 7).topics.remove(0).partitions.remove(0);
        (found.error_code, found.offset, found.timestamp)
    };
    assert_eq!(largest(&mut wire), (0, -1, -1));
    // The batches have the timestamps 100 to 102, 101 to 102, and 102.
    for (values, first) in [(&["a", "b", "c"][..], 100), (&["d", "e"], 101), (&["f"], 102)] {
        assert_eq!(produce(&mut wire, 9, &topic, id, 0, batch_at(values, first)).error_code, 0);
        assert_eq!(largest(&mut wire), (0, 2, 102));
    }
}
