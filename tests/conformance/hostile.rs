//! Misbehaving clients may lose their own connection, but must not affect other clients.

use std::{
    io::{ErrorKind, Read, Write},
    time::{Duration, Instant},
};

use alluvium::protocol::{
    encode_request,
    messages::{
        api_versions::ApiVersionsRequest,
        describe_groups::DescribeGroupsRequest,
        fetch::{FetchPartition, FetchRequest},
        join_group::{JoinGroupRequest, JoinGroupRequestProtocol},
        offset_commit::{OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        produce::{PartitionData, ProduceRequest},
    },
};
use bytes::Bytes;
use log_store::{batch::BatchBuilder, batch::compression::Codec};
use uuid::Uuid;

use super::{
    batches::{now, of_size, with},
    groups::{commit_offset, find_coordinator},
    requests::{batch, create, end_of, fetch_from, fresh, produce, produce_to},
};
use crate::support::{
    broker::{Broker, http_get},
    machine::heavy_test,
    wait::DEADLINE,
    wire::Wire,
};

const MIB: u64 = 1 << 20;

fn assert_still_serving(broker: &Broker) {
    let mut wire = Wire::open(&broker.bootstrap);
    let topic = fresh("unharmed");
    let id = create(&mut wire, &topic, 1, &[]);
    assert_eq!(produce(&mut wire, 9, &topic, id, 0, batch(&["x"])).error_code, 0);
    assert_eq!(end_of(&mut wire, &topic, 0), 1);
}

/// The broker stops reading from a client that sends and never reads, so that its responses do not pile up.
#[test]
fn a_client_that_never_reads_is_not_read_from() {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    let topic = fresh("piling");
    let id = create(&mut wire, &topic, 1, &[]);
    for _ in 0..8 {
        assert_eq!(produce(&mut wire, 9, &topic, id, 0, of_size(1_000_000)).error_code, 0);
    }
    let before = broker.peak_resident_bytes();
    let mut silent = Wire::open(&broker.bootstrap);
    silent.stream.set_write_timeout(Some(Duration::from_secs(2))).expect("a write timeout");
    let mut request = fetch_from(id, 0, 0, 0);
    request.max_bytes = 8 << 20;
    request.topics[0].partitions[0].partition_max_bytes = 8 << 20;
    // Long client ids fill the socket with few requests.
    let frame = encode_request::<FetchRequest>(&request, 13, 1, &"x".repeat(30_000).into());
    let mut sent = 0_u64;
    let stopped = loop {
        match silent.stream.write(&frame) {
            Ok(bytes) => sent += bytes as u64,
            Err(error) => break error.kind(),
        }
        assert!(sent < 1 << 30, "the broker never stops reading");
    };
    assert!(matches!(stopped, ErrorKind::WouldBlock | ErrorKind::TimedOut), "{stopped:?}");
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 64 * MIB, "{} MiB for a client that reads nothing", grown / MIB);
    assert_still_serving(&broker);
}

/// A 1 MB request lists many partitions of an unknown topic with a long name. Neither the response nor a fetch session
/// may copy the name per partition.
#[test]
#[ignore = ".ci/run cluster"]
fn a_long_name_of_many_partitions_costs_little_memory() {
    let _turn = heavy_test();
    let broker = Broker::ephemeral();
    assert_still_serving(&broker);
    let before = broker.peak_resident_bytes();
    let mut wire = Wire::open(&broker.bootstrap);
    let name = "x".repeat(32_767);
    let mut request = produce_to(&name, Uuid::nil(), 0, Bytes::new());
    request.topics[0].partitions =
        (0..100_000).map(|index| PartitionData { index, ..PartitionData::default() }).collect();
    for version in [3, 8, 9, 12] {
        let response = wire.call(&request, version).responses.remove(0);
        assert_eq!((&*response.name, response.partitions.len()), (&*name, 100_000));
        assert!(response.partitions.iter().all(|partition| partition.error_code == 3));
    }
    for version in [4, 7, 11, 12] {
        // Use a new connection for each request. Fetch sessions outlive their connections, so any that the broker
        // created would accumulate.
        for _ in 0..4 {
            let mut request = fetch_from(Uuid::nil(), 0, 0, 0);
            request.session_epoch = 0;
            request.topics[0].name = name.as_str().into();
            request.topics[0].partitions = (0..25_000)
                .map(|partition| FetchPartition { partition, ..FetchPartition::default() })
                .collect();
            let response = Wire::open(&broker.bootstrap).call(&request, version);
            assert_eq!(response.session_id, 0, "no session is created");
            assert!(response.responses[0].partitions.iter().all(|partition| partition.error_code == 3));
        }
    }
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 64 * MIB, "{} MiB for a few long names", grown / MIB);
    assert_still_serving(&broker);
}

