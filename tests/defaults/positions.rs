//! A position never passes an unread record silently. `operations::recovery` has the positions beyond a loss.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
};

use serde_json::{Value, json};

use super::{SETTINGS, assert_all, fetch_offset, request, run, start, stop, succeed};
use crate::{
    grpc,
    mqtt::client::{self as mqtt, QOS_1},
    support::{broker::Broker, wait::eventually},
};

/// Whether a stream that resumes at `0:1` reports a gap before its first record.
fn stream_reports_gap(broker: &Broker) -> bool {
    let mut stream = TcpStream::connect(broker.http.trim_start_matches("http://")).expect("a connection");
    let request = "GET /v1/topics/trimmed/tail HTTP/1.0\r\nHost: localhost\r\nLast-Event-ID: 0:1\r\n\r\n";
    stream.write_all(request.as_bytes()).expect("a request");

    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    lines.take_while(|line| !line.contains("\"value\"")).any(|line| line == "event: gap")
}

#[test]
fn every_reader_continues_at_its_first_unread_record_or_is_told() {
    let data = tempfile::tempdir().expect("a directory");
    let broker = start(data.path());
    succeed(&broker, "topic create expiring");
    succeed(&broker, "produce expiring a");
    succeed(&broker, "topic create grown idle trimmed -c retention.ms=-1");
    for topic in ["grown", "idle", "trimmed"] {
        succeed(&broker, &format!("produce {topic} a b c d"));
        succeed(&broker, &format!("consume {topic} -g {topic} -n 1"));
    }
    stop(broker);

    let broker = &Broker::days_later(data.path(), 8, &SETTINGS);
    eventually("what expires has gone", || {
        request(broker, "GET /v1/topics/expiring/records")["records"] == json!([])
    });
    succeed(broker, "consume grown -g grown -n 1");
    succeed(broker, "topic add-partitions grown -p 2");
    succeed(broker, "topic trim trimmed --before 3 --yes");
    let mut device = mqtt::Client::persistent(&broker.mqtt, "device");
    device.subscribe("t", 1);
    device.disconnect();
    for payload in ["a", "b"] {
        mqtt::Client::open(&broker.mqtt, "").publish(QOS_1, "t", payload);
    }
    succeed(broker, "topic trim mqtt --before 1 --yes");

    let gaps = |query: &str| {
        request(broker, &format!("GET /v1/topics/trimmed/records?offset={query}"))["gaps"].take()
    };
    let by_grpc = grpc::client::Client::open(&broker.http)
        .all("Topics/Read", json!({"topic": "trimmed", "offset": "0:1"}));
    let by_command = run(broker, "consume trimmed -g trimmed -o end -e -f %v", "");
    assert_all(
        true,
        [
            ("a group in an added partition", fetch_offset(broker, "grown", "grown", 1) == 0),
            ("a group that was stopped for eight days", fetch_offset(broker, "idle", "idle", 0) == 1),
            (
                "an HTTP cursor",
                gaps("0:1") == json!([{"partition": 0, "from": 1, "to": 3, "reason": "deleted"}]),
            ),
            (
                "an HTTP cursor beyond the end, as of a topic that was created again",
                gaps("0:9") == json!([{"partition": 0, "from": 9, "to": 3, "reason": "lost"}]),
            ),
            ("an HTTP cursor without a gap", gaps("0:3") == Value::Null),
            ("a stream", stream_reports_gap(broker)),
            ("gRPC", by_grpc.expect("a read").iter().any(|response| response["gaps"][0]["to"] == 3)),
            ("consume -g", by_command.stdout == "d" && by_command.stderr.contains("outside the range")),
            ("an MQTT session", mqtt::Client::persistent(&broker.mqtt, "device").payloads(1) == "b"),
        ],
    );
    broker.wait_for_log("were deleted before an MQTT session received them");
}
