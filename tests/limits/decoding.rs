//! What the running broker charges for dense input. The tests beside each decoder compare charges with allocations.

use std::io::{Read, Write};

use alluvium_formats::amqp::{
    properties::Properties,
    table::{Table, Value},
};
use alluvium_protocol::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};

use super::{open, run_ok};
use crate::{
    amqp::{
        self,
        client::{Client, Field::*, frame, method},
    },
    mqtt::client as mqtt,
    support::{
        broker::{Broker, http_get},
        peer,
        wait::{DEADLINE, eventually},
        wire::Wire,
    },
};

fn nulls(count: usize) -> Table {
    [("a", Value::Array(std::iter::repeat_n(Value::Void, count).collect()))].into()
}

fn with_headers(headers: Table) -> Properties {
    Properties { headers: Some(headers), ..Properties::default() }
}

#[test]
fn amqp_tables_in_a_transaction_take_no_more_than_their_charge() {
    let broker = Broker::ephemeral_with(&amqp::SETTINGS);
    let mut client = Client::open(&broker.amqp);
    client.call((90, 10), &[]).unwrap();
    let before = broker.anonymous_bytes();
    let properties = with_headers(nulls(127_000));
    for _ in 0..16 {
        client.try_publish(["", "q"], &properties, "").unwrap();
    }
    client.sync().unwrap();
    let grown = broker.anonymous_bytes().saturating_sub(before);
    assert!(grown < broker.budgeted_bytes() + (16 << 20), "{grown}");
}

#[test]
fn what_a_kafka_client_calls_itself_is_charged_or_cut() {
    let broker = Broker::ephemeral();
    // ApiVersions v3, with 32,000 bytes each for the client ID, the software and its version.
    let name = &[b'a'; 32_000][..];
    let request =
        [b"\0\x12\0\x03\0\0\0\0\x7d\0", name, b"\0\x81\xfa\x01", name, b"\x81\xfa\x01", name, b"\0"].concat();
    let request = [&(request.len() as u32).to_be_bytes()[..], &request].concat();
    let before = broker.anonymous_bytes();
    let clients = [(); 400].map(|()| {
        let mut client = open(&broker.bootstrap, &request);
        client.read_exact(&mut [0; 8]).expect("a response");
        client
    });
    assert!(broker.budgeted_bytes() > 400 * 20_000);
    eventually("little else is kept", || broker.anonymous_bytes() < before + 400 * 70_000);
    drop(clients);
    eventually("the memory is freed", || broker.budgeted_bytes() == 0);
}

#[test]
fn unfinished_grpc_headers_are_charged() {
    let broker = Broker::ephemeral();
    let bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x01\x01\0\0\0\0\x01\x83";
    let client = open(&broker.http, bytes);
    eventually("the headers are charged", || broker.budgeted_bytes() >= 400 << 10);
    drop(client);
    eventually("the memory is freed", || broker.budgeted_bytes() == 0);
}

#[test]
fn an_unfinished_amqp_frame_is_charged() {
    let broker = Broker::ephemeral_with(&amqp::SETTINGS);
    let mut client = Client::open(&broker.amqp);
    client.write(&frame(1, 1, &vec![0; 120_000])[..110_000]).unwrap();
    eventually("just the frame is charged", || (120_000..200_000).contains(&broker.budgeted_bytes()));
    drop(client);
    eventually("the memory is freed", || broker.budgeted_bytes() == 0);
}

#[test]
#[ignore = ".ci/run long"]
fn the_copies_of_many_amqp_headers_are_limited() {
    let broker = Broker::ephemeral_with(
        &[&amqp::SETTINGS[..], &["--set=queued.max.request.bytes=134217728"]].concat(),
    );
    let mut client = Client::open(&broker.amqp);
    for queue in (0..16).map(|it| it.to_string()) {
        client.queue(&queue, []);
        client.bind(&queue, "amq.fanout", "", []).unwrap();
    }
    client.queue("dying", [("x-message-ttl", 1.into()), ("x-dead-letter-exchange", "amq.fanout".into())]);
    let texts = |count| with_headers(std::iter::repeat_n(("", Value::from("")), count).collect());
    // These need several rounds, and the last one two for itself.
    for count in [5000, 5000, 5000, 5000, 20_000] {
        client.try_publish(["", "dying"], &texts(count), &count.to_string()).unwrap();
    }
    eventually("the dead letters arrive", || (0..16).all(|it| client.count(&it.to_string()) == 5));
    client.try_publish(["amq.fanout", ""], &texts(5000), "direct").unwrap();
    assert_eq!(client.drain("0"), "5000 5000 5000 5000 20000 direct");
    client.try_publish(["amq.fanout", ""], &texts(20_000), "").unwrap();
    assert!(matches!(client.sync(), Err((406, reason)) if reason.contains("too many headers")));
}