/// An OffsetCommit has a long group ID and lists one partition many times. Writing a record for each occurrence would
/// copy the group ID each time. The broker's memory use must stay low.
#[test]
fn a_long_group_id_of_many_commits_costs_little_memory() {
    let broker = Broker::ephemeral_with(&["--set", "offsets.topic.num.partitions=1"]);
    let mut wire = Wire::open(&broker.bootstrap);
    create(&mut wire, "read", 1, &[]);
    find_coordinator(&mut wire, "any");
    let before = broker.peak_resident_bytes();
    let commit = OffsetCommitRequest {
        group_id: "g".repeat(32_767).as_str().into(),
        topics: vec![OffsetCommitRequestTopic {
            name: "read".into(),
            partitions: vec![OffsetCommitRequestPartition::default(); 50_000],
            ..Default::default()
        }],
        ..OffsetCommitRequest::default()
    };
    let response = wire.call(&commit, 8).topics.remove(0);
    assert_eq!(response.partitions.len(), 50_000);
    assert!(response.partitions.iter().all(|partition| partition.error_code == 28));
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 64 * MIB, "{} MiB for a commit", grown / MIB);
    assert_eq!(commit_offset(&mut wire, "any", "read", 3), 0);
    assert_still_serving(&broker);
}

/// A string over Kafka's limit of 32,767 bytes closes the connection, even though a compact length can encode more.
#[test]
fn a_string_of_a_megabyte_is_malformed() {
    let broker = Broker::ephemeral();
    // Produce v9: null transactional ID, acks, timeout, and one topic with a name of 2^20 - 1 bytes.
    let mut body = b"\x00\x00\x00\x09\x00\x00\x00\x01\xff\xff\x00".to_vec();
    body.extend(b"\x00\xff\xff\x00\x00\x00\x01\x02\x80\x80\x40");
    body.resize(body.len() + (1 << 20) - 1, b'x');
    body.extend(b"\x01\x00\x00");
    let mut wire = Wire::open(&broker.bootstrap);
    wire.raw_frame(&body);
    wire.assert_closed();
    broker.wait_for_log("32,767");
    assert_still_serving(&broker);
}

/// The broker reserves request memory when a frame's length prefix arrives, before the body. Such reservations cannot
/// exhaust the memory budget, so other clients' small requests still succeed. A client that never sends the body is
/// disconnected.
#[test]
#[ignore = ".ci/run long"]
fn incomplete_frames_time_out_without_blocking_others() {
    let broker = Broker::ephemeral_with(&["--set=node.memory.bytes=4294967296"]);
    assert_still_serving(&broker);
    let before = broker.peak_resident_bytes();
    let mut greedy: Vec<Wire> = (0..8).map(|_| Wire::open(&broker.bootstrap)).collect();
    for wire in &mut greedy {
        wire.raw(&(100_i32 << 20).to_be_bytes());
        wire.raw(&[0; 1_000]);
        // Complete a round trip before the next partial frame, so that the broker sees the partial frames in the order
        // sent.
        assert_still_serving(&broker);
    }
    for _ in 0..12 {
        assert_still_serving(&broker);
    }
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 64 * MIB, "{} MiB for frames that never came", grown / MIB);
    // The first connection has reserved request memory, so the broker closes it when the rest of its frame does not
    // arrive.
    greedy[0].assert_closed();
    assert_still_serving(&broker);
}

