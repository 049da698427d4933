//! Clients cannot exhaust the broker's resources, and deleted records are erased from disk.

mod consumers;
mod coordinators;
mod decoding;
mod erasure;
mod jobs;
mod pools;
mod producers;

use std::{
    io::{Read, Write},
    net::TcpStream,
    process::Command,
    time::Duration,
};

use serde_json::{Value, json};

use crate::support::{
    broker::{Broker, http_get, program},
    http::{each, ok, send, send_json},
    machine::heavy_test,
    toolchain,
    wait::eventually,
};

const POST: &str = "POST /v1/topics/t/records";

fn run_ok(broker: &Broker, line: &str, input: &str) -> String {
    let ran = toolchain::run(
        Command::new(program()).args(line.split(' ')).args(["-B", &broker.bootstrap, "--timeout", "30s"]),
        input,
    );
    assert!(ran.success, "{line}: {}", ran.stderr);
    ran.stdout
}

/// Opens a connection and sends `bytes` without reading a response.
fn open(address: &str, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address.trim_start_matches("http://")).expect("a connection");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
    // Ignore errors, because the broker may have closed the connection.
    drop(stream.write_all(bytes));
    stream
}

fn status(stream: &mut TcpStream) -> String {
    let mut head = [0; 12];
    stream
        .read_exact(&mut head)
        .map(|()| String::from_utf8_lossy(&head[9..]).into_owned())
        .unwrap_or_default()
}

