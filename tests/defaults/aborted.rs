//! Aborted records are not data.

use serde_json::json;

use super::{assert_all, receive, request, start, succeed, values};
use crate::{
    amqp,
    conformance::transactions::Transactional,
    grpc, sqs,
    support::{broker::Broker, http::ok, wait::eventually, wire::Wire},
};

/// Writes one aborted record to each topic, and then one committed record.
fn write_transactions(broker: &Broker, topics: &[&str]) {
    let mut wire = Wire::open(&broker.bootstrap);
    for (value, commits) in [("aborted", false), ("committed", true)] {
        let mut producer = Transactional::begin(&mut wire, value);
        for topic in topics {
            eventually("the partition is added", || producer.add(&mut wire, 3, topic, 0) == 0);
            producer.sequence = 0;
            assert_eq!(producer.produce(&mut wire, 9, (topic, Default::default()), value), 0);
        }
        assert_eq!(producer.end(&mut wire, 3, commits), 0);
        producer.ended(&mut wire);
    }
}

fn poll_rest_proxy(broker: &Broker) -> String {
    let settings = json!({"format": "binary", "auto.offset.reset": "earliest"});
    let consumer = ok(&broker.http, "POST /consumers/proxy", settings)["base_uri"].take();
    let consumer = consumer.as_str().expect("a URI");
    ok(consumer, "POST /subscription", json!({"topics": ["t"]}));
    grpc::values(ok(consumer, "GET /records?timeout=9000", json!(null)).as_array().expect("records"))
}

#[test]
fn every_reader_of_our_own_leaves_out_aborted_records() {
    let data = tempfile::tempdir().expect("a directory");
    let broker = &start(data.path());
    succeed(broker, "topic create t");
    succeed(broker, "queue create named");
    succeed(broker, "consume t --share-group command -e");
    let mut amqp = amqp::client::Client::open(&broker.amqp);
    amqp.queue("amqp", []);
    let sqs = sqs::Queue::create(&broker.http, "sqs", json!({}));
    write_transactions(broker, &["t", "named", "amqp", "sqs"]);

    let grpc = grpc::client::Client::open(&broker.http);
    let by_grpc =
        grpc.call("Queues/Receive", json!({"queue": "grpc", "topic": "t", "limit": 10, "waitMs": 3000}));
    let deliveries = crate::support::http::each(&by_grpc.expect("a call")["deliveries"], "record");
    let search = |body| values(&ok(&broker.http, "POST /v1/topics/t/search", body)["records"]);
    assert_all(
        "committed",
        [
            ("consume", succeed(broker, "consume t -e -f %v\\n")),
            ("consume -g", succeed(broker, "consume t -g group -e -f %v\\n")),
            ("consume --share-group", succeed(broker, "consume t --share-group command -e -f %v\\n")),
            ("search", succeed(broker, "search t --text ted -f %v\\n")),
            ("HTTP read", values(&request(broker, "GET /v1/topics/t/records")["records"])),
            ("HTTP search, which the console uses", search(json!({}))),
            ("REST Proxy", poll_rest_proxy(broker)),
            ("gRPC read", grpc::values(&grpc::read(&grpc, json!({"topic": "t"})).expect("a read"))),
            ("named queue", values(&receive(broker, "named", "named"))),
            ("HTTP receive", values(&receive(broker, "http", "t"))),
            ("gRPC receive", grpc::values(deliveries.as_array().expect("a list"))),
            ("AMQP", amqp.drain("amqp")),
            ("SQS", sqs::bodies(&sqs.receive())),
        ],
    );

    let uncommitted = json!({"topic": "t", "readCommitted": false});
    assert_all(
        "aborted committed",
        [
            ("consume", succeed(broker, "consume t -e -f %v\\n --isolation read_uncommitted")),
            ("search", succeed(broker, "search t --text ted -f %v\\n --isolation read_uncommitted")),
            (
                "HTTP read",
                values(&request(broker, "GET /v1/topics/t/records?isolation=read_uncommitted")["records"]),
            ),
            ("HTTP search", search(json!({"forward": true, "isolation": "read_uncommitted"}))),
            ("gRPC read", grpc::values(&grpc::read(&grpc, uncommitted).expect("a read"))),
        ],
    );
}