#[test]
fn large_logins_are_charged_and_do_not_lock_others_out() {
    let broker = Broker::ephemeral_with(&[
        "--listen",
        "SASL_PLAINTEXT://127.0.0.1:0",
        "--set=sasl.enabled.mechanisms=PLAIN",
        r#"--set=sasl.jaas.config=PlainLoginModule required user_ann="secret";"#,
        "--set=amqp.listen=127.0.0.1:0",
        "--set=queued.max.request.bytes=134217728",
    ]);
    let start_ok =
        method((10, 11), &[Arguments(&nulls(16_000)), Text("PLAIN"), LongText("\0ann\0secret"), Text("")]);
    let large_login = || {
        let mut stream = amqp::client::connect(&broker.amqp).unwrap();
        stream.write_all(&[&b"AMQP\0\0\x09\x01"[..], &start_ok].concat()).unwrap();
        stream
    };
    let waiting = large_login();
    eventually("the AMQP login is charged", || broker.budgeted_bytes() > 16_000);
    drop(waiting);

    let unfinished = [&500_000_u32.to_be_bytes()[..], &vec![0; 499_000]].concat();
    let flood = [(); 24].map(|()| open(&broker.bootstrap, &unfinished));
    broker.wait_for_log("share of it, is exhausted");
    assert!(broker.budgeted_bytes() < 64 << 20);
    Client::open_as(&broker.amqp, "ann", "secret", "/").unwrap().close().unwrap();
    drop(flood);
    eventually("the memory is freed", || broker.budgeted_bytes() == 0);
}

#[test]
fn an_unfinished_tls_handshake_is_charged() {
    let (_folder, certs) = crate::security::tls::certificates();
    let keystore = format!("--set=ssl.keystore.location={certs}/broker.pem");
    let broker = Broker::ephemeral_with(&[&keystore, "--listen", "SSL://127.0.0.1:0"]);
    // A record of 16,000 bytes, which begins a ClientHello of 65,520.
    let record = [&b"\x16\x03\x01\x3e\x80\x01\0\xff\xf0"[..], &[0; 15_996]].concat();
    let stream = open(&broker.bootstrap, &record.repeat(4));
    eventually("the handshake is charged", || broker.budgeted_bytes() >= 64_000);
    drop(stream);
    eventually("the memory is freed", || broker.budgeted_bytes() == 0);
}

#[test]
fn a_websocket_frame_is_charged_when_it_is_announced() {
    let broker = Broker::ephemeral_with(&["--set=mqtt.listen=127.0.0.1:0"]);
    let upgrade = "GET /mqtt HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Protocol: mqtt\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    let bytes = [upgrade.as_bytes(), b"\x82\xff", &1_000_000_u64.to_be_bytes(), b"mask"].concat();
    let stream = open(&broker.http, &bytes);
    eventually("the frame is charged", || broker.budgeted_bytes() > 900_000);
    drop(stream);
    eventually("the memory is freed", || broker.budgeted_bytes() < 100_000);
}

#[test]
#[ignore = ".ci/run long"]
fn grpc_calls_that_wait_for_memory_are_limited() {
    let broker = Broker::ephemeral_with(&[
        "--set=queued.max.request.bytes=33554432",
        "--set=socket.request.max.bytes=8388608",
    ]);
    // The first call adds three headers to HPACK's table, and the others repeat the last one.
    let first = b"\x83\x86\x44\x1c/grpc.health.v1.Health/Check\x5f\x10application/grpc\x40\x01a\0";
    let other = [&b"\x83\x86\xc0\xbf"[..], &[0xbe; 300]].concat();
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    for stream in (1..400_u32).step_by(2) {
        let block = if stream == 1 { &first[..] } else { &other[..] };
        bytes.extend(
            [&(block.len() as u32).to_be_bytes()[1..], b"\x01\x04", &stream.to_be_bytes(), block].concat(),
        );
    }
    let before = broker.peak_resident_bytes();
    let _streams = [(); 40].map(|()| open(&broker.http, &bytes));
    eventually("calls are rejected", || {
        http_get(&broker.admin, "/metrics")
            .lines()
            .any(|it| it.starts_with("alluvium_grpc_calls") && it.contains("\"14\""))
    });
    std::thread::sleep(std::time::Duration::from_secs(2));
    let grown = broker.peak_resident_bytes() - before;
    assert!(grown < 96 << 20, "{grown}");
}

