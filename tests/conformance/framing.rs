//! Framing, headers and encoding.

use std::{
    io::{Read, Write},
    thread,
    time::{Duration, Instant},
};

use alluvium::{
    api::APIS,
    protocol::{
        Request, Str, decode_response, encode_request,
        messages::{
            api_versions::ApiVersionsRequest, fetch::FetchRequest, list_groups::ListGroupsRequest,
            metadata::MetadataRequest, produce::ProduceRequest,
        },
    },
};

use super::{
    batches::of_size,
    requests::{batch, create, fresh, named, produce_to, shared},
};
use crate::support::{
    broker::Broker,
    peer,
    wait::{DEADLINE, eventually, wait_for},
    wire::Wire,
};

/// A request header v1.
fn header(key: i16, version: i16, correlation: i32, client_id: Option<&str>) -> Vec<u8> {
    let mut header = [&key.to_be_bytes()[..], &version.to_be_bytes(), &correlation.to_be_bytes()].concat();
    match client_id {
        Some(id) => {
            header.extend((id.len() as i16).to_be_bytes());
            header.extend(id.as_bytes());
        }
        None => header.extend((-1_i16).to_be_bytes()),
    }
    header
}

fn still_serves(bootstrap: &str) {
    assert_eq!(Wire::open(bootstrap).call(&ApiVersionsRequest::default(), 0).error_code, 0);
}

/// An invalid frame length closes the connection without a response or a large allocation.
#[test]
fn impossible_lengths_close_the_connection() {
    let broker = Broker::ephemeral();
    still_serves(&broker.bootstrap);
    let before = broker.peak_resident_bytes();
    for length in [0, -1, i32::MIN, i32::MAX, 100 * 1024 * 1024 + 1] {
        let mut wire = Wire::open(&broker.bootstrap);
        wire.raw(&length.to_be_bytes());
        wire.assert_closed();
    }
    // Send valid frame lengths, but never the bodies. The broker reserves buffer space, but its resident memory does
    // not grow.
    let mut waiting: Vec<Wire> = (0..10).map(|_| Wire::open(&broker.bootstrap)).collect();
    for wire in &mut waiting {
        wire.raw(&(20_i32 << 20).to_be_bytes());
        wire.raw(b"a few bytes");
    }
    still_serves(&broker.bootstrap);
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 4 << 20, "{grown} bytes for frames that never came");
}

/// Array lengths are checked against the remaining bytes before allocating.
#[test]
fn array_lengths_are_validated() {
    let broker = Broker::ephemeral();
    still_serves(&broker.bootstrap);
    let before = broker.peak_resident_bytes();
    for (key, version, body) in [
        (3_i16, 1_i16, &i32::MAX.to_be_bytes()[..]),
        (3, 1, &0x7f00_0000_i32.to_be_bytes()),
        (3, 12, b"\xff\xff\xff\xff\x0f"),
        (0, 3, b"\xff\xff\xff\xff\x00\x00\x00\x00\x7f\xff\xff\xff"),
        (1, 4, b"\xff\xff\xff\xff\0\0\0\0\0\0\0\0\0\0\0\0\0\x7f\xff\xff\xff"),
        (18, 3, b"\xff\xff\xff\xff\x07"),
    ] {
        let mut wire = Wire::open(&broker.bootstrap);
        let mut frame = header(key, version, 1, None);
        if version == 12 || key == 18 {
            frame.push(0);
        }
        frame.extend(body);
        wire.raw_frame(&frame);
        wire.assert_closed();
    }
    still_serves(&broker.bootstrap);
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 4 << 20, "{grown} bytes for forged counts");
}

