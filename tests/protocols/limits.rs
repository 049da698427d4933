//! The memory budget and the deadlines of SQS and MQTT, and what a protocol costs that nobody uses.

use std::{
    io::{Read, Write},
    net::{Shutdown, TcpStream},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::SETTINGS;
use crate::{
    grpc,
    mqtt::client::{self as mqtt, QOS_1},
    sqs,
    support::{
        broker::Broker,
        cluster::StopMode,
        http::ok,
        machine::heavy_test,
        nodes::{Nodes, leader_of},
        wait::{eventually, with_lifetime},
    },
};

const BUDGET: u64 = 32 << 20;
/// The start of a packet of almost 1 MiB.
const LARGE_PUBLISH: &[u8] = b"\x30\xf0\xff\x3f";
/// The start of a packet of 64,000 bytes.
const SMALL_PUBLISH: &[u8] = b"\x30\x80\xf4\x03";

fn start() -> Broker {
    let budget = format!("--set=queued.max.request.bytes={BUDGET}");
    Broker::ephemeral_with(&[&SETTINGS[..], &[&budget, "--set=socket.request.max.bytes=8388608"]].concat())
}

/// Sends as much of an incomplete request as the broker takes.
fn leave_unfinished(mut socket: &TcpStream, head: &[u8], bytes: usize) {
    socket.set_write_timeout(Some(Duration::from_millis(20))).expect("a timeout");
    let _ = socket.write_all(&[head, &vec![b' '; bytes]].concat());
}

#[track_caller]
fn assert_stays_below(broker: &Broker, bytes: u64) {
    for _ in 0..60 {
        let budgeted = broker.budgeted_bytes();
        assert!(budgeted < bytes, "{budgeted}");
        thread::sleep(Duration::from_millis(50));
    }
}

/// The clients that `stall` returns want far more memory than the budget.
#[track_caller]
fn assert_bounded<T>(broker: &Broker, stall: impl FnOnce() -> T) {
    let (before, stalled) = (broker.peak_resident_bytes(), stall());
    eventually("they hold memory", || broker.budgeted_bytes() > BUDGET / 4);
    for _ in 0..20 {
        assert!(broker.budgeted_bytes() < BUDGET + (8 << 20));
    }
    let peak = broker.peak_resident_bytes();
    assert!(peak < before + 4 * BUDGET, "{peak} after {before}");
    drop(stalled);
    eventually("their memory is released", || broker.budgeted_bytes() < 1 << 20);
}

#[test]
#[ignore = ".ci/run long"]
fn mqtt_clients_that_do_not_read_or_finish_stay_within_the_budget() {
    let broker = start();
    let mut publisher = mqtt::Client::open(&broker.mqtt, "");
    for at in 0..8 {
        publisher.publish(QOS_1 | mqtt::RETAIN, &format!("t/{at}"), &"x".repeat(900_000));
    }
    let stall = |at: usize| {
        let mut client = mqtt::Client::open(&broker.mqtt, "");
        match at % 2 {
            0 => _ = client.subscribe("t/#", 0),
            _ => leave_unfinished(&client.socket, LARGE_PUBLISH, 1_000_000),
        }
        client
    };
    assert_bounded(&broker, || Vec::from_iter((0..300).map(stall)));
    publisher.subscribe("t/7", 1);
    assert_eq!(publisher.take().payload.len(), 900_000);
}

#[test]
#[ignore = ".ci/run long"]
fn mqtt_sessions_that_resume_with_unacknowledged_messages_stay_within_the_budget() {
    let broker = start();
    let connect = |at: usize| mqtt::Client::persistent(&broker.mqtt, &at.to_string());
    let (mut clients, mut publisher) =
        (Vec::from_iter((0..40).map(connect)), mqtt::Client::open(&broker.mqtt, ""));
    for client in clients.iter_mut() {
        client.subscribe("t", 1);
    }
    // More than a socket's buffers take.
    for _ in 0..7 {
        publisher.publish(QOS_1, "t", &"x".repeat(900_000));
    }
    let receive_all = |clients: Vec<mqtt::Client>, flags| {
        thread::scope(|scope| {
            for mut client in clients {
                scope.spawn(move || {
                    for _ in 0..7 {
                        assert_eq!(client.peek().flags, flags);
                    }
                    client.disconnect();
                });
            }
        });
    };
    receive_all(clients, QOS_1);
    let resumed = Vec::from_iter((0..40).map(connect));
    eventually("they take their user's share", || broker.budgeted_bytes() >= BUDGET / 2);
    assert_stays_below(&broker, BUDGET / 8 * 6);
    receive_all(resumed, QOS_1 | mqtt::DUP);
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
fn a_message_reaches_more_mqtt_subscribers_than_the_budget_has_copies_for_beside_stalled_ones() {
    let broker = start();
    let subscriber = |properties: &[u8]| {
        let connect = mqtt::Connect { properties: properties.to_vec(), ..mqtt::Connect::default() };
        let mut client = mqtt::Client::with(&broker.mqtt, &connect);
        client.subscribe("t", 1);
        client
    };
    // These have a receive maximum of 1, and acknowledge nothing for now.
    let mut stalled = Vec::from_iter((0..100).map(|_| subscriber(&[33, 0, 1])));
    let (mut prompt, mut publisher) =
        (Vec::from_iter((0..100).map(|_| subscriber(&[]))), mqtt::Client::open(&broker.mqtt, ""));
    let payloads = ["a".to_owned(), "b".repeat(200_000), "c".repeat(200_000), "d".to_owned()];
    for payload in payloads.iter() {
        publisher.publish(QOS_1, "t", payload);
    }
    let take_all = |clients: &mut [mqtt::Client]| {
        thread::scope(|scope| {
            for client in clients {
                scope.spawn(|| assert!(payloads.iter().all(|it| client.take().payload == *it)));
            }
        });
    };
    take_all(&mut prompt);
    eventually("the pressure ends", || broker.budgeted_bytes() < BUDGET / 8 * 3);
    take_all(&mut stalled);
    eventually("the memory is released", || broker.budgeted_bytes() < 1 << 20);
}

#[test]
fn idle_mqtt_clients_hold_nothing_and_one_that_waits_for_memory_is_not_silent() {
    with_lifetime(1, |seconds| {
        let broker = start();
        let mut idle = [(); 20].map(|()| mqtt::Client::open(&broker.mqtt, ""));
        for client in &mut idle {
            client.publish(QOS_1, "t", &"x".repeat(60_000));
        }
        eventually("they keep no buffers", || broker.budgeted_bytes() < 100_000);
        for client in &idle {
            leave_unfinished(&client.socket, LARGE_PUBLISH, 1000);
        }
        eventually("uploads take their share", || broker.budgeted_bytes() >= BUDGET / 8 * 3);

        let keep_alive = Duration::from_secs(seconds.into());
        let connect = mqtt::Connect { keep_alive: seconds as u16, ..mqtt::Connect::default() };
        let begun = Instant::now();
        let mut waiting = mqtt::Client::with(&broker.mqtt, &connect);
        let sent = waiting.start_publish((QOS_1, 1), "t", &[], &"x".repeat(100_000));
        if begun.elapsed() >= keep_alive {
            return false;
        }
        sent.unwrap();

        thread::sleep(2 * keep_alive);
        ok(&broker.http, "POST /v1/topics/other/records", json!([{"value": "small"}]));
        drop(idle);
        assert_eq!(waiting.code_of(mqtt::PUBACK).unwrap(), 0);
        true
    });
}

#[test]
#[ignore = ".ci/run long"]
fn mqtt_clients_that_unsubscribe_or_stall_in_a_shared_subscription_give_their_messages_up() {
    let broker = start();
    let connect = mqtt::Connect { properties: vec![33, 0, 1], ..mqtt::Connect::default() };
    let mut publisher = mqtt::Client::open(&broker.mqtt, "");
    let mut stall = |filter: &str, topic: &str, messages: usize| {
        let mut clients = [(); 40].map(|()| mqtt::Client::with(&broker.mqtt, &connect));
        for client in clients.iter_mut() {
            client.subscribe(filter, 1);
        }
        for _ in 0..messages {
            publisher.publish(QOS_1, topic, &"x".repeat(400_000));
        }
        for client in clients.iter_mut() {
            client.peek();
        }
        clients
    };
    let mut leaving = stall("t", "t", 3);
    for client in leaving.iter_mut() {
        client.unsubscribe("t");
    }
    eventually("the memory is released", || broker.budgeted_bytes() < 1 << 20);
    let _members = stall("$share/g/jobs", "jobs", 130);
    thread::sleep(Duration::from_secs(3));
    eventually("the pressure ends", || broker.budgeted_bytes() < BUDGET / 8 * 3);
}

/// Returns the reason codes of as many shared subscriptions as a session may have.
fn join_groups(client: &mut mqtt::Client) -> Vec<u8> {
    Vec::from_iter((0..32).map(|at| client.subscribe(&format!("$share/g{at}/t"), 1)))
}

#[test]
#[ignore = ".ci/run long"]
fn a_waiting_member_of_a_shared_subscription_loads_nothing_while_its_user_holds_half_of_the_budget() {
    let broker = start();
    let mut member = mqtt::Client::open(&broker.mqtt, "");
    member.subscribe("$share/g/t", 1);
    let slow = Vec::from_iter((0..280).map(|_| mqtt::Client::open(&broker.mqtt, "")));
    for client in slow.iter() {
        leave_unfinished(&client.socket, SMALL_PUBLISH, 1000);
    }
    eventually("uploads hold more than half", || broker.budgeted_bytes() >= 280 * 64_000);
    member.publish(QOS_1, "t", "later");
    member.socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    assert!(member.next().is_err());
    drop(slow);
    member.socket.set_read_timeout(Some(Duration::from_secs(40))).unwrap();
    assert_eq!(member.payloads(1), "later");
}

#[test]
#[ignore = ".ci/run long"]
fn idle_members_of_shared_subscriptions_have_their_own_limit_and_do_not_stop_deliveries() {
    let broker = start();
    let mut subscriber = mqtt::Client::open(&broker.mqtt, "");
    subscriber.subscribe("own", 1);
    let mut members = [(); 21].map(|()| mqtt::Client::open(&broker.mqtt, ""));
    // Five eighths of the budget, at 32 KiB each.
    assert_eq!(
        members.iter_mut().flat_map(join_groups).collect::<Vec<_>>(),
        [vec![1; 640], vec![0x97; 32]].concat()
    );
    subscriber.publish(QOS_1, "own", "delivered");
    assert_eq!(subscriber.payloads(1), "delivered");
    members[0].unsubscribe("$share/g0/t");
    eventually("its place is free", || subscriber.subscribe("$share/g0/t", 1) == 1);
}

#[test]
fn a_session_that_resumes_often_counts_its_shared_subscriptions_once() {
    let broker = start();
    let mut worker = mqtt::Client::persistent(&broker.mqtt, "w");
    join_groups(&mut worker);
    worker.subscribe("own", 1);
    // Twice as many members as its user may have.
    for _ in 0..40 {
        worker.publish(QOS_1, "own", "x");
        worker.take();
        worker.disconnect();
        worker = mqtt::Client::persistent(&broker.mqtt, "w");
    }
}

/// Uploads that keep their user under memory pressure for a minute.
fn cause_pressure(broker: &Broker) -> Vec<mqtt::Client> {
    let uploads = Vec::from_iter((0..14).map(|_| mqtt::Client::open(&broker.mqtt, "")));
    for client in uploads.iter() {
        leave_unfinished(&client.socket, LARGE_PUBLISH, 1000);
    }
    eventually("uploads take their share", || broker.budgeted_bytes() >= BUDGET / 8 * 3);
    uploads
}

#[test]
#[ignore = ".ci/run long"]
fn the_subscriptions_of_a_slow_mqtt_client_take_turns_under_memory_pressure() {
    let broker = start();
    let connect = mqtt::Connect { properties: vec![33, 0, 1], ..mqtt::Connect::default() };
    let (mut worker, mut publisher) =
        (mqtt::Client::with(&broker.mqtt, &connect), mqtt::Client::open(&broker.mqtt, ""));
    for filter in ["own", "$share/g/jobs"] {
        worker.subscribe(filter, 1);
    }
    let _uploads = cause_pressure(&broker);
    for topic in ["own", "jobs"].repeat(8) {
        publisher.publish(QOS_1, topic, "x");
    }
    // It loses the messages that are loaded for it each time.
    worker.assert_takes_turns(&["own", "jobs"], 8, Duration::from_millis(1200));
}

#[test]
#[ignore = ".ci/run system"]
fn an_mqtt_packet_that_waits_for_memory_times_out_after_a_minute() {
    let broker = start();
    let (waiting, begun) = (mqtt::Client::open(&broker.mqtt, ""), Instant::now());
    // This fits into the buffer of an idle connection. The uploads begin later, and so outlast it.
    leave_unfinished(&waiting.socket, LARGE_PUBLISH, 100);
    thread::sleep(Duration::from_secs(30));
    let _uploads = cause_pressure(&broker);
    leave_unfinished(&waiting.socket, b"", 1000);
    assert_eq!(waiting.ending(), 0x80);
    assert!(begun.elapsed() >= Duration::from_secs(60) && broker.budgeted_bytes() >= BUDGET / 8 * 3);
}

#[test]
#[ignore = ".ci/run long"]
fn slow_mqtt_uploads_of_small_packets_leave_room_for_other_requests() {
    let broker = start();
    let slow = Vec::from_iter((0..400).map(|_| mqtt::Client::open(&broker.mqtt, "")));
    for client in slow.iter() {
        leave_unfinished(&client.socket, SMALL_PUBLISH, 1000);
    }
    eventually("they take their user's share", || broker.budgeted_bytes() >= BUDGET / 8 * 5);
    for _ in 0..20 {
        assert!(broker.budgeted_bytes() < BUDGET / 8 * 5 + (1 << 20));
    }
}

#[test]
fn a_grpc_stream_waits_for_memory() {
    let broker = start();
    let client = grpc::client::Client::open(&broker.http);
    client.call("Topics/Produce", grpc::produce("t", "before")).unwrap();
    let mut reader = client.stream("Topics/Read", json!({"topic": "t", "follow": true})).unwrap();
    reader.until("records");
    let requests = [(); 30].map(|()| TcpStream::connect(&broker.bootstrap).unwrap());
    for request in requests.iter() {
        leave_unfinished(request, &[&900_000_u32.to_be_bytes()[..], &[0, 0, 0, 9]].concat(), 1000);
    }
    eventually("Kafka requests take the user's share", || broker.budgeted_bytes() > BUDGET / 8 * 5);
    // Longer than a fetch, and than an HTTP request waits for memory.
    thread::sleep(Duration::from_secs(5));
    drop(requests);
    client.call("Topics/Produce", grpc::produce("t", "after")).unwrap();
    assert_eq!(reader.until("records")[0]["value"], grpc::bytes("after"));
}

#[test]
#[ignore = ".ci/run long"]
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
#[ignore = ".ci/run long"]
fn without_a_majority_each_protocol_fails_with_its_own_error() {
    write_without_a_majority();
}

#[test]
#[ignore = ".ci/run timing"]
fn without_a_majority_each_protocol_fails_in_time() {
    let took = write_without_a_majority();
    // The retries last for 15 s, and the last attempt for up to 10 s.
    assert!(took < Duration::from_secs(35), "{took:?}");
}

/// Checks the errors of SQS, gRPC and MQTT, and returns how long the last of them took.
fn write_without_a_majority() -> Duration {
    let (mut nodes, urls) = Nodes::start("mqtt");
    let base = nodes.cluster.nodes[0].as_ref().expect("a node").http.clone();
    let (queue, mut device) = (sqs::Queue::create(&base, "q", json!({})), mqtt::Client::open(&urls[0], ""));
    for at in [1, 2] {
        nodes.cluster.end(at, StopMode::Killed);
    }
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
        device.start_publish((QOS_1, 1), "t", &[], "a").expect("publishing");
        assert_eq!(device.ending(), 0x89);
    });
    begun.elapsed()
}

