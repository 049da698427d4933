//! What is acknowledged is done, once. What cannot be honoured is rejected.

use log_store::batch::{BatchBuilder, compression::Codec};
use serde_json::json;
use uuid::Uuid;

use super::{SETTINGS, assert_all, fetch_offset, run, succeed};
use crate::{
    conformance::requests,
    grpc, sqs,
    support::{
        broker::Broker,
        http::send_json,
        wait::{eventually, wait_for},
        wire::Wire,
    },
};

/// Headers that the topic `t` cannot honour.
const HEADERS: [(&str, &str); 6] = [
    ("alluvium-expect", "-1"),
    ("alluvium-expect-end", "0"),
    ("alluvium-delay", "tomorrow"),
    ("alluvium-deliver-at", "noon"),
    ("alluvium-ttl", "0"),
    ("alluvium-priority", "high"),
];

fn by_kafka(broker: &Broker, codec: Codec, value_bytes: usize, (name, value): (&str, &str)) -> bool {
    let mut batch = BatchBuilder::new(codec);
    batch.append(-1, Some(b"k"), Some(&vec![0; value_bytes]), &[(name.as_bytes(), Some(value.as_bytes()))]);
    let mut wire = Wire::open(&broker.bootstrap);
    requests::produce(&mut wire, 9, "t", Uuid::nil(), 0, batch.build().to_bytes()).error_code == 0
}

fn by_http(broker: &Broker, (name, value): (&str, &str)) -> bool {
    let records = json!([{"key": "k", "value": "", "headers": {name: value}}]);
    send_json(&broker.http, "POST /v1/topics/t/records", records).0 == 200
}

fn by_grpc(broker: &Broker, (name, value): (&str, &str)) -> bool {
    let record = json!({"key": grpc::bytes("k"), "headers": [{"name": name, "value": grpc::bytes(value)}]});
    grpc::client::Client::open(&broker.http)
        .call("Topics/Produce", json!({"topic": "t", "records": [record]}))
        .is_ok()
}

/// Whether a tool that joins a paused group and commits is told the truth.
fn reset_is_done_or_rejected(broker: &Broker) -> bool {
    succeed(broker, "topic create paused");
    succeed(broker, "produce paused a b c");
    succeed(broker, "consume paused -g paused -e");
    succeed(broker, "group pause paused");

    let mut wire = Wire::open(&broker.bootstrap);
    let join = make!(consumer_group_heartbeat::ConsumerGroupHeartbeatRequest {
        group_id: "paused".into(),
        member_id: "tool".into(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["paused".into()]),
        topic_partitions: Some(Vec::new())
    });
    let joined = wait_for(|| Some(wire.call(&join, 1)).filter(|joined| joined.error_code == 0));
    let partition = make!(offset_commit::OffsetCommitRequestPartition { committed_offset: 1 });
    let topic =
        make!(offset_commit::OffsetCommitRequestTopic { name: "paused".into(), partitions: vec![partition] });
    let commit = make!(offset_commit::OffsetCommitRequest {
        group_id: "paused".into(),
        member_id: "tool".into(),
        generation_id_or_member_epoch: joined.member_epoch,
        topics: vec![topic]
    });
    let is_acknowledged = wire.call(&commit, 9).topics[0].partitions[0].error_code == 0;
    is_acknowledged == (fetch_offset(broker, "paused", "paused", 0) == 1)
}

fn redrive_skips_deleted_letters(broker: &Broker) -> bool {
    let dead = sqs::Queue::create(&broker.http, "dead", json!({}));
    let queue = sqs::Queue::create(&broker.http, "work", sqs::redrive_to("dead", 1));
    queue.send("deleted waiting");
    queue.receive_with(json!({"VisibilityTimeout": 0}));
    eventually("both have moved", || dead.counts() == [2, 0, 0]);

    let letters = dead.receive();
    dead.delete(&letters[0]).expect("a deletion");
    dead.hide(&letters[1], 0).expect("a release");
    for _ in 0..2 {
        succeed(broker, "queue redrive work");
    }
    sqs::bodies(&queue.poll()) == "waiting"
}

fn rejects_row(broker: &Broker, format: &str, rows: &str) -> bool {
    let line = format!("produce t{format} --timestamp-column at");
    run(broker, &line, rows).stderr.contains("it is the timestamp")
        && run(broker, &format!("{line} --allow-missing-timestamps"), rows).success
}

#[test]
fn what_cannot_be_honoured_is_rejected() {
    let broker = &Broker::ephemeral_with(&SETTINGS);
    succeed(broker, "topic create t");
    let rejects = |accepts: &dyn Fn((&str, &str)) -> bool| {
        accepts(("alluvium-delay", "1s")) && !HEADERS.into_iter().any(accepts)
    };

    assert_all(
        true,
        [
            ("Kafka", rejects(&|header| by_kafka(broker, Codec::None, 1, header))),
            ("Kafka, compressed", rejects(&|header| by_kafka(broker, Codec::Lz4, 1, header))),
            (
                "Kafka, validated as a stream",
                rejects(&|header| by_kafka(broker, Codec::Zstd, 9 << 20, header)),
            ),
            ("HTTP", rejects(&|header| by_http(broker, header))),
            ("gRPC", rejects(&|header| by_grpc(broker, header))),
            ("an empty CSV timestamp", rejects_row(broker, " --csv", "id,at\n1,2024-01-15T09:30Z\n2,\n")),
            ("a missing JSON timestamp", rejects_row(broker, "", "{\"at\":\"2024-01-15T09:30Z\"}\n{}\n")),
            ("a reset of a paused group", reset_is_done_or_rejected(broker)),
            ("a redrive", redrive_skips_deleted_letters(broker)),
        ],
    );
}