/// Sends requests with forged array lengths for every API version. The forged length is placed at various byte offsets
/// near the start of the request body. Any response is acceptable, but the broker's memory use must stay bounded.
#[test]
#[ignore = ".ci/run long, not drawn"]
fn forged_array_lengths_use_bounded_memory() {
    let broker = Broker::ephemeral();
    still_serves(&broker.bootstrap);
    let before = broker.peak_resident_bytes();
    for api in APIS {
        for version in api.served_from..=api.max {
            let mut requests = Vec::new();
            for lead in [0, 1, 2, 4, 6, 9, 14] {
                for fill in [0_u8, 1] {
                    const SIZE: usize = 64 << 10;
                    for count in [
                        &(SIZE as i32 / 2).to_be_bytes()[..],
                        &i32::MAX.to_be_bytes(),
                        b"\x80\x80\x02",
                        b"\xff\xff\xff\xff\x0f",
                    ] {
                        let mut frame = header(api.key, version, 1, None);
                        frame.extend(vec![0; lead]);
                        frame.extend(count);
                        frame.extend(vec![fill; SIZE]);
                        requests.push(frame);
                    }
                }
            }
            for frame in requests {
                let mut wire = Wire::open(&broker.bootstrap);
                wire.raw_frame(&frame);
                wire.finish();
                // The broker must respond or close the connection, not hang.
                while wire.frame().is_some() {}
            }
        }
    }
    still_serves(&broker.bootstrap);
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 64 << 20, "{grown} bytes for bodies of 64 KiB");
}

/// Flexible versions use request header v2, whose client ID keeps its 16-bit length; older ones use v1. The client ID
/// may be null. The response header also depends on the version, and echoes the correlation ID exactly.
#[test]
fn headers_follow_the_version() {
    let mut wire = Wire::open(shared());
    for correlation in [i32::MIN, -1, 0, i32::MAX] {
        wire.raw_frame(&[header(3, 1, correlation, None), 0_i32.to_be_bytes().to_vec()].concat());
        wire.receive::<MetadataRequest>(1, correlation);
        // Metadata v9: no header tags, an empty topic array (encoded as 1), three flags, and no body tags.
        wire.raw_frame(&[header(3, 9, correlation, Some("me")), vec![0, 1, 0, 0, 0, 0]].concat());
        wire.receive::<MetadataRequest>(9, correlation);
    }
}

/// Responses are sent in request order, even behind a long poll.
#[test]
fn responses_keep_request_order() {
    let mut wire = Wire::open(shared());
    let topic = fresh("order");
    let id = create(&mut wire, &topic, 1, &[]);
    let fetch = super::requests::fetch_from(id, 0, 0, 300);
    let first = wire.send(&fetch, 16);
    let second = wire.send(&ApiVersionsRequest::default(), 0);
    let third = wire.send(&named(&[&topic]), 9);
    let fourth = wire.send(&ListGroupsRequest::default(), 0);
    wire.receive::<FetchRequest>(16, first);
    wire.receive::<ApiVersionsRequest>(0, second);
    wire.receive::<MetadataRequest>(9, third);
    wire.receive::<ListGroupsRequest>(0, fourth);
}

/// An unknown API, removed API or unsupported version closes the connection. The log identifies the request and the
/// client, including its software name if known.
#[test]
fn unknown_requests_close_the_connection() {
    let broker = Broker::ephemeral();
    for (key, version) in [(999, 0), (4, 0), (3, 99), (-5, 0)] {
        let mut wire = Wire::open(&broker.bootstrap);
        wire.raw_frame(&header(key, version, 1, Some(&format!("client of {key}"))));
        wire.assert_closed();
        broker.wait_for_log(&format!("(key {key}) version {version}, client 'client of {key}'"));
    }
    let mut wire = Wire::open(&broker.bootstrap);
    let software = ApiVersionsRequest {
        client_software_name: "some-client".into(),
        client_software_version: "1.2.3".into(),
        ..Default::default()
    };
    assert_eq!(wire.call(&software, 3).error_code, 0);
    wire.raw_frame(&header(998, 7, 1, Some("app")));
    wire.assert_closed();
    broker.wait_for_log("(key 998) version 7, client 'app (some-client 1.2.3)'");
    still_serves(&broker.bootstrap);
}

/// SaslHandshake always uses the non-flexible header, even at an unsupported version. A newline in the client ID is
/// escaped in the log.
#[test]
fn sasl_handshake_header_is_never_flexible() {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    wire.raw_frame(&header(17, 2, 1, Some("of\nold")));
    wire.assert_closed();
    broker.wait_for_log("(key 17) version 2, client 'of\\nold'");
}

