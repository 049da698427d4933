//! How much is downloaded ahead of consumers of released records.

use std::{thread, time::Duration};

use super::harness::{RELEASING, Tiered, numbered};
use crate::support::{
    peer::{self, Connection},
    wait::{eventually, wait_for},
};

const VALUE_BYTES: usize = 10_000;
const MIB: u64 = 1 << 20;

/// A node that has released `t`, in objects of many blocks, and has nothing in its cache.
fn released(partitions: i32, records: i64, settings: &[&str]) -> Tiered {
    let mut tiered = Tiered::one_node(settings);
    tiered.ok(&format!("topic create t -p {partitions} {RELEASING} -c remote.log.copy.disable=true"));
    for partition in 0..partitions {
        for first in (0..records).step_by(10) {
            assert_eq!(tiered.produce("t", partition, &numbered(first..first + 10, VALUE_BYTES)), (0, first));
        }
    }

    tiered.ok("topic config set t remote.log.copy.disable=false");
    eventually("all partitions are released", || {
        let status = tiered.ok(&format!("tier status t --url {} -O jsonl", tiered.urls[0]));
        status.matches(&format!("\"local_start\":{records}")).count() == partitions as usize
    });
    tiered.restart();
    tiered
}

fn downloaded_bytes(tiered: &Tiered) -> u64 {
    tiered.node(0).metric("alluvium_tier_downloaded_bytes_total")
}

/// Returns the number of records of one fetch.
fn read(connection: &mut Connection, partition: i32, offset: i64) -> i64 {
    wait_for(|| {
        let fetched = peer::fetch(connection, "t", partition, offset, 500).expect("a response");
        (!fetched.records.is_empty()).then_some(fetched.records.len() as i64)
    })
}

#[test]
#[ignore = ".ci/run long"]
fn slow_consumers_download_little_more_than_they_read_and_a_fast_one_is_read_ahead_of() {
    let tiered = released(2, 4000, &["node.memory.bytes=1073741824"]);
    let mut connection = Connection::open(&tiered.brokers[0]).unwrap();
    let mut positions = [(0, 0), (0, 2000), (1, 0)];
    let mut records = 0;
    for _ in 0..4 {
        for (partition, offset) in &mut positions {
            let count = read(&mut connection, *partition, *offset);
            *offset += count;
            records += count;
        }
        thread::sleep(Duration::from_millis(1500));
    }
    let read_bytes = records as u64 * VALUE_BYTES as u64;
    let slow_bytes = downloaded_bytes(&tiered);
    assert!(slow_bytes * 10 < read_bytes * 12, "{slow_bytes} bytes were downloaded to read {read_bytes}");

    let mut offset = 1000;
    while offset < 3000 {
        offset += read(&mut connection, 1, offset);
    }
    let fast_bytes = (offset - 1000) as u64 * VALUE_BYTES as u64;
    eventually("blocks are read ahead", || downloaded_bytes(&tiered) > slow_bytes + fast_bytes + 2 * MIB);
}

#[test]
#[ignore = ".ci/run long"]
fn a_fetch_of_many_partitions_does_not_download_for_all_of_them_at_once() {
    const PARTITIONS: i32 = 100;
    let tiered = released(PARTITIONS, 50, &[]);
    let mut request = peer::fetch_request("t", 0, 0, 500);
    let first = request.topics[0].partitions[0].clone();
    request.topics[0].partitions = (0..PARTITIONS).map(|index| first.clone().with_partition(index)).collect();

    let mut connection = Connection::open(&tiered.brokers[0]).unwrap();
    eventually("the fetch has records", || {
        let response = connection.call(&request, 11).unwrap();
        let mut batches = response.responses[0].partitions.iter().flat_map(|partition| &partition.records);
        batches.any(|bytes| !bytes.is_empty())
    });
    thread::sleep(Duration::from_secs(1));
    let partitions_downloaded = downloaded_bytes(&tiered) / (50 * VALUE_BYTES as u64);
    assert!(partitions_downloaded < 50, "{partitions_downloaded} partitions");
}