/// Closing a connection at any byte of a request leaks nothing.
#[test]
fn connections_cut_anywhere_leave_nothing_behind() {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    let topic = fresh("cut");
    let id = create(&mut wire, &topic, 1, &[]);
    let request = super::requests::produce_to(&topic, id, 0, batch(&["whole"]));
    let frame = encode_request(&request, 9, 1, &"cut".into());
    let before = broker.peak_resident_bytes();
    for length in 0..frame.len() {
        let mut cut = Wire::open(&broker.bootstrap);
        cut.raw(&frame[..length]);
        cut.finish();
        cut.assert_closed();
    }
    assert_eq!(end_of(&mut wire, &topic, 0), 0, "a truncated request has no effect");
    await_open_connections(&broker, 1);
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 16 * MIB, "{} MiB after {} truncated requests", grown / MIB, frame.len());
}

/// A panic in a request handler closes only that connection.
#[cfg(debug_assertions)]
#[test]
fn a_panic_is_contained_to_its_connection() {
    let broker = Broker::ephemeral();
    let mut other = Wire::open(&broker.bootstrap);
    assert_eq!(other.call(&ApiVersionsRequest::default(), 0).error_code, 0);
    for _ in 0..3 {
        let mut doomed = Wire::open_as(&broker.bootstrap, alluvium::api::PANIC_CLIENT_ID);
        doomed.send(&ApiVersionsRequest::default(), 0);
        doomed.assert_closed();
    }
    broker.wait_for_log("panicked");
    assert_eq!(other.call(&ApiVersionsRequest::default(), 0).error_code, 0);
    await_open_connections(&broker, 1);
    assert_still_serving(&broker);
}