/// A truncated or garbled body closes the connection without affecting other clients. As in Kafka, trailing bytes are
/// ignored.
#[test]
fn malformed_bodies_close_the_connection() {
    let whole = [header(3, 9, 1, Some("me")), vec![0, 1, 0, 0, 0, 0]].concat();
    for length in 0..whole.len() {
        let mut wire = Wire::open(shared());
        wire.raw_frame(&whole[..length]);
        wire.assert_closed();
    }
    let mut wire = Wire::open(shared());
    wire.raw_frame(&[&whole[..], b"more"].concat());
    wire.receive::<MetadataRequest>(9, 1);
    let mut wire = Wire::open(shared());
    // DeleteGroups v2 with null in a non-nullable array field.
    wire.raw_frame(&[header(42, 2, 1, None), vec![0, 0, 0]].concat());
    wire.assert_closed();
    for length in 0..whole.len() + 4 {
        let mut wire = Wire::open(shared());
        let frame = [&(whole.len() as i32).to_be_bytes()[..], &whole].concat();
        wire.raw(&frame[..length]);
        wire.finish();
        wire.assert_closed();
    }
    still_serves(shared());
}

/// Unknown tagged fields are skipped at every nesting level and are not echoed.
#[test]
fn unknown_tags_are_skipped() {
    let mut wire = Wire::open(shared());
    let topic = fresh("tags");
    create(&mut wire, &topic, 1, &[]);
    let name = [&[topic.len() as u8 + 1], topic.as_bytes()].concat();
    let tags = [2, 90, 3, 1, 2, 3, 91, 0];
    let frame = [&header(3, 9, 5, None)[..], &tags, &[2], &name, &tags, &[0, 0, 0], &tags].concat();
    wire.raw_frame(&frame);
    let reply = wire.frame().expect("a response");
    assert!(!reply.windows(5).any(|bytes| bytes == [90, 3, 1, 2, 3]), "echoed");
    let (_, response) = decode_response::<MetadataRequest>(reply, 9).expect("a well-formed response");
    assert_eq!(response.topics[0].error_code, 0);
}

/// A five-byte varint is accepted even if it is not minimal. Six bytes, or more than 32 bits, is malformed.
#[test]
fn varints_end_within_five_bytes() {
    // Metadata v9: the varint under test is the header's tag count, which follows the client ID.
    let request = |tags: &[u8]| [&header(3, 9, 3, None)[..], tags, &[1, 0, 0, 0, 0]].concat();
    let mut wire = Wire::open(shared());
    wire.raw_frame(&request(&[0x80, 0x80, 0x80, 0x80, 0]));
    assert!(wire.receive::<MetadataRequest>(9, 3).topics.is_empty());
    for over_long in [&[0x80, 0x80, 0x80, 0x80, 0x80, 0][..], &[0xff, 0xff, 0xff, 0xff, 0x7f]] {
        let mut wire = Wire::open(shared());
        wire.raw_frame(&request(over_long));
        wire.assert_closed();
    }
}

/// In Metadata, a null topic list means all topics and an empty list means none. In v0, which has no null, empty means
/// all.
#[test]
fn null_is_all_and_empty_is_none() {
    let mut wire = Wire::open(shared());
    let topic = fresh("all");
    create(&mut wire, &topic, 1, &[]);
    let query = |topics| MetadataRequest { topics, ..MetadataRequest::default() };
    let has = |wire: &mut Wire, topics, version| {
        let response = wire.call(&query(topics), version);
        response.topics.iter().any(|found| found.name.as_deref() == Some(topic.as_str()))
    };
    assert!(has(&mut wire, None, 9));
    assert!(!has(&mut wire, Some(Vec::new()), 9));
    assert!(has(&mut wire, Some(Vec::new()), 0));
    assert!(wire.call(&query(Some(Vec::new())), 9).topics.is_empty());
}

/// A frame sent one byte at a time is reassembled.
#[test]
fn frames_may_come_in_pieces() {
    let mut wire = Wire::open(shared());
    let body = [header(3, 9, 77, Some("slow")), vec![0, 1, 0, 0, 0, 0]].concat();
    for byte in [&(body.len() as i32).to_be_bytes()[..], &body].concat() {
        wire.stream.write_all(&[byte]).expect("a byte");
        thread::sleep(Duration::from_micros(200));
    }
    wire.receive::<MetadataRequest>(9, 77);
}

