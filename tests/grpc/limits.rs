//! Malformed requests, deadlines and the memory budget.

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use serde_json::json;

use super::{
    SETTINGS, assert_fails,
    client::{Client, framed},
    produce, read, start, verdict,
};
use crate::support::{broker::Broker, wait::eventually};

#[test]
fn a_malformed_request_ends_only_its_own_call() {
    let (broker, mut client) = start();
    client.call("Topics/Produce", produce("t", "a")).unwrap();
    let mut bystander =
        client.stream("Topics/Read", json!({"topic": "t", "offset": "end", "follow": true})).unwrap();
    bystander.until("next");
    for (bytes, code, words) in [
        (Vec::new(), 3, "no request"),
        (vec![0, 0, 0], 3, "ends within a message"),
        (vec![0, 0, 0, 0, 9, 1], 3, "ends within a message"),
        (vec![0, 255, 255, 255, 255], 8, "the limit is 16777216"),
        (vec![1, 0, 0, 0, 0], 12, "compressed"),
        (framed(b"\x0a\x01\xff"), 3, "ProduceRequest.topic"),
        (framed(&[0x7b; 100_000]), 3, "recursion"),
        (framed(&b"\x12\0".repeat(300_000)), 8, "250,000 items"),
        (framed(b"\x0a\x01t").repeat(2), 3, "one request"),
    ] {
        let mut call = client.start("Topics/Produce").unwrap();
        call.send_raw(bytes);
        call.finish();
        assert_fails(call.next(), code, words);
    }
    let mut other = TcpStream::connect(&broker.http[7..]).unwrap();
    other.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x01\x04\0\0\0\0\0x").unwrap();
    other.read_to_end(&mut Vec::new()).expect("the broker closes the connection");
    client.call("Topics/Produce", produce("t", "b")).unwrap();
    bystander.until("records");

    for (timeout, code, words) in [("100m", 4, "deadline"), ("soon", 3, "malformed")] {
        client.metadata = vec![("grpc-timeout", timeout.to_owned())];
        assert_fails(read(&client, json!({"topic": "t", "follow": true})), code, words);
    }
}

#[test]
fn clients_that_do_not_read_or_finish_stay_within_the_budget() {
    const BUDGET: u64 = 32 << 20;
    let budget = format!("--set=queued.max.request.bytes={BUDGET}");
    let broker = Broker::ephemeral_with(
        &[&SETTINGS[..], &[&budget, "--set=socket.request.max.bytes=8388608"]].concat(),
    );
    let used = || broker.budgeted_bytes();
    let client = Client::open(&broker.http);
    for _ in 0..8 {
        client.call("Topics/Produce", produce("t", &"x".repeat(900_000))).unwrap();
    }
    let before = broker.peak_resident_bytes();
    let stalled = Vec::from_iter((0..60).map(|_| {
        let client = Client::open(&broker.http);
        let (reader, mut writer) =
            (client.stream("Topics/Read", json!({"topic": "t"})), client.start("Topics/Produce").ok()?);
        writer.send_raw([&[0, 1, 0, 0, 0][..], &[0; 3 << 20]].concat());
        Some((reader, writer))
    }));
    eventually("they hold memory", || used() > BUDGET / 4);
    for _ in 0..20 {
        assert!(used() < BUDGET + (8 << 20));
    }
    assert!(
        broker.peak_resident_bytes() < before + 4 * BUDGET,
        "{} after {before}",
        broker.peak_resident_bytes()
    );
    drop(stalled);
    eventually("their memory is released", || used() < 1 << 20);
    assert_eq!(read(&client, json!({"topic": "t"})).unwrap().len(), 8);
}

#[test]
fn a_burst_beyond_the_budget_fails_calls_but_no_connection() {
    let limits = ["--set=queued.max.request.bytes=33554432", "--set=socket.request.max.bytes=8388608"];
    let broker = Broker::ephemeral_with(&[SETTINGS, limits].concat());
    let clients = Vec::from_iter((0..16).map(|_| Client::open(&broker.http)));
    // A connection without a call is closed after 10 s, which the burst can take to send.
    for client in clients.iter() {
        client.call("Topics/Produce", produce("t", "first")).unwrap();
    }
    let request = produce("t", &"x".repeat(200_000));
    let calls = clients.iter().flat_map(|it| [it; 12]).map(|it| it.stream("Topics/Produce", request.clone()));
    let mut stored = 0;
    for call in Vec::from_iter(calls) {
        match call.and_then(|mut it| it.next()) {
            Ok(_) => stored += 1,
            failed => assert_fails(failed, 14, "queued.max.request.bytes"),
        }
    }
    assert!(stored > 0);
    for client in clients.iter() {
        client.call("Topics/Produce", produce("t", "last")).unwrap();
    }
}

#[test]
fn resumed_records_are_charged_to_the_budget_until_they_are_settled() {
    const RECORDS: usize = 1000;
    let (broker, client) = start();
    client.call("Topics/Produce", produce("q", &["a"; RECORDS].join(" "))).unwrap();
    let request = json!({"queue": "q", "limit": RECORDS, "lock_ms": 60_000, "wait_ms": 20_000});
    let held = client.call("Queues/Receive", request).unwrap()["deliveries"].as_array().unwrap().clone();
    assert_eq!(held.len(), RECORDS);
    let mut worker = client.start("Queues/Work").unwrap();
    let mut send = |deliveries: &[_], action| {
        let verdicts = Vec::from_iter(deliveries.iter().map(|it| verdict(it, action)));
        worker.send(json!({"queue": "q", "verdicts": verdicts}));
        assert_eq!(worker.until("settled").as_array().unwrap().len(), deliveries.len());
    };
    send(&held, "RENEW");
    // The memory of the first request is released before the second is read.
    send(&held[..1], "RENEW");
    let used = broker.budgeted_bytes();
    assert!(used >= 200 * RECORDS as u64, "{used}");
    send(&held, "ACK");
    eventually("their memory is released", || broker.budgeted_bytes() + 250 * RECORDS as u64 <= used);
}

#[test]
fn a_request_with_too_many_verdicts_is_rejected() {
    let (_broker, client) = start();
    for method in ["Queues/Settle", "Queues/Work"] {
        let request = json!({"queue": "q", "verdicts": vec![json!({}); 5001]});
        assert_fails(client.call(method, request), 8, "the limit is 5000");
    }
}
