//! Protocol tests for quotas. The rates are low enough that test execution time barely affects the results.

use std::time::{Duration, Instant};

use log_store::batch::BatchBuilder;

use super::{
    requests::{create, fetch, metadata, produce},
    run_ok, start,
};
use crate::support::{wait::eventually, wire::Wire};

#[test]
fn bytes_are_limited() {
    let (_broker, endpoints) = start(&[]);
    run_ok(&endpoints.open, "quota set --for-user u0 producer_byte_rate=1000 consumer_byte_rate=1");
    let (mut other, mut limited) = (Wire::open(&endpoints.open), endpoints.connect_as("u0"));
    let id = other.call(&create("t", 1), 7).topics[0].topic_id;
    let write = produce(id, 0, BatchBuilder::default(), 11_000);
    let begun = Instant::now();
    let response = limited.call(&write, 13);
    // At 1,000 bytes/s, the 10 s burst allowance covers 10,000 of the 11,000 bytes. The remaining 1,000 bytes cause a
    // throttle time of 1 s. Each byte of headers adds 1 ms.
    assert!((1_000..1_200).contains(&response.throttle_time_ms), "{response:?}");
    assert_eq!(
        (response.responses[0].partitions[0].base_offset, other.call(&write, 13).throttle_time_ms),
        (0, 0)
    );
    let mut read = fetch("t", id);
    read.session_epoch = 0;
    let first = limited.call(&read, 13);
    assert!(begun.elapsed() >= Duration::from_secs(1), "the connection was read too soon");
    assert!(first.responses[0].partitions[0].records.len() > 11_000);
    (read.session_id, read.session_epoch) = (first.session_id, 1);
    let second = limited.call(&read, 13);
    assert_eq!((second.error_code, second.session_id, second.responses.len()), (0, first.session_id, 0));
    assert!(second.throttle_time_ms > 10_000_000, "{second:?}");
    run_ok(&endpoints.open, "quota unset --for-user u0 consumer_byte_rate");
    read.session_epoch = 2;
    assert_eq!(endpoints.connect_as("u0").call(&read, 13).responses, first.responses);
}

/// If an acks=0 producer disconnects while throttled, the records it sent are still written.
#[test]
fn throttling_loses_no_records() {
    let (_broker, endpoints) = start(&[]);
    run_ok(&endpoints.open, "quota set --for-user u0 producer_byte_rate=1000");
    let mut wire = endpoints.connect_as("u0");
    let id = wire.call(&create("t", 1), 7).topics[0].topic_id;
    for bytes in [10_000, 1, 1, 1] {
        let mut write = produce(id, 0, BatchBuilder::default(), bytes);
        write.acks = 0;
        wire.send(&write, 13);
    }
    drop(wire);
    let mut reader = Wire::open(&endpoints.open);
    eventually("all four arrive", || {
        reader.call(&fetch("t", id), 13).responses[0].partitions[0].high_watermark == 4
    });
}

#[test]
fn partitions_time_and_connections_are_limited() {
    let (broker, endpoints) = start(&[]);
    run_ok(&endpoints.open, "quota set --for-client maker controller_mutation_rate=0.001");
    for (topic, version, code) in [("first", 7, 0), ("refused", 6, 89), ("delayed", 5, 0)] {
        let response = Wire::open_as(&endpoints.open, "maker").call(&create(topic, 2), version);
        assert!(
            response.topics[0].error_code == code && response.throttle_time_ms > 1_000_000,
            "{response:?}"
        );
    }
    run_ok(&endpoints.open, "quota set --for-client busy request_percentage=0.0001");
    let mut busy = Wire::open_as(&endpoints.open, "busy");
    eventually("the busy client is delayed", || busy.call(&metadata("first"), 12).throttle_time_ms == 1000);
    run_ok(&endpoints.open, "quota set --for-ip 127.0.0.1 connection_creation_rate=1");
    let _many: Vec<_> = (0..100).map(|_| Wire::open(&endpoints.open)).collect();
    broker.wait_for_log("too many new connections");
}