/// A large frame sent one byte at a time is reassembled, and the broker does not spin while it waits for the rest.
#[test]
#[ignore = ".ci/run timing"]
fn a_large_frame_may_come_in_pieces() {
    let broker = Broker::ephemeral();
    let mut wire = Wire::open(&broker.bootstrap);
    let id = create(&mut wire, "pieces", 1, &[]);
    let frame = encode_request(&produce_to("pieces", id, 0, of_size(512 << 10)), 9, 7, &Str::default());
    let (first, last) = frame.split_at(frame.len() - (8 << 10));
    for byte in first {
        wire.stream.write_all(&[*byte]).expect("a byte");
    }
    let (began, before) = (Instant::now(), broker.cpu_time());
    for byte in last {
        wire.stream.write_all(&[*byte]).expect("a byte");
        thread::sleep(Duration::from_micros(200));
    }
    let (used, elapsed) = (broker.cpu_time() - before, began.elapsed());
    assert!(4 * used < elapsed, "{used:?} of {elapsed:?}");
    let response = wire.receive::<ProduceRequest>(9, 7);
    let response = &response.responses[0].partitions[0];
    assert_eq!((response.error_code, response.base_offset), (0, 0));
}

/// Non-Kafka traffic on the plaintext port is disconnected quickly, and the likely protocol is logged. These log lines
/// are rate-limited and report how many were suppressed.
#[test]
fn other_protocols_are_named_in_the_log() {
    let broker = Broker::ephemeral();
    for (bytes, name) in [
        (&b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"[..], "HTTP"),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", "TLS"),
    ] {
        let mut wire = Wire::open(&broker.bootstrap);
        wire.raw(bytes);
        wire.assert_closed();
        broker.wait_for_log(name);
    }
    let mut wire = Wire::open(&broker.bootstrap);
    wire.raw(&[0x9c; 64]);
    wire.assert_closed();
    still_serves(&broker.bootstrap);

    let stranger = || {
        let mut wire = Wire::open(&broker.bootstrap);
        wire.raw(b"SSH-2.0-x");
        wire.assert_closed();
    };
    let began = Instant::now();
    for _ in 0..200 {
        stranger();
    }
    // The rate limit allows five log lines per wall-clock second. Add two seconds, because the test starts and ends
    // partway through a second.
    let max = 5 * (began.elapsed().as_secs() as usize + 2);
    let counted = || broker.log().lines().filter(|line| line.contains("looks like SSH")).count();
    assert!(counted() <= max, "{} lines in {:?}", counted(), began.elapsed());
    let kept_back =
        || broker.log().lines().any(|line| line.contains("suppressed=") && !line.contains("suppressed=0"));
    while !kept_back() {
        assert!(began.elapsed() < DEADLINE, "suppressed log lines are not counted");
        stranger();
        thread::sleep(Duration::from_millis(50));
    }
}