/// Waits until the connection count metric equals `expected`.
fn await_open_connections(broker: &Broker, expected: u64) {
    const NAME: &str = "kafka_server_socket_server_metrics_connection_count ";
    for _ in 0..1_000 {
        let text = http_get(&broker.admin, "/metrics");
        let line = text.lines().find(|line| line.starts_with(NAME)).expect("the metric");
        let open: u64 = line[NAME.len()..].trim().parse().expect("a number");
        if open == expected {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("connections stay open");
}

/// A client sends a fetch and immediately closes its side of the connection. The broker then closes the connection
/// without waiting for `max_wait_ms`.
#[test]
fn eof_cancels_a_pending_fetch() {
    let broker = Broker::ephemeral();
    let id = create(&mut Wire::open(&broker.bootstrap), "quiet", 1, &[]);
    let fetch = FetchRequest { min_bytes: i32::MAX, max_wait_ms: i32::MAX, ..fetch_from(id, 0, 1, 0) };
    let left: Vec<Wire> = (0..20)
        .map(|_| {
            let mut wire = Wire::open(&broker.bootstrap);
            wire.send(&fetch, 13);
            wire.finish();
            wire
        })
        .collect();
    await_open_connections(&broker, 0);
    drop(left);
}

/// A large frame's buffer is freed even if the first bytes of the next frame follow immediately.
#[test]
fn a_large_frame_buffer_is_freed() {
    const FRAME: usize = 24 << 20;
    let broker = Broker::ephemeral();
    create(&mut Wire::open(&broker.bootstrap), "there", 1, &[]);
    let before = broker.peak_resident_bytes();
    let request = produce_to("no-such", Uuid::nil(), 0, Bytes::from(vec![0; FRAME]));
    let mut bytes = encode_request(&request, 9, 1, &"test".into()).to_vec();
    bytes.extend([0, 0, 0]);
    let open: Vec<Wire> = (0..12)
        .map(|_| {
            let mut wire = Wire::open(&broker.bootstrap);
            wire.raw(&bytes);
            let response = wire.receive::<ProduceRequest>(9, 1);
            assert_eq!(response.responses[0].partitions[0].error_code, 3);
            wire
        })
        .collect();
    let grown = broker.peak_resident_bytes() - before;
    // The frames were sent one after another, so peak memory should not grow with the number of connections.
    assert!(grown < 4 * FRAME as u64, "{} MiB for {} connections of three bytes", grown / MIB, open.len());
    assert_still_serving(&broker);
}

/// The maximum latency of 50 produce requests from a well-behaved client.
fn longest_produce(broker: &Broker) -> Duration {
    let mut wire = Wire::open(&broker.bootstrap);
    let topic = fresh("honest");
    let id = create(&mut wire, &topic, 1, &[]);
    let produces = (0..50).map(|_| {
        let begun = Instant::now();
        assert_eq!(produce(&mut wire, 9, &topic, id, 0, batch(&["x"])).error_code, 0);
        begun.elapsed()
    });
    produces.max().unwrap_or_default()
}

/// Consumers that read large responses a few bytes at a time use little broker memory.
#[test]
fn slow_consumers_cost_little_memory() {
    beside_slow_consumers();
}

#[test]
#[ignore = ".ci/run timing"]
fn slow_consumers_do_not_delay_others() {
    let longest = beside_slow_consumers();
    assert!(longest < Duration::from_secs(1), "a produce took {longest:?}");
}

/// Runs slow consumers and returns another client's maximum produce latency.
fn beside_slow_consumers() -> Duration {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "old", 1, &[]);
    for _ in 0..32 {
        assert_eq!(produce(&mut wire, 9, "old", id, 0, of_size(1_000_000)).error_code, 0);
    }
    let before = broker.peak_resident_bytes();
    let mut fetch = fetch_from(id, 0, 0, 0);
    fetch.max_bytes = 24 << 20;
    fetch.topics[0].partitions[0].partition_max_bytes = 24 << 20;
    let mut slow: Vec<Wire> = (0..200).map(|_| Wire::open(&broker.bootstrap)).collect();
    for wire in slow.iter_mut() {
        wire.send(&fetch, 13);
    }
    let mut longest = Duration::ZERO;
    for _ in 0..5 {
        for wire in &mut slow {
            wire.stream.read_exact(&mut [0; 2_000]).expect("a part of the response");
        }
        longest = longest.max(longest_produce(&broker));
    }
    let grown = broker.peak_resident_bytes() - before;
    // Buffering all 200 responses would take 4.8 GB.
    assert!(grown < 64 * MIB, "{} MiB for {} slow consumers", grown / MIB, slow.len());
    longest
}

/// Idle connections, connections that stall mid-frame, and connection churn use little broker memory.
#[test]
fn idle_and_slow_connections_cost_little() {
    beside_idle_and_slow_connections();
}

#[test]
#[ignore = ".ci/run timing"]
fn idle_and_slow_connections_do_not_delay_others() {
    let longest = beside_idle_and_slow_connections();
    assert!(longest < Duration::from_secs(1), "a produce took {longest:?}");
}

/// Opens idle and slow connections and returns another client's maximum produce latency.
fn beside_idle_and_slow_connections() -> Duration {
    let broker = Broker::ephemeral();
    assert_still_serving(&broker);
    let before = broker.peak_resident_bytes();
    let idle: Vec<Wire> = (0..300).map(|_| Wire::open(&broker.bootstrap)).collect();
    let mut slow: Vec<Wire> = (0..100).map(|_| Wire::open(&broker.bootstrap)).collect();
    let frame = encode_request(&produce_to("x", Uuid::nil(), 0, batch(&["x"])), 9, 1, &"slow".into());
    let mut longest = Duration::ZERO;
    for at in 0..20 {
        for wire in slow.iter_mut() {
            wire.raw(&frame[..=at]);
        }
        for _ in 0..50 {
            Wire::open(&broker.bootstrap);
        }
        longest = longest.max(longest_produce(&broker));
        // The broker closes a connection if one frame takes 10 s to arrive. The whole loop may take longer than that,
        // so complete the frame in each iteration.
        for wire in slow.iter_mut() {
            wire.raw(&frame[at + 1..]);
        }
    }
    await_open_connections(&broker, (idle.len() + slow.len()) as u64);
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 32 * MIB, "{} MiB for {} connections", grown / MIB, idle.len() + slow.len());
    longest
}

