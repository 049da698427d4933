//! The memory budget and the deadlines of SQS and MQTT, and what a protocol costs that nobody uses.

use std::{
    io::Write,
    net::TcpStream,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use super::SETTINGS;
use crate::{
    grpc,
    mqtt::client::{self as mqtt, QOS_1},
    sqs,
    support::{broker::Broker, cluster::StopMode, http::ok, nodes::Nodes, wait::eventually},
};

const BUDGET: u64 = 32 << 20;

fn start() -> Broker {
    let budget = format!("--set=queued.max.request.bytes={BUDGET}");
    Broker::ephemeral_with(&[&SETTINGS[..], &[&budget, "--set=socket.request.max.bytes=8388608"]].concat())
}

/// Sends as much of an incomplete request as the broker takes.
fn leave_unfinished(mut socket: &TcpStream, head: &[u8], bytes: usize) {
    socket.set_write_timeout(Some(Duration::from_millis(20))).expect("a timeout");
    let _ = socket.write_all(&[head, &vec![b' '; bytes]].concat());
}

/// The clients that `stall` returns want far more memory than the budget.
#[track_caller]
fn assert_bounded<T>(broker: &Broker, stall: impl FnOnce() -> T) {
    let (before, stalled) = (broker.peak_resident_bytes(), stall());
    eventually("they hold memory", || broker.budgeted_bytes() > BUDGET / 4);
    (0..20).for_each(|_| assert!(broker.budgeted_bytes() < BUDGET + (8 << 20)));
    let peak = broker.peak_resident_bytes();
    assert!(peak < before + 4 * BUDGET, "{peak} after {before}");
    drop(stalled);
    eventually("their memory is released", || broker.budgeted_bytes() < 1 << 20);
}

#[test]
fn mqtt_clients_that_do_not_read_or_finish_stay_within_the_budget() {
    let broker = start();
    let mut publisher = mqtt::Client::open(&broker.mqtt, "");
    (0..8).for_each(|at| publisher.publish(QOS_1 | mqtt::RETAIN, &format!("t/{at}"), &"x".repeat(900_000)));
    let stall = |at: usize| {
        let mut client = mqtt::Client::open(&broker.mqtt, "");
        match at % 2 {
            0 => _ = client.subscribe("t/#", 0),
            _ => leave_unfinished(&client.socket, b"\x30\xf0\xff\x3f", 1_000_000),
        }
        client
    };
    assert_bounded(&broker, || Vec::from_iter((0..300).map(stall)));
    publisher.subscribe("t/7", 1);
    assert_eq!(publisher.take().payload.len(), 900_000);
}

#[test]
fn mqtt_packets_that_exceed_the_budget_together_are_read_in_turn() {
    let (broker, rest) = (start(), vec![b'x'; 300_000]);
    let begin = |_| {
        let mut client = mqtt::Client::open(&broker.mqtt, "");
        // PUBLISH with QoS 1 and a length of 600,006.
        client.socket.write_all(&[&b"\x32\xc6\xcf\x24\0\x01t\0\x01\0"[..], &rest].concat()).unwrap();
        client
    };
    thread::scope(|scope| {
        for mut client in Vec::from_iter((0..100).map(begin)) {
            let rest = &rest;
            scope.spawn(move || {
                client.socket.write_all(rest).unwrap();
                assert_eq!(client.code_of(mqtt::PUBACK).unwrap(), 0);
            });
        }
    });
}

#[test]
fn sqs_clients_that_do_not_finish_stay_within_the_budget() {
    let broker = start();
    let queue = sqs::Queue::create(&broker.http, "q", json!({}));
    let stall = |_| {
        let (address, socket) =
            (&broker.http[7..], TcpStream::connect(&broker.http[7..]).expect("a connection"));
        let head = format!(
            "POST / HTTP/1.1\r\nhost: {address}\r\nx-amz-target: AmazonSQS.SendMessage\r\ncontent-length: 4000000\r\n\r\n"
        );
        leave_unfinished(&socket, head.as_bytes(), 3_000_000);
        socket
    };
    assert_bounded(&broker, || Vec::from_iter((0..80).map(stall)));
    queue.send("after");
    assert_eq!(queue.poll()[0]["Body"], "after");
}

#[test]
#[ignore = ".ci/run cluster"]
fn without_a_majority_each_protocol_fails_in_time_with_its_own_error() {
    let (mut nodes, urls) = Nodes::start("mqtt");
    let base = nodes.cluster.nodes[0].as_ref().unwrap().http.clone();
    let (queue, mut device) = (sqs::Queue::create(&base, "q", json!({})), mqtt::Client::open(&urls[0], ""));
    [1, 2].into_iter().for_each(|at| nodes.cluster.end(at, StopMode::Killed));
    let begun = Instant::now();
    thread::scope(|scope| {
        scope.spawn(|| {
            sqs::assert_fails(queue.call("SendMessage", json!({"MessageBody": "a"})), "ServiceUnavailable")
        });
        scope.spawn(|| {
            grpc::assert_fails(
                grpc::client::Client::open(&base).call("Topics/Produce", grpc::produce("q", "a")),
                14,
                "",
            )
        });
        device.start_publish((QOS_1, 1), "t", &[], "a").unwrap();
        assert_eq!(device.ending(), 0x89);
    });
    // The retries last for 15 s, and the last attempt for up to 10 s.
    assert!(begun.elapsed() < Duration::from_secs(35), "{:?}", begun.elapsed());
}

#[test]
fn protocols_that_are_not_used_have_no_port_topic_or_thread() {
    let broker = Broker::ephemeral();
    let port = |address: &String| address.rsplit(':').next().unwrap().to_owned();
    let (mut listening, mut expected) =
        (broker.listening_ports(), [&broker.bootstrap, &broker.admin, &broker.http].map(port));
    listening.sort();
    expected.sort();
    assert_eq!(listening, expected);
    assert_eq!(ok(&broker.http, "GET /v1/topics", Value::Null)["topics"], json!([]));
    let threads = std::fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap();
    let names =
        Vec::from_iter(threads.filter_map(|it| std::fs::read_to_string(it.ok()?.path().join("comm")).ok()));
    assert!(names.iter().any(|it| it == "http\n") && names.iter().all(|it| it != "otlp\n"), "{names:?}");
}