/// The admin port closes non-HTTP connections immediately and keeps serving.
#[test]
fn the_admin_port_closes_on_other_protocols() {
    let broker = Broker::ephemeral();
    let kafka = [&14_i32.to_be_bytes()[..], &header(18, 0, 1, Some("me!!"))].concat();
    for bytes in [&kafka[..], b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03", &[0x9c; 64]] {
        let mut wire = Wire::open(&broker.admin);
        wire.raw(bytes);
        let mut output = Vec::new();
        // Expect an optional 400 response, then EOF before the read times out.
        let read = wire.stream.read_to_end(&mut output);
        assert!(read.is_ok() || !is_timeout(&read), "no response to {bytes:02x?}: {read:?}");
        assert!(
            output.is_empty() || output.starts_with(b"HTTP/1.1 400"),
            "{}",
            String::from_utf8_lossy(&output)
        );
    }
    let mut wire = Wire::open(&broker.admin);
    wire.raw(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    let mut output = String::new();
    wire.stream.read_to_string(&mut output).expect("a response");
    assert!(output.starts_with("HTTP/1.1 200"), "{output}");
}

fn is_timeout(read: &std::io::Result<usize>) -> bool {
    let kind = read.as_ref().err().map(std::io::Error::kind);
    matches!(kind, Some(std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut))
}

/// An idle connection is closed after `connections.max.idle.ms`; one that waits in a long poll is not idle.
#[test]
fn idle_connections_are_closed() {
    let broker = Broker::ephemeral_with(&["--set", "connections.max.idle.ms=500"]);
    let connect = || peer::Connection::open(&broker.bootstrap).expect("a connection");

    // Each step is repeated, because a slow test loses its connection before it has sent the request.
    eventually("the topic is created", || peer::create_topic(&mut connect(), "idle", 1).is_ok());
    let mut idle = wait_for(|| {
        let mut wire = Wire::open(&broker.bootstrap);
        wire.try_call(&ApiVersionsRequest::default(), 0)?;
        Some(wire)
    });
    eventually("a long poll keeps its connection", || {
        peer::fetch(&mut connect(), "idle", 0, 0, 2500).is_ok_and(|fetched| fetched.error_code == 0)
    });
    idle.assert_closed();
}

/// Records have a 32-bit length in non-flexible versions and a compact length in flexible ones. Records produced with
/// either encoding can be fetched with either.
#[test]
fn records_travel_in_both_encodings() {
    let mut wire = Wire::open(shared());
    let topic = fresh("encodings");
    let id = create(&mut wire, &topic, 1, &[]);
    for version in 3..=13 {
        let request = super::requests::produce_to(&topic, id, 0, super::requests::batch(&["value"]));
        let response = wire.call::<ProduceRequest>(&request, version);
        assert_eq!(response.responses[0].partitions[0].error_code, 0, "v{version}");
    }
    for version in 4..=17 {
        let mut fetch = super::requests::fetch_from(id, 0, 0, 0);
        fetch.topics[0].name = Str::from(topic.as_str());
        let response = wire.call(&fetch, version);
        assert_eq!(response.responses[0].partitions[0].high_watermark, 11, "v{version}");
        assert!(!response.responses[0].partitions[0].records.is_empty(), "v{version}");
    }
    // For every API except ApiVersions, the header format follows from the API's first flexible version.
    assert_eq!(ProduceRequest::FLEXIBLE, 9);
}

/// Before closing a connection for a bad frame, the broker responds to the earlier requests. Otherwise the client would
/// resend them.
#[test]
fn requests_before_a_bad_frame_get_responses() {
    let mut wire = Wire::open(shared());
    let topic = fresh("before");
    let id = create(&mut wire, &topic, 1, &[]);
    let unknown = header(999, 0, 7, None);
    let malformed = [header(3, 1, 7, None), i32::MAX.to_be_bytes().to_vec()].concat();
    let lying = [header(0, 9, 7, None), vec![0, 0, 0xff]].concat();
    let framed = |body: &[u8]| [&(body.len() as i32).to_be_bytes()[..], body].concat();
    let bad = [framed(&unknown), framed(&malformed), framed(&lying), i32::MAX.to_be_bytes().to_vec()];
    for (round, bad) in (1..).zip(bad) {
        let mut wire = Wire::open(shared());
        let metadata = encode_request(&named(&[&topic]), 1, 1, &Str::default());
        wire.raw(&[&metadata[..], &bad].concat());
        let (_, response) = decode_response::<MetadataRequest>(wire.frame().expect("a response"), 1)
            .expect("a valid encoding");
        assert_eq!(response.topics.len(), 1);
        wire.assert_closed();

        let mut wire = Wire::open(shared());
        let mut sent = Vec::new();
        for number in 1..=3 {
            sent.extend_from_slice(&encode_request(
                &produce_to(&topic, id, 0, batch(&["x"])),
                9,
                number,
                &Str::default(),
            ));
        }
        sent.extend_from_slice(&bad);
        wire.raw(&sent);
        for number in 1..=3 {
            let frame = wire.frame().expect("a response");
            let (correlation, response) =
                decode_response::<ProduceRequest>(frame, 9).expect("a valid encoding");
            let response = &response.responses[0].partitions[0];
            let offset = i64::from(3 * (round - 1) + number - 1);
            assert_eq!((correlation, response.error_code, response.base_offset), (number, 0, offset));
        }
        wire.assert_closed();
    }
    still_serves(shared());
}
