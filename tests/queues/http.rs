//! Producing and consuming over HTTP.

use std::{
    io::{BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    time::{Duration, Instant},
};

use proptest::{
    prop_assert,
    test_runner::{Config, TestRunner},
};
use serde_json::{Value, json};

use super::{run_ok, start};
use crate::support::{
    broker::Broker,
    cluster::{Cluster, StopMode},
    http::{each, ok, send, send_json},
};

const POST: &str = "POST /v1/topics/t/records";

fn read(base: &str, query: &str) -> Value {
    ok(base, &format!("GET /v1/topics/t/records?{query}"), Value::Null)
}

/// Opens a server-sent event stream and returns its lines.
fn tail(base: &str, last_id: &str) -> impl Iterator<Item = String> + use<> {
    let mut stream = TcpStream::connect(base.trim_start_matches("http://")).expect("a connection");
    stream.set_read_timeout(Some(Duration::from_secs(14))).expect("a timeout");
    write!(stream, "GET /v1/topics/t/tail HTTP/1.0\r\nHost: localhost\r\nLast-Event-ID: {last_id}\r\n\r\n")
        .expect("a request");
    BufReader::new(stream).lines().map_while(Result::ok)
}

#[test]
fn records_round_trip_in_every_format() {
    let broker = start(&[]);
    let base = &broker.http;
    let records = json!([{"key": "k", "value": "é", "headers": {"h": "x"}, "timestamp": "2026-01-01T00:00Z"}, {"value": {"n": 1}}]);
    assert_eq!(
        ok(base, POST, json!({"records": records})),
        json!({"offsets": [{"partition": 0, "offset": 0}, {"partition": 0, "offset": 1}]})
    );
    let utf16: Vec<u8> =
        "\u{feff}{\"value\": \"line\"}\r\n".encode_utf16().flat_map(u16::to_be_bytes).collect();
    assert_eq!(send(base, POST, &[("Content-Type", "application/x-ndjson")], &utf16).0, 200);
    assert_eq!(
        send(base, &format!("{POST}?key=raw"), &[("Content-Type", "application/octet-stream")], &[0xff, 0]).0,
        200
    );
    let all = read(base, "");
    assert_eq!(
        (each(&all["records"], "value"), &all["next"]),
        (json!(["é", "{\"n\":1}", "line", {"base64": "/wA="}]), &json!("0:4"))
    );
    let printed = run_ok(&broker.bootstrap, "consume t -e --jsonl", "");
    assert_eq!(
        all["records"],
        printed.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON")).collect::<Value>()
    );
    for (query, offsets) in [
        ("offset=1&limit=2", json!([1, 2])),
        ("offset=-1", json!([3])),
        ("filter=raw", json!([3])),
        ("offset=@-1h&limit=1", json!([1])),
        ("offset=end&wait=50ms", json!([])),
    ] {
        assert_eq!(each(&read(base, query)["records"], "offset"), offsets, "{query}");
    }
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| read(base, "offset=0:4&wait=50"));
        run_ok(&broker.bootstrap, "produce t", "awaited");
        assert_eq!(waiting.join().expect("a response")["records"][0]["value"], "awaited");
    });
    run_ok(&broker.bootstrap, "topic trim t --before 4 --yes", "");
    assert_eq!(each(&read(base, "offset=0:1")["records"], "offset"), json!([4]));
}

