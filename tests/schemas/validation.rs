//! Validation at produce, through each protocol.

use alluvium::protocol::messages::produce::PartitionResponse;
use log_store::batch::{BatchBuilder, compression::Codec};
use serde_json::json;
use uuid::Uuid;

use super::{ORDER, SETTINGS, VALIDATED, append, avro, framed, get, register, run_ok, start};
use crate::{
    amqp::client::Client,
    conformance::{
        requests::{end_of, produce},
        transactions::Transactional,
    },
    support::{broker::Broker, http::send_json, wire::Wire},
};

const INVALID_RECORD: i16 = 87;

type Header<'a> = (&'a [u8], Option<&'a [u8]>);

pub(super) fn send(
    wire: &mut Wire,
    topic: &str,
    mut batch: BatchBuilder,
    values: &[Option<&[u8]>],
    headers: &[Header<'_>],
) -> PartitionResponse {
    for value in values.iter() {
        batch.append(-1, Some(b"key"), *value, headers);
    }
    produce(wire, 9, topic, Uuid::nil(), 0, batch.build().to_bytes())
}

#[test]
fn a_bad_record_rejects_its_batch_with_its_index_and_the_producer_goes_on() {
    let broker = start();
    run_ok(&broker.bootstrap, &format!("topic create ids {VALIDATED}"), "");
    run_ok(
        &broker.bootstrap,
        "topic create payloads --config schema.validation.payload=true --config key.index.enable=true",
        "",
    );
    let [id, _, other] = [("ids-value", ORDER), ("payloads-value", ORDER), ("other", &avro(&[]))]
        .map(|(it, schema)| register(&broker.http, it, schema));
    let (good, mut wire) = (framed(id, b"\x02\0"), Wire::open(&broker.bootstrap));
    let cases = [
        ("ids", b"{}".to_vec(), "magic byte"),
        ("ids", framed(99, b""), "schema 99 is not registered"),
        ("ids", framed(other, b""), "not a version of subject 'ids-value'"),
        ("payloads", framed(id, b"\x02\x06"), "/note: the union index 3"),
    ];
    for codec in [Codec::None, Codec::Zstd] {
        for (topic, bad, words) in &cases {
            let response = send(
                &mut wire,
                topic,
                BatchBuilder::new(codec),
                &[Some(&good), None, Some(bad), Some(&good)],
                &[],
            );
            assert_eq!(
                (response.error_code, Vec::from_iter(response.record_errors.iter().map(|it| it.batch_index))),
                (INVALID_RECORD, vec![2])
            );
            assert!(response.error_message.as_deref().unwrap().contains(words), "{response:?}");
            assert_eq!(
                send(&mut wire, topic, BatchBuilder::new(codec), &[Some(&good), None], &[]).error_code,
                0
            );
        }
    }
    assert_eq!(["ids", "payloads"].map(|topic| end_of(&mut wire, topic, 0)), [12, 4]);

    // This batch is validated in pieces, because it is large once decompressed.
    let large = framed(id, &[0; 1 << 20]);
    for (last, expected) in [(&b"x"[..], INVALID_RECORD), (&large, 0)] {
        let values = Vec::from_iter([&large[..]; 9].into_iter().chain([last]).map(Some));
        assert_eq!(send(&mut wire, "ids", BatchBuilder::new(Codec::Zstd), &values, &[]).error_code, expected);
    }
    let guid: Uuid = get(&broker.http, "schemas/ids/1")["guid"].as_str().unwrap().parse().unwrap();
    for (guid, expected) in [(guid, 0), (Uuid::max(), INVALID_RECORD)] {
        let header = [&[1][..], guid.as_bytes()].concat();
        assert_eq!(
            send(
                &mut wire,
                "payloads",
                BatchBuilder::default(),
                &[Some(b"\x02\0")],
                &[(b"__value_schema_id", Some(&header))]
            )
            .error_code,
            expected
        );
    }
}

#[test]
fn transactional_batches_are_validated_before_and_after_their_verification() {
    let broker = start();
    run_ok(&broker.bootstrap, "topic create t --config schema.validation.payload=true", "");
    register(&broker.http, "t-value", ORDER);
    let mut wire = Wire::open(&broker.bootstrap);
    let mut producer = Transactional::begin(&mut wire, "x");
    assert_eq!(producer.add(&mut wire, 3, "t", 0), 0);
    let results = ["\0\0\0\0\x01\x02", "\0\0\0\0\x01\x02\0", "text", "\0\0\0\0\x01\x04\0"]
        .map(|it| producer.produce(&mut wire, 9, ("t", Uuid::nil()), it));
    assert_eq!((results, producer.end(&mut wire, 3, true)), ([INVALID_RECORD, 0, INVALID_RECORD, 0], 0));
    let read = run_ok(&broker.bootstrap, "consume t --decode -n 2 --isolation read_committed -f %v", "");
    assert_eq!(read, r#"{"id":1,"note":null}{"id":2,"note":null}"#);
}

#[test]
fn keys_and_record_name_strategies_are_validated() {
    let broker = start();
    let strategy = "--config confluent.value.subject.name.strategy=io.confluent.kafka.serializers.subject.TopicRecordNameStrategy";
    run_ok(&broker.bootstrap, &format!("topic create t {VALIDATED} {strategy}"), "");
    run_ok(&broker.bootstrap, "topic create k --config confluent.key.schema.validation=true", "");
    let [named, other, _] = [("t-shop.Order", ORDER), ("t-value", &avro(&[])), ("k-key", "\"string\"")]
        .map(|(it, schema)| register(&broker.http, it, schema));
    assert_eq!([named, other].map(|id| append(&broker.http, "t", &framed(id, b"")).0), [200, 400]);
    let post = |query| {
        send_json(
            &broker.http,
            &format!("POST /v1/topics/k/records?key=ann{query}"),
            json!([{"value": "any"}]),
        )
        .0
    };
    assert_eq!(["", "&key_schema=latest"].map(post), [400, 200]);
}

#[test]
fn http_jobs_and_amqp_are_validated_but_dead_letters_are_not() {
    let broker = Broker::ephemeral_with(&[&SETTINGS[..], &["--set=amqp.listen=127.0.0.1:0"]].concat());
    run_ok(&broker.bootstrap, &format!("topic create t -p 2 {VALIDATED}"), "");
    run_ok(&broker.bootstrap, &format!("topic create jobs --config jobs.enable=true {VALIDATED}"), "");
    register(&broker.http, "t-value", ORDER);
    let records = json!([{"partition": 0, "value": "\0\0\0\0\x01"}, {"partition": 1, "value": "text"}]);
    let (status, body) = send_json(&broker.http, "POST /v1/topics/t/records", records);
    assert!(status == 400 && body["message"].as_str().unwrap().contains("record 1: invalid value"), "{body}");
    assert_eq!(
        (get(&broker.http, "v1/topics/t/records")["records"].take(), append(&broker.http, "jobs", b"text").0),
        (json!([]), 400)
    );

    let mut client = Client::open(&broker.amqp);
    client.queue("t", []);
    client.queue(
        "source",
        [
            ("x-dead-letter-exchange", "".into()),
            ("x-dead-letter-routing-key", "t".into()),
            ("x-max-length", 0.into()),
        ],
    );
    client.publish(["", "t"], "\0\0\0\0\x01");
    assert_eq!(client.drain("t"), "\0\0\0\0\x01");
    client.publish(["", "source"], "dead");
    assert_eq!(
        crate::support::wait::wait_for(|| client.try_get("t", true).expect("a response")).body,
        "dead"
    );
    client.publish(["", "t"], "text");
    assert!(client.sync().is_err_and(|it| it.0 == 406 && it.1.contains("magic byte")));
}