#[test]
fn json_bodies_are_parsed_in_bounded_memory() {
    let broker = Broker::ephemeral();
    let tree = |items: usize| format!("[{}{{}}]", r#"{"":0},"#.repeat(items));
    let (small, large) = (tree(280_000), tree(1_000_000));
    let before = broker.peak_resident_bytes();
    for (line, kind, body, status) in [
        ("POST /v1/topics", "", format!(r#"{{"name":"t","settings":{{"a":{small}}}}}"#), 400),
        ("PATCH /v1/groups/g/settings", "", format!(r#"{{"a":{small}}}"#), 400),
        ("POST /consumers/g", "", format!(r#"{{"auto.commit.enable":{small}}}"#), 400),
        ("POST /v1/topics", "", large.clone(), 413),
        (POST, "application/x-ndjson", format!(r#"{{"value":{large}}}"#), 413),
        (POST, "application/x-ndjson", format!(r#"{{"value":"","headers":{large}}}"#), 400),
    ] {
        assert_eq!(send(&broker.http, line, &[("Content-Type", kind)], body.as_bytes()).0, status, "{line}");
    }
    assert!(broker.peak_resident_bytes() - before < 100 << 20);
}

#[test]
#[ignore = ".ci/run cluster"]
fn clients_that_stall_hold_a_part_of_the_budget_for_a_while() {
    let _turn = heavy_test();
    let broker = Broker::ephemeral_with(&[
        "--set=queued.max.request.bytes=134217728",
        "--set=connections.max.idle.ms=8000",
    ]);
    let (base, value) = (&broker.http, "x".repeat(500_000));
    ok(base, POST, json!({"records": vec![json!({"value": value}); 16]}));
    let read = b"GET /v1/topics/t/records HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let head = format!("{POST} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{value}", 16 << 20);
    let uploads = [(); 12].map(|()| open(base, head.as_bytes()));
    let mut readers = [(); 20].map(|()| open(base, read));
    assert!(readers.iter_mut().map(status).all(|it| it == "200" || it == "503"));
    assert!(broker.budgeted_bytes() <= 96 << 20);
    ok(base, POST, json!({"records": [{"value": "x".repeat(300_000)}]}));
    drop(uploads);
    eventually("the consumers are disconnected", || broker.budgeted_bytes() < 1 << 20);
}

#[test]
fn fragments_of_a_websocket_message_count_although_pings_come_between() {
    let broker = Broker::ephemeral();
    run_ok(&broker, "topic create t", "");
    let upgrade = "GET /v1/topics/t/socket HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                   Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n";
    let mut socket = open(&broker.http, upgrade.as_bytes());
    assert_eq!(status(&mut socket), "101");
    for opcode in std::iter::once(2).chain([0; 249]) {
        // a WebSocket fragment of 4,096 bytes and an empty ping, both with a mask of zeros
        let frames = [&[opcode, 0xfe, 0x10, 0, 0, 0, 0, 0][..], &[b' '; 4096], &[0x89, 0x80, 0, 0, 0, 0]];
        socket.write_all(&frames.concat()).expect("sending");
    }
    eventually("the message counts toward the memory budget", || broker.budgeted_bytes() > 1_000_000);
    drop(socket);
    eventually("the memory is freed", || broker.budgeted_bytes() < 100_000);
}

/// Creating the first user must be cheap, because it runs on the thread that sends heartbeats.
#[test]
#[ignore = ".ci/run timing"]
fn the_first_user_costs_little_cpu_time() {
    let broker = Broker::ephemeral();
    let before = broker.cpu_time();
    run_ok(&broker, "user create alice", "secret-enough\n");
    let spent = broker.cpu_time() - before;
    assert!(spent < Duration::from_millis(60), "{spent:?}");
}

#[test]
fn decompressed_records_are_bounded() {
    let broker = Broker::ephemeral();
    run_ok(&broker, "topic create dead --config errors.deadletterqueue.group.enable=true", "");
    run_ok(&broker, "topic create t", "");
    run_ok(&broker, "produce t -z zstd", &format!("{}\n", "0".repeat(900_000)).repeat(14));
    let receive = || {
        ok(&broker.http, "POST /v1/queues/g/receive?topic=t&limit=100&wait=20", Value::Null)["records"].take()
    };
    assert_eq!(each(&receive(), "delivery_count"), json!(vec![1; 10]));
    assert_eq!(each(&receive(), "delivery_count"), json!(vec![1; 4]), "what did not fit was not delivered");

    let mut batch = log_store::batch::BatchBuilder::new(log_store::batch::compression::Codec::Zstd);
    for value in [&b"before"[..], &vec![0; 40 << 20], b"after"] {
        batch.append(crate::support::peer::now_ms(), None, Some(value), &[]);
    }
    run_ok(&broker, "topic create huge", "");
    let batch = batch.build().to_bytes();
    let mut connection = crate::support::peer::Connection::open(&broker.bootstrap).expect("a connection");
    crate::support::peer::produce(&mut connection, "huge", 0, batch).expect("a response");
    let read = |offset| {
        send_json(&broker.http, &format!("GET /v1/topics/huge/records?offset={offset}"), Value::Null)
    };
    assert_eq!(
        [each(&read(0).1["records"], "value"), each(&read(2).1["records"], "value")],
        [json!(["before"]), json!(["after"])]
    );
    assert!(matches!(read(1), (413, error) if error.to_string().contains("continue at offset 2")));
    ok(&broker.http, "PATCH /v1/groups/h/settings", json!({"errors.deadletterqueue.topic.name": "dead"}));
    let receive = |wait| {
        ok(&broker.http, &format!("POST /v1/queues/h/receive?topic=huge&limit=9&wait={wait}"), Value::Null)["records"].take()
    };
    assert_eq!(each(&receive(20), "value"), json!(["before", "after"]));
    eventually("the dead-letter record omits the original record", || {
        receive(0) == json!([])
            && ok(&broker.http, "GET /v1/topics/dead/records", Value::Null)
                .to_string()
                .contains("record.omitted")
    });
}

#[test]
fn idle_connections_of_the_admin_port_take_no_descriptors_of_the_log() {
    let broker = Broker::ephemeral_with_descriptors(512, &[]);
    run_ok(&broker, "topic create t --config segment.bytes=1048576", "");
    let mut idle: Vec<_> = (0..600).map(|_| open(&broker.admin, b"GET /")).collect();
    for _ in 0..6 {
        ok(&broker.http, POST, json!({"records": [{"value": "x".repeat(400_000)}]}));
    }
    assert!(http_get(&broker.admin, "/readyz").contains("200 OK"));
    assert_eq!(status(&mut idle[0]), "");
}

#[test]
fn a_foreign_host_header_is_rejected_only_for_browsers() {
    let broker = Broker::ephemeral_with(&[
        "--set=http.listen=127.0.0.1:0",
        "--set=http.allowed.origins=http://console.example",
    ]);
    let (http, admin) =
        (format!("127.0.0.1:{}", broker.http.rsplit(':').next().expect("a port")), &broker.admin);
    for (headers, expected) in [
        ("Host: page.example\r\nUser-Agent: Mozilla/5.0", "403"),
        ("Host: page.example\r\nUser-Agent: curl/8\r\nAccept-Language: *", "403"),
        ("Host: page.example\r\nOrigin: http://page.example", "403"),
        ("Host: console.example\r\nUser-Agent: Mozilla/5.0", "200"),
        ("Host: 10.0.0.7:8082\r\nUser-Agent: Mozilla/5.0", "200"),
        ("Host: service.example\r\nUser-Agent: Prometheus/3", "200"),
        ("Host: service.example\r\nUser-Agent: node\r\nAccept-Language: *\r\nSec-Fetch-Mode: cors", "200"),
    ] {
        for (address, path) in [(&http, "/v1/topics"), (admin, "/metrics")] {
            let request = format!("GET {path} HTTP/1.1\r\n{headers}\r\n\r\n");
            assert_eq!(status(&mut open(address, request.as_bytes())), expected, "{request}");
        }
    }
}

/// All share groups draw on one memory limit. Otherwise each group would keep the whole topic in memory.
#[test]
fn queues_of_many_groups_share_one_bound() {
    let broker = Broker::ephemeral_with(&SMALL_BUDGET);
    ok(&broker.http, "POST /v1/topics/t/records", json!(vec![json!({"value": ""}); 15_000]));
    let receive = |group: usize| {
        send_json(
            &broker.http,
            &format!("POST /v1/queues/g{group}/receive?topic=t&limit=1000&wait=20"),
            Value::Null,
        )
        .1["records"]
            .as_array()
            .map_or(0, Vec::len)
    };
    let received = Vec::from_iter((0..8).map(receive));
    assert!(
        received[0] > 128 && (1..=128).contains(&received[7]),
        "later ones read less ahead: {received:?}"
    );
}

const SMALL_BUDGET: [&str; 2] =
    ["--set=queued.max.request.bytes=16777216", "--set=socket.request.max.bytes=4194304"];

#[test]
fn a_response_with_configurations_is_bounded() {
    use kafka_protocol::messages::{
        DescribeConfigsRequest, describe_configs_request::DescribeConfigsResource,
    };
    let broker = Broker::ephemeral_with(&SMALL_BUDGET);
    let group = |at| {
        DescribeConfigsResource::default().with_resource_type(32).with_resource_name(format!("g{at}").into())
    };
    let request = DescribeConfigsRequest::default().with_resources((0..10_000).map(group).collect());
    let mut connection = crate::support::peer::Connection::open(&broker.bootstrap).expect("a connection");
    let results = connection.call(&request, 4).expect("a response").results;
    assert_eq!([0, 500, 9999].map(|at| results[at].error_code), [0, 0, 44]);
}

/// An HTTP record stream must count the JSON-encoded size of its records against the memory budget. Each zero byte in a
/// value takes six bytes in JSON.
#[test]
fn a_stream_counts_its_records_as_they_are_encoded() {
    let broker = Broker::ephemeral();
    run_ok(&broker, "topic create t", "");
    let mut batch = log_store::batch::BatchBuilder::new(log_store::batch::compression::Codec::Zstd);
    batch.append(crate::support::peer::now_ms(), None, Some(&vec![0; 3 << 20]), &[]);
    let mut connection = crate::support::peer::Connection::open(&broker.bootstrap).expect("a connection");
    crate::support::peer::produce(&mut connection, "t", 0, batch.build().to_bytes()).expect("a response");
    let mut stalled =
        open(&broker.http, b"GET /v1/topics/t/tail?offset=start HTTP/1.1\r\nHost: localhost\r\n\r\n");
    eventually("the event counts toward the memory budget", || broker.budgeted_bytes() > 18 << 20);
    let mut head = [0; 1000];
    stalled.read_exact(&mut head).expect("the response");
    assert!(
        String::from_utf8_lossy(&head).contains("x-accel-buffering: no"),
        "nginx would hold the events back"
    );
    drop(stalled);
    eventually("the memory is freed", || broker.budgeted_bytes() < 1 << 20);
}