/// A small batch that decompresses to gigabytes of valid records is rejected at the decompression limit, using little
/// memory.
#[test]
fn a_bomb_of_good_records_is_rejected() {
    beside_bombs_of_good_records();
}

#[test]
#[ignore = ".ci/run timing"]
fn a_decompression_bomb_does_not_delay_others() {
    let longest = beside_bombs_of_good_records();
    assert!(longest < Duration::from_secs(1), "a produce took {longest:?}");
}

/// Sends decompression bombs and returns another client's maximum produce latency.
fn beside_bombs_of_good_records() -> Duration {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "bombs", 1, &[]);
    assert_still_serving(&broker);
    let mut records = BatchBuilder::new(Codec::Zstd);
    for _ in 0..1_000 {
        records.append(now(), None, Some(&vec![0; 128 << 10]), &[]);
    }
    let good = records.build();
    let mut bomb = good.head.to_vec();
    // zstd decoders accept concatenated frames, so this decompresses to 18 x 125 MiB.
    bomb.extend(good.records.repeat(18));
    let length = i32::try_from(bomb.len() - 12).expect("a short batch");
    bomb[8..12].copy_from_slice(&length.to_be_bytes());
    let bomb = with(&bomb.into(), 61, &[]);
    assert!(bomb.len() < 1 << 20);
    let before = broker.peak_resident_bytes();
    let mut attackers: Vec<Wire> = (0..4).map(|_| Wire::open(&broker.bootstrap)).collect();
    // Use a long timeout: the broker decompresses these gigabytes at low priority, which is slow on a busy machine.
    let request = ProduceRequest { timeout_ms: 300_000, ..produce_to("bombs", id, 0, bomb) };
    let send = |wire: &mut Wire| {
        wire.stream.set_read_timeout(Some(Duration::from_secs(300))).expect("a read timeout");
        wire.send(&request, 9)
    };
    let sent: Vec<i32> = attackers.iter_mut().map(send).collect();
    let longest = longest_produce(&broker);
    for (wire, correlation) in attackers.iter_mut().zip(sent) {
        let response =
            wire.receive::<ProduceRequest>(9, correlation).responses.remove(0).partitions.remove(0);
        assert_eq!(response.error_code, 87, "{response:?}");
    }
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 64 * MIB, "{} MiB for bombs", grown / MIB);
    assert_eq!(end_of(&mut wire, "bombs", 0), 0);
    longest
}

/// Large JoinGroup requests that wait in a long rebalance do not keep other requests from being read.
#[test]
fn held_joins_leave_the_byte_budget_to_others() {
    let broker = Broker::ephemeral_with(&[
        "--set",
        "queued.max.request.bytes=16777216",
        "--set",
        "socket.request.max.bytes=4194304",
        "--set",
        "group.initial.rebalance.delay.ms=0",
    ]);
    let mut wire = Wire::open(&broker.bootstrap);
    find_coordinator(&mut wire, "held");
    let join = |bytes| JoinGroupRequest {
        group_id: "held".into(),
        session_timeout_ms: 1_800_000,
        rebalance_timeout_ms: 1_800_000,
        protocol_type: "connect".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "p".into(), metadata: vec![b'm'; bytes].into() }],
        ..JoinGroupRequest::default()
    };
    let alone = loop {
        let alone = wire.call(&join(1), 3);
        if alone.error_code != 14 {
            break alone;
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    assert_eq!((alone.error_code, alone.generation_id), (0, 1));
    let held: Vec<Wire> = (0..24)
        .map(|_| {
            let mut wire = Wire::open(&broker.bootstrap);
            wire.send(&join(900_000), 3);
            wire
        })
        .collect();
    let describe = DescribeGroupsRequest { groups: vec!["held".into()], ..DescribeGroupsRequest::default() };
    let deadline = Instant::now() + DEADLINE;
    while wire.call(&describe, 5).groups[0].members.len() < 25 {
        assert!(Instant::now() < deadline, "not all JoinGroup requests were read");
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_still_serving(&broker);
    drop(held);
}
