//! Operators see the connections of all protocols, and can close them.

use std::{
    io::{Read, Write},
    net::TcpStream,
};

use serde_json::{Value, json};

use super::SETTINGS;
use crate::{
    amqp,
    conformance::requests,
    grpc,
    mqtt::client::{self as mqtt, QOS_1},
    sqs,
    support::{
        broker::{Broker, client_command},
        cluster::StopMode,
        http::{ok, send_json},
        nodes::Nodes,
        toolchain,
        wait::{DEADLINE, eventually, wait_for},
        wire::Wire,
    },
};

fn list(base: &str, query: &str) -> Vec<Value> {
    ok(base, &format!("GET /v1/clients?{query}"), Value::Null)["clients"].as_array().expect("a list").clone()
}

/// Waits until exactly one connection matches.
#[track_caller]
fn only(base: &str, query: &str) -> Value {
    wait_for(|| Some(list(base, query)).filter(|it| it.len() == 1)).remove(0)
}

fn close(base: &str, client: &Value) -> u16 {
    send_json(base, &format!("DELETE /v1/clients/{}", client["id"].as_str().expect("an ID")), Value::Null).0
}

/// Sends an HTTP request, and keeps its connection.
fn request(base: &str, line: &str, headers: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(base.trim_start_matches("http://")).expect("a connection");
    stream.set_read_timeout(Some(DEADLINE / 4)).expect("a timeout");
    let head = format!("{line} HTTP/1.1\r\nHost: localhost\r\nUser-Agent: probe/1\r\n{headers}");
    stream
        .write_all(format!("{head}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
        .expect("a request");
    stream
}

fn rest(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    stream.read_to_end(&mut bytes).expect("the end of the stream");
    String::from_utf8_lossy(&bytes).into_owned()
}

const UPGRADE: &str = "Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                       Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n";

#[test]
fn the_commands_list_and_close_a_kafka_consumer() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    ok(&broker.http, "POST /v1/topics/t/records", json!([{"value": "a"}]));
    let mut wire = Wire::open_as(&broker.bootstrap, &format!("\x1b[2J{}", "x".repeat(1000)));
    let mut fetch = requests::fetch_from(uuid::Uuid::nil(), 0, 0, 0);
    fetch.topics[0].name = "t".into();
    wire.call(&fetch, 12);
    let client =
        wait_for(|| list(&broker.http, "protocol=kafka").pop().filter(|it| it["bytes_out_rate"] != 0));
    assert_eq!(client["address"], wire.stream.local_addr().unwrap().to_string());
    assert_eq!(client["client_id"].as_str().unwrap().len(), 256);
    assert!(client["bytes_in_rate"].as_u64() > Some(0) && client["user"] == "ANONYMOUS", "{client}");
    assert!(list(&broker.http, "user=ann").is_empty());
    assert_eq!(send_json(&broker.http, "GET /v1/clients?protocol=smtp", Value::Null).0, 400);

    let run = |line: String| {
        toolchain::run(client_command().args(line.split(' ')).args(["--url", &broker.http]), "")
    };
    let id = client["id"].as_str().unwrap();
    for (format, words) in
        [("table", "topic:t"), ("csv", "topic:t"), ("jsonl", r#""kind":"topic""#), ("name", id)]
    {
        let printed = run(format!("client list --consumes t -O {format}")).stdout;
        assert!(printed.contains(id) && printed.contains(words), "{printed}");
        assert!(format == "csv" || !printed.contains("\x1b[2J"), "{printed:?}");
    }
    assert_eq!(run(format!("client close {id}")).code, Some(0));
    wire.assert_closed();
    for id in [id, "99-1", "nonsense"] {
        assert_eq!(run(format!("client close {id}")).code, Some(3), "{id}");
    }
}

#[test]
fn a_closed_amqp_consumer_or_grpc_worker_returns_its_message() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let mut consumer = amqp::client::Client::open(&broker.amqp);
    consumer.queue("q", []);
    consumer.publish(["", "q"], "a");
    consumer.consume("q", 0).unwrap();
    consumer.receive();
    let client = only(&broker.http, "protocol=amqp");
    assert_eq!(client["consumes"], json!([{"kind": "queue", "name": "q"}]));
    assert_eq!(close(&broker.http, &client), 204);
    assert!(matches!(consumer.next(), Err((320, text)) if text.contains("an operator")));

    let connection = grpc::client::Client::open(&broker.http);
    let mut worker = connection.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "q", "credit": 1}));
    worker.until("deliveries");
    assert_eq!(close(&broker.http, &only(&broker.http, "protocol=grpc&consumes=q")), 204);
    assert!(worker.next().is_err());
    // The wait is shorter than the worker's lock.
    let received = grpc::client::Client::open(&broker.http)
        .call("Queues/Receive", json!({"queue": "q", "wait_ms": 20_000}));
    assert_eq!(received.unwrap()["deliveries"][0]["record"]["value"], grpc::bytes("a"));
}