/// Firefox ignores the ID of a server-sent event that has no data, and would then miss records after reconnecting. So
/// the first event carries the stream's position both as its ID and as its data.
#[test]
fn a_stream_begins_with_its_position_as_data() {
    let broker = start(&[]);
    ok(&broker.http, POST, json!({"records": [{"value": "earlier"}]}));
    let event: Vec<_> = tail(&broker.http, "").skip_while(|line| !line.is_empty()).skip(1).take(3).collect();
    assert_eq!(event, ["event: position", "id: 0:1", r#"data: {"next":"0:1"}"#]);
}

#[test]
fn large_bodies_do_not_block_small_ones_and_quotas_apply() {
    let broker = start(&["node.memory.bytes=4294967296"]);
    let base = &broker.http;
    run_ok(&broker.bootstrap, "topic create t", "");
    // Eight stalled uploads use up the memory budget for large bodies.
    let stuck = [(); 8].map(|()| {
        let mut stream = TcpStream::connect(base.trim_start_matches("http://")).expect("a connection");
        let head = format!("{POST} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", 16 << 20);
        stream.write_all(&[head.as_bytes(), &[b' '; 1 << 20]].concat()).expect("a beginning");
        stream
    });
    ok(base, POST, json!({"records": [{"value": "small"}]}));
    drop(stuck);
    let bytes = [("Content-Type", "application/octet-stream")];
    assert_eq!(send(base, POST, &bytes, &vec![0; 900_000]).0, 200);
    run_ok(&broker.bootstrap, "quota set --for-user * producer_byte_rate=1000", "");
    let begun = Instant::now();
    assert_eq!(send(base, POST, &bytes, &[0; 13_000]).0, 200);
    assert!(begun.elapsed() >= Duration::from_secs(1), "the quota is not enforced");
}

#[test]
fn a_stop_ends_streams_and_polls() {
    let mut broker = start(&[]);
    let base = broker.http.clone();
    ok(&base, POST, json!({"records": [{"value": "x"}]}));
    let mut stream = tail(&base, "");
    assert!(stream.any(|line| line == "event: position"));
    let poll = std::thread::spawn(move || {
        send_json(&base, "GET /v1/topics/t/records?offset=end&wait=60", Value::Null)
    });
    broker.terminate();
    assert!(broker.wait().success() && stream.all(|line| !line.contains("value")));
    assert!(poll.join().expect("the poll").1["records"][0].is_null());
}

#[test]
fn json_keeps_its_text() {
    let (broker, text) = (start(&[]), r#"{"z": 19.90,"id":123456789012345678901234}"#);
    let body = format!(r#"{{"records": [{{"value": {text}}}]}}"#);
    let post = |line, kind, key| {
        send(&broker.http, line, &[("Content-Type", kind), ("Idempotency-Key", key)], body.as_bytes()).0
    };
    let proxied = || post("POST /topics/t", "application/vnd.kafka.json.v2+json", "once");
    assert_eq!(
        [post(POST, "application/json", ""), post(POST, "text/plain", ""), proxied(), proxied()],
        [200, 400, 200, 200]
    );
    assert_eq!(each(&read(&broker.http, "")["records"], "value"), json!([text, text]));
    assert_eq!(read(&broker.http, "offset=0:999")["next"], "0:2");
    let (_, rejection) = send_json(&broker.http, POST, json!({"records": vec![0; 250_001]}));
    assert!(rejection["message"].to_string().contains("at most 250000"), "{rejection}");
}

#[test]
#[ignore = ".ci/run long"]
fn invalid_requests_are_explained_and_change_nothing() {
    let broker = start(&["num.partitions=2", "http.allowed.origins=http://localhost:*"]);
    let base = &broker.http;
    for (second, status, words) in [
        (json!({"key": "k", "valu": "x"}), 400, "records[1]: unknown field 'valu'; did you mean 'value'?"),
        (json!(7), 400, "records[1] is not an object"),
        (json!({"value": "x", "partition": 2}), 404, "has partitions 0 to 1, not 2"),
        (json!({"value": "x".repeat(2 << 20), "partition": 1}), 413, "max.message.bytes"),
        (json!({"value": "x", "timestamp": "2200-01-01T00:00Z", "partition": 1}), 400, "timestamp 2200"),
        (json!({"value": "x", "headers": {"alluvium-delay": "soon"}}), 400, "a duration such as"),
        (json!({"value": "x", "headers": {"alluvium-delay": "5 minutes"}}), 400, "a duration such as"),
        (json!({"value": "x", "headers": {"alluvium-ttl": "1.5h"}}), 400, "a duration such as"),
    ] {
        let response = send_json(base, POST, json!({"records": [{"value": "fine", "partition": 0}, second]}));
        assert!(
            response.0 == status && response.1["message"].as_str().is_some_and(|it| it.contains(words)),
            "{response:?}"
        );
    }
    for header in
        [("Origin", "http://pages.invalid"), ("Origin", "null"), ("Origin", "http://localhost.invalid")]
    {
        assert_eq!(send(base, POST, &[header, ("Content-Type", "text/plain")], b"x").0, 403, "{header:?}");
    }
    assert_eq!(
        send(base, "GET /v1/topics/t/records", &[("Origin", "http://localhost:8000")], b"").1["records"],
        json!([])
    );
    for (line, status) in [
        ("GET /v1/topics/none/records", 404),
        ("GET /v1/topics/t/records?ofset=1", 400),
        ("PUT /v1/topics", 405),
        ("GET /v1/none", 404),
        ("GET /v1/groups/none", 404),
    ] {
        let response = send_json(base, line, Value::Null);
        assert!(response.0 == status && response.1["message"].is_string(), "{line}: {response:?}");
    }
    let fuzzed = TestRunner::new(Config { cases: 150, failure_persistence: None, ..Config::default() }).run(&"([-:,.@hT]|[0-9]{1,20}|%2B|%C3%A9){0,7}", |text| {
        prop_assert!([200, 400, 404].contains(&send_json(base, &("GET /v1/topics/t/records?offset=".to_owned() + &text), Value::Null).0));
        let header = json!({"records": [{"value": "", "headers": {"alluvium-deliver-at": text, "alluvium-delay": text}}]});
        prop_assert!([200, 400].contains(&send_json(base, POST, header).0));
        let receipt = json!({"receipts": [text]});
        prop_assert!([400, 404].contains(&send_json(base, "POST /v1/queues/a/ack", receipt).0));
        Ok(())
    });
    fuzzed.expect("a response to each request");
}

/// A retried HTTP produce request is stored once, and an event stream resumes at its position, even if the client
/// switches to another node after a crash.
#[test]
#[ignore = ".ci/run cluster"]
fn http_clients_can_fail_over_to_any_node() {
    let mut cluster = Cluster::start(&mut || {
        vec!["--set=num.partitions=3".to_owned(), "--set=http.listen=127.0.0.1:0".to_owned()]
    });
    let bases: Vec<_> = cluster.nodes.iter().flatten().map(|node| node.http.clone()).collect();
    ok(&bases[0], "POST /v1/topics", json!({"name": "t"}));
    let post = |at: usize, first: u32| {
        let records: Value =
            (first..first + 50).map(|it| json!({"key": (it % 2 == 0).then_some(it), "value": it})).collect();
        send(
            &bases[at],
            POST,
            &[("Idempotency-Key", "once")],
            json!({"records": records}).to_string().as_bytes(),
        )
    };
    let (mut values, mut last_id) = (Vec::new(), String::new());
    let mut follow = |lines: &mut dyn Iterator<Item = String>, count: usize| {
        while values.len() < count {
            match lines.next().expect("an event").split_once(": ") {
                Some(("id", id)) => last_id = id.to_owned(),
                Some(("data", data)) => values.extend(
                    serde_json::from_str::<Value>(data).expect("JSON")["value"]
                        .as_str()
                        .and_then(|it| it.parse::<u32>().ok()),
                ),
                _ => {}
            }
        }
        last_id.clone()
    };
    let mut lines = tail(&bases[0], "");
    assert!(lines.any(|line| line == "id: 0:0,1:0,2:0"));
    let (first, id) = (post(0, 0), follow(&mut lines, 20));
    cluster.end(0, StopMode::Killed);
    assert_eq!((first.0, post(1, 0), post(2, 50).0), (200, first, 200));
    follow(&mut tail(&bases[2], &id), 100);
    values.sort_unstable();
    assert_eq!(values, Vec::from_iter(0..100));
    assert_eq!(
        each(&ok(&bases[1], "GET /v1/cluster", Value::Null)["nodes"], "alive"),
        json!([false, true, true])
    );
}

/// Every OpenAPI operation declares the parameters of its path, and every schema reference resolves.
#[test]
fn the_api_describes_itself() {
    let described = ok(&start(&[]).http, "GET /v1/openapi.json", Value::Null);
    let paths = described["paths"].as_object().expect("paths");
    for (path, operations) in paths {
        for operation in operations.as_object().expect("operations").values() {
            assert_eq!(
                each(&operation["parameters"], "in").to_string().matches("path").count(),
                path.matches('{').count(),
                "{operation}"
            );
        }
    }
    for rest in described.to_string().split("#/components/schemas/").skip(1) {
        assert!(
            described["components"]["schemas"][rest.split('"').next().expect("a name")].is_object(),
            "{rest:.40}"
        );
    }
    assert!(paths.len() > 10);
    let schemas = &described["components"]["schemas"];
    assert!(schemas["Cause"]["required"].is_null() && !schemas["Produced"].to_string().contains("Failure"));
    assert_eq!(described["components"]["securitySchemes"]["token"]["scheme"], "bearer");
}

#[test]
fn an_explicit_port_must_be_free() {
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let setting = format!("--set=http.listen={}", taken.local_addr().expect("its address"));
    assert!(
        Broker::try_start(&["--ephemeral", &setting])
            .is_err_and(|rejected| rejected.log.contains("(http.listen)"))
    );
    assert_eq!(start(&["http.listen="]).http, "");
}