/// Each further topic takes nine bytes, and eight times as many once it is decoded.
fn dense_fetch(topics: usize) -> FetchRequest {
    let mut topics = vec![FetchTopic { name: "absent".into(), ..FetchTopic::default() }; topics];
    topics[0].name = "t".into();
    topics[0].partitions = vec![FetchPartition { partition_max_bytes: 1000, ..FetchPartition::default() }];
    FetchRequest { max_wait_ms: 60_000, min_bytes: 1, topics, ..FetchRequest::default() }
}

#[test]
fn a_waiting_kafka_request_is_charged_for_its_arrays() {
    let broker = Broker::ephemeral();
    run_ok(&broker, "topic create t", "");
    let mut wire = Wire::open(&broker.bootstrap);
    wire.send(&dense_fetch(1000), 12);
    eventually("the arrays are charged", || broker.budgeted_bytes() >= 1000 * size_of::<FetchTopic>() as u64);
}

#[test]
#[ignore = ".ci/run long"]
fn mqtt_sessions_that_catch_up_on_many_properties_take_no_more_than_their_charge() {
    let broker = Broker::ephemeral_with(&["--set=mqtt.listen=127.0.0.1:0"]);
    let ids = Vec::from_iter((0..12).map(|it| it.to_string()));
    for id in &ids {
        let mut client = mqtt::Client::persistent(&broker.mqtt, id);
        client.subscribe("t", 1);
        client.disconnect();
    }
    let mut sender = mqtt::Client::open(&broker.mqtt, "sender");
    let properties = mqtt::user_property("", "").repeat(256);
    for id in 1..=1500 {
        sender.start_publish((mqtt::QOS_1, id), "t", &properties, "").unwrap();
    }
    for _ in 1..=1500 {
        assert_eq!(sender.code_of(mqtt::PUBACK).unwrap(), 0);
    }
    let before = broker.anonymous_bytes();
    let _slow = Vec::from_iter(ids.iter().map(|id| {
        let receives_one =
            mqtt::Connect { id, expiry: 3600, properties: vec![33, 0, 1], ..Default::default() };
        let mut client = mqtt::Client::with(&broker.mqtt, &receives_one);
        client.peek();
        client
    }));
    let grown = broker.anonymous_bytes().saturating_sub(before);
    assert!(grown < broker.budgeted_bytes() + (48 << 20), "{grown}");
}

#[test]
#[ignore = ".ci/run long"]
fn kafka_requests_that_grow_after_their_admission_wait_for_memory() {
    let broker = Broker::ephemeral_with(&[
        "--set=queued.max.request.bytes=16777216",
        "--set=socket.request.max.bytes=8388608",
    ]);
    run_ok(&broker, "topic create t", "");
    // A fetch of 64 KiB or more would wait for only a second.
    let request = alluvium_protocol::encode_request(&dense_fetch(6000), 12, 0, &"".into());
    let (most, last) = request.split_at(request.len() - 1);
    let mut streams = [(); 40].map(|()| open(&broker.bootstrap, most));
    eventually("all frames are admitted", || broker.budgeted_bytes() >= 40 * 54_000);
    for stream in streams.iter_mut() {
        stream.write_all(last).unwrap();
    }
    eventually("the user's share is used up", || broker.budgeted_bytes() >= 12 << 20);
    for _ in 0..20 {
        std::thread::sleep(std::time::Duration::from_millis(50));
        assert!(broker.budgeted_bytes() < 14 << 20);
    }
    let mut other = peer::Connection::open_from("127.0.0.2", &broker.bootstrap);
    assert_eq!(peer::produce(&mut other, "t", 0, peer::batch(&["x".to_owned()])).unwrap().0, 0);
    std::thread::scope(|scope| {
        for mut stream in streams {
            stream.set_read_timeout(Some(DEADLINE)).unwrap();
            scope.spawn(move || stream.read_exact(&mut [0; 8]).expect("a response"));
        }
    });
}

#[test]
fn a_large_mqtt_will_is_charged_while_its_client_is_connected() {
    let broker = Broker::ephemeral_with(&["--set=mqtt.listen=127.0.0.1:0"]);
    let will = "w".repeat(30_000);
    let mut client =
        mqtt::Client::with(&broker.mqtt, &mqtt::Connect { will: Some((&will, 0)), ..Default::default() });
    client.publish(mqtt::QOS_1, "t", "");
    assert!(broker.budgeted_bytes() >= 60_000);
    client.disconnect();
    eventually("the memory is freed", || broker.budgeted_bytes() < 30_000);
}
