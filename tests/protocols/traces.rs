//! Trace context and spans, at a collector that decodes Protobuf by field number. `tests/clients/tracing.rs` has OpenTelemetry's own decoder.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
    sync::mpsc,
    thread,
};

use prost::encoding::decode_varint;
use serde_json::{Value, json};

use super::{PROTOCOLS, SETTINGS, send};
use crate::{
    amqp, grpc,
    mqtt::client::Client,
    sqs::{Queue, redrive_to},
    support::{
        broker::{Broker, client_command, http_get},
        http::{self, each, ok},
        toolchain::run_checked,
        wait::{DEADLINE, eventually},
    },
};

const PARENT: &str = "00-0123456789abcdef0123456789abcdef-00000000000000aa-01";

/// The values of a field. A varint is returned as decimal text.
fn fields(mut message: &[u8], number: u64) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    while let Ok(key) = decode_varint(&mut message) {
        let value = match key & 7 {
            0 => decode_varint(&mut message).expect("a varint").to_string().into_bytes(),
            kind => {
                let length = if kind == 2 {
                    decode_varint(&mut message).expect("a length") as usize
                } else if kind == 1 {
                    8
                } else {
                    4
                };
                message.split_off(..length).expect("a value").to_vec()
            }
        };
        found.extend((key >> 3 == number).then_some(value));
    }
    found
}

/// The attributes of a span, with its `name` and `parent`.
fn decode(span: &[u8]) -> Value {
    let text =
        |message: &[u8], number| String::from_utf8_lossy(&fields(message, number).concat()).into_owned();
    let hex = |number| String::from_iter(fields(span, number).concat().iter().map(|it| format!("{it:02x}")));
    let attribute = |pair: Vec<u8>| {
        (text(&pair, 1), [1, 3].map(|number| text(&fields(&pair, 2).concat(), number)).concat())
    };
    fields(span, 9)
        .into_iter()
        .map(attribute)
        .chain([("name".into(), text(span, 5)), ("parent".into(), format!("00-{}-{}-01", hex(1), hex(4)))])
        .collect()
}

/// Serves the broker's connection until it is closed.
fn collect(socket: TcpStream, spans: &mpsc::Sender<Value>) {
    let mut reader = BufReader::new(socket);
    loop {
        let head = Vec::from_iter(
            (&mut reader)
                .lines()
                .map_while(Result::ok)
                .take_while(|it| !it.is_empty())
                .map(|it| it.to_lowercase()),
        );
        let Some(length) = head.iter().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok())
        else {
            return;
        };
        assert!(
            head[0].starts_with("post /v1/traces ") && head.contains(&"x-key: a b".to_owned()),
            "{head:?}"
        );
        let mut body = vec![0; length];
        reader
            .read_exact(&mut body)
            .and_then(|()| reader.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n"))
            .expect("a request");
        let all = [1, 2, 2]
            .into_iter()
            .fold(vec![body], |messages, number| messages.iter().flat_map(|it| fields(it, number)).collect());
        for span in all.iter() {
            _ = spans.send(decode(span));
        }
    }
}

fn start_at(collector: &TcpListener, more: &[&str]) -> Broker {
    let endpoint = format!("--set=otlp.endpoint=http://{}", collector.local_addr().expect("an address"));
    Broker::ephemeral_with(&[&SETTINGS[..], &[&endpoint, "--set=otlp.headers=x-key=a%20b"], more].concat())
}

/// Also returns a function that waits for the next spans, and joins some fields of each.
fn start() -> (Broker, impl Fn(usize, &[&str]) -> Vec<String>) {
    let (collector, (sender, spans)) = (TcpListener::bind("127.0.0.1:0").expect("a port"), mpsc::channel());
    let broker = start_at(&collector, &[]);
    thread::spawn(move || {
        for socket in collector.incoming().flatten() {
            collect(socket, &sender);
        }
    });
    let next = move |count, names: &[&str]| {
        let describe = |span: Value| {
            assert_eq!(span["parent"], PARENT);
            Vec::from_iter(["name"].iter().chain(names).filter_map(|name| span[name].as_str())).join(" ")
        };
        (0..count).map(|_| describe(spans.recv_timeout(DEADLINE).expect("a span"))).collect()
    };
    (broker, next)
}

const DELIVERY: [&str; 3] = ["alluvium.delivery.attempt", "alluvium.delivery.outcome", "error.type"];