#[test]
#[ignore = ".ci/run long"]
fn long_polls_that_are_abandoned_on_a_follower_do_not_pile_up_on_the_leader() {
    let _turn = heavy_test();
    let (nodes, bases) = Nodes::start("http");
    sqs::Queue::create(&bases[0], "q", json!({}));
    ok(&bases[0], "POST /v1/jobs/j?id=1", json!("payload"));
    let poll = json!({"QueueUrl": "q", "WaitTimeSeconds": 20}).to_string();
    for (topic, line, headers, body) in [
        ("q", "POST /", "x-amz-target: AmazonSQS.ReceiveMessage\r\n", &*poll),
        ("q", "POST /v1/queues/q/receive?wait=20", "", ""),
        ("q", "GET /v1/topics/q/records?wait=20", "", ""),
        ("j", "GET /v1/jobs/j/1?wait=20", "", ""),
    ] {
        let at = leader_of(&bases[0], topic);
        let (leader, follower) = (nodes.cluster.nodes[at].as_ref().unwrap(), &bases[(at + 1) % 3][7..]);
        let request = format!(
            "{line} HTTP/1.1\r\nhost: {follower}\r\n{headers}content-length: {}\r\n\r\n{body}",
            body.len()
        );
        let abandon = |_| {
            let mut polls = [(); 100].map(|()| TcpStream::connect(follower).unwrap());
            for poll in polls.iter_mut() {
                poll.write_all(request.as_bytes()).unwrap();
            }
            thread::sleep(Duration::from_millis(100));
            assert!(
                polls[0].set_nonblocking(true).is_ok() && polls[0].peek(&mut [0]).is_err(),
                "{line} does not wait"
            );
            leader.anonymous_bytes()
        };
        let before = abandon(0);
        let grown = (0..35).map(abandon).max().unwrap().saturating_sub(before);
        assert!(grown < 8 << 20, "{line}: {grown}");
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn a_receive_that_is_abandoned_while_the_leader_is_slow_uses_no_delivery_attempt() {
    let (nodes, bases) = Nodes::start("http");
    sqs::Queue::create(&bases[0], "q", json!({}));
    let at = leader_of(&bases[0], "q");
    let (leader, follower) = (nodes.cluster.nodes[at].as_ref().unwrap(), &bases[(at + 1) % 3]);
    let receive =
        |query| ok(follower, &format!("POST /v1/queues/q/receive?{query}"), Value::Null)["records"].take();
    assert_eq!(receive("wait=0"), json!([]));
    ok(follower, "POST /v1/topics/q/records", json!([{"value": "a"}]));
    leader.signal(Signal::STOP);
    let mut abandoned = TcpStream::connect(&follower[7..]).unwrap();
    write!(abandoned, "POST /v1/queues/q/receive HTTP/1.1\r\nhost: {}\r\n\r\n", &follower[7..]).unwrap();
    thread::sleep(Duration::from_millis(200));
    // The node closes its side once it has dropped the request.
    abandoned.shutdown(Shutdown::Write).unwrap();
    assert_eq!(abandoned.read(&mut [0]).unwrap(), 0);
    leader.signal(Signal::CONT);
    thread::sleep(Duration::from_millis(500));
    assert_eq!(receive("wait=20")[0]["delivery_count"], 1);
}

#[test]
#[ignore = ".ci/run cluster"]
fn an_mqtt_message_that_waits_until_its_session_is_stored_counts_against_the_budget() {
    let (mut nodes, urls) = Nodes::start("mqtt");
    let connect =
        mqtt::Connect { id: "c", expiry: 3600, properties: vec![33, 0, 1], ..mqtt::Connect::default() };
    let (mut device, mut publisher) =
        (mqtt::Client::with(&urls[0], &connect), mqtt::Client::open(&urls[0], ""));
    device.subscribe("t", 2);
    publisher.subscribe("t", 0);
    for payload in ["a".to_owned(), "b".repeat(900_000)].iter() {
        publisher.publish(mqtt::QOS_2, "t", payload);
    }
    publisher.payloads(2);
    let id = device.peek().id;
    device.ack(mqtt::PUBREC, id).and_then(|()| device.expect(mqtt::PUBREL)).unwrap();
    for at in [1, 2] {
        nodes.cluster.end(at, StopMode::Killed);
    }
    device.ack(mqtt::PUBCOMP, id).unwrap();
    thread::sleep(Duration::from_secs(1));
    let node = nodes.cluster.nodes[0].as_ref().unwrap();
    eventually("the message is counted", || node.budgeted_bytes() >= 900_000);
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
    assert!(names.iter().any(|it| it == "http-0\n") && names.iter().all(|it| it != "otlp\n"), "{names:?}");
}