#[test]
fn a_closed_mqtt_client_is_told_why_and_keeps_its_session() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let mut device = mqtt::Client::persistent(&broker.mqtt, "device");
    assert_eq!(["a/#", "b", "b"].map(|it| device.subscribe(it, 1)), [1; 3]);
    device.unsubscribe("b");
    device.publish(QOS_1, "a/1", "held");
    device.peek();
    let client = only(&broker.http, "protocol=mqtt");
    assert_eq!(client["client_id"], "device");
    assert_eq!(client["consumes"], json!([{"kind": "filter", "name": "a/#"}]));
    assert_eq!(close(&broker.http, &client), 204);
    assert_eq!(device.ending(), 0x98);

    let mut device = mqtt::Client::persistent(&broker.mqtt, "device");
    assert_eq!(device.take().payload, "held");
    assert_eq!(only(&broker.http, "protocol=mqtt")["consumes"], client["consumes"]);
    drop(device);
    eventually("the connection is gone", || list(&broker.http, "protocol=mqtt").is_empty());

    let mut socket =
        request(&broker.http, "GET /mqtt", &format!("{UPGRADE}Sec-WebSocket-Protocol: mqtt\r\n"), "");
    socket.read_exact(&mut [0; 12]).unwrap();
    // CONNECT, in a binary frame with a mask of zeros
    socket.write_all(b"\x82\x91\0\0\0\0\x10\x0f\0\x04MQTT\x05\x02\0\0\0\0\x02ws").unwrap();
    assert_eq!(close(&broker.http, &only(&broker.http, "protocol=mqtt")), 204);
    assert!(rest(socket).contains("an operator"));
}

#[test]
fn streams_and_long_polls_on_the_http_port_are_listed_and_closed() {
    let broker = Broker::ephemeral_with(&SETTINGS);
    let base = &broker.http;
    sqs::Queue::create(base, "q", json!({}));
    let receive = "X-Amz-Target: AmazonSQS.ReceiveMessage\r\nContent-Type: application/x-amz-json-1.0\r\n";
    let streams = [
        ("http", "topic", "GET /v1/topics/q/tail", "", ""),
        ("http", "topic", "GET /v1/topics/q/socket", UPGRADE, ""),
        ("sqs", "queue", "POST /", receive, r#"{"QueueUrl":"q","WaitTimeSeconds":20}"#),
    ]
    .map(|(protocol, kind, line, headers, body)| {
        let stream = request(base, line, headers, body);
        let client = only(base, "consumes=q");
        assert_eq!(
            [&client["protocol"], &client["software"], &client["consumes"][0]["kind"]],
            [protocol, "probe/1", kind]
        );
        assert_eq!(close(base, &client), 204);
        stream
    });
    assert_eq!(streams.map(|it| rest(it).is_empty()), [false, false, true]);
}

#[test]
#[ignore = ".ci/run cluster"]
fn any_node_lists_and_closes_the_connections_of_the_others() {
    let (mut nodes, bases) = Nodes::start("http");
    let [first, second] = [(); 2].map(|()| request(&bases[2], "GET /v1/topics", "", ""));
    let find = |stream: &TcpStream| {
        let address = stream.local_addr().unwrap().to_string();
        wait_for(|| list(&bases[0], "").into_iter().find(|it| it["address"] == address))
    };
    let clients = [find(&first), find(&second)];
    assert_eq!(clients[0]["node"], 3);
    assert_eq!(close(&bases[1], &clients[0]), 204);
    rest(first);
    nodes.cluster.end(2, StopMode::Killed);
    eventually("only node 3 is silent", || {
        ok(&bases[0], "GET /v1/clients", Value::Null)["silent_nodes"] == json!([3])
    });
    assert_eq!(close(&bases[0], &clients[1]), 503);
}