#[test]
fn each_protocol_but_kafkas_makes_a_span_for_a_sampled_record() {
    let (broker, spans) = start();
    Client::open(&broker.mqtt, "");
    Queue::create(&broker.http, "mqtt", json!({}));
    amqp::client::Client::open(&broker.amqp).queue("mqtt", []);
    for parent in [&format!("{}0", &PARENT[..54]), PARENT] {
        for protocol in PROTOCOLS {
            send(&broker, protocol, "mqtt", ("traceparent", parent));
        }
    }
    let expected = ["AMQP 6", "gRPC 7", "HTTP 8", "MQTT 10", "SQS 11"].map(|it| format!("append mqtt {it}"));
    assert_eq!(spans(5, &["alluvium.protocol", "messaging.kafka.offset"]), expected);
}

#[test]
fn the_context_of_a_request_follows_its_record_through_retries_and_a_dead_letter_queue() {
    let (broker, spans) = start();
    let dead = Queue::create(&broker.http, "dead", json!({}));
    let queue = Queue::create(&broker.http, "q", redrive_to("dead", 2));
    let context = [("traceparent", PARENT), ("tracestate", "a=b"), ("baggage", "c=d")];
    assert_eq!(
        http::send(&broker.http, "POST /v1/topics/q/records", &context, br#"[{"value": "v"}]"#).0,
        200
    );
    queue.hide(&queue.poll()[0], 0).unwrap();
    queue.receive_with(json!({"VisibilityTimeout": 1}));
    let letter = dead.poll().remove(0);
    assert!(
        context.iter().all(|(name, value)| letter["MessageAttributes"][name]["StringValue"] == *value),
        "{letter}"
    );
    dead.delete(&letter).unwrap();
    assert_eq!(
        spans(4, &DELIVERY),
        [
            "append q",
            "deliver q 1 released released",
            "deliver q 2 expired expired",
            "deliver dead 1 accepted"
        ]
    );
}

#[test]
fn a_job_gets_the_context_of_its_call_and_a_record_keeps_its_own() {
    let (broker, spans) = start();
    let mut client = grpc::client::Client::open(&broker.http);
    client.metadata.push(("traceparent", PARENT.to_owned()));
    client.call("Jobs/Submit", json!({"queue": "jobs", "id": "one"})).unwrap();
    let work = ["work", "jobs", "--exit", "--brokers", &broker.bootstrap, "--", "printenv", "TRACEPARENT"];
    run_checked(client_command().args(work), "");
    assert_eq!(ok(&broker.http, "GET /v1/jobs/jobs/one", Value::Null)["result"], format!("{PARENT}\n"));
    assert_eq!(spans(2, &DELIVERY), ["append jobs", "deliver jobs 1 accepted"]);

    ok(&broker.http, "POST /v1/topics", json!({"name": "t", "settings": {"max.message.bytes": "1000"}}));
    let (baggage, records) = (
        "b".repeat(1000),
        json!([{"value": "", "headers": {"traceparent": "own"}}, {"value": ""}]).to_string(),
    );
    for baggage in ["b", &baggage] {
        assert_eq!(
            http::send(
                &broker.http,
                "POST /v1/topics/t/records",
                &[("traceparent", "outer"), ("baggage", baggage)],
                records.as_bytes()
            )
            .0,
            200
        );
    }
    let (own, outer) = (json!([["traceparent", "own"]]), json!([["traceparent", "outer"], ["baggage", "b"]]));
    assert_eq!(
        each(&ok(&broker.http, "GET /v1/topics/t/records", Value::Null)["records"], "headers"),
        json!([own, outer, own, []])
    );
}

#[test]
fn a_collector_that_hangs_delays_nobody_and_the_excess_is_counted() {
    let collector = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut broker = start_at(&collector, &["--set=otlp.max.spans.per.second=10000"]);
    let records = Value::from(vec![json!({"value": ""}); 12_000]).to_string();
    let produce = || {
        assert_eq!(
            http::send(
                &broker.http,
                "POST /v1/topics/t/records",
                &[("traceparent", PARENT)],
                records.as_bytes()
            )
            .0,
            200
        )
    };
    produce();
    // The export is still waiting for its response while all of this succeeds.
    let _hanging = collector.accept().unwrap();
    eventually("spans are dropped", || {
        produce();
        let metrics = http_get(&broker.admin, "/metrics");
        ["rate_limited", "buffer_full"]
            .iter()
            .all(|it| metrics.contains(&format!("alluvium_spans_total{{result=\"{it}\"}}")))
    });
    broker.terminate();
    assert!(broker.wait().success());
}
