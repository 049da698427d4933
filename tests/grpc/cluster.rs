//! gRPC through failures, and records across protocols.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use alluvium_formats::amqp::{properties::Properties, table::Table};
use log_store::batch::BatchBuilder;
use serde_json::{Value, json};
use uuid::Uuid;

use super::{SETTINGS, bytes, client::Client, produce, read, text, values};
use crate::{
    amqp,
    conformance::requests,
    support::{
        broker::{Broker, program},
        http::{each, ok},
        nodes::{Nodes, random},
        seed::seed,
        toolchain::run_checked,
        wait::wait_for,
        wire::Wire,
    },
};

#[test]
fn each_protocol_reads_what_each_other_sent_before_a_kill() {
    const SENDERS: [&str; 4] = ["amqp", "grpc", "http", "kafka"];
    let (data, settings) = (
        tempfile::tempdir().expect("a directory"),
        [&SETTINGS[..], &["--set=amqp.listen=127.0.0.1:0"]].concat(),
    );
    let mut broker = Broker::on(data.path(), &settings);
    let mut publisher = amqp::client::Client::open(&broker.amqp);
    publisher.queue("q", []);
    publisher.select_confirms().unwrap();
    let properties =
        Properties { headers: Some(Table::from([("from", "amqp".into())])), ..Properties::default() };
    publisher.try_publish(["", "q"], &properties, "amqp").unwrap();
    assert_eq!(publisher.confirms(1), [true]);
    let record = json!({"value": bytes("grpc"), "headers": [{"name": "from", "value": bytes("grpc")}]});
    Client::open(&broker.http).call("Topics/Produce", json!({"topic": "q", "records": [record]})).unwrap();
    ok(&broker.http, "POST /v1/topics/q/records", json!([{"value": "http", "headers": {"from": "http"}}]));
    let mut batch = BatchBuilder::default();
    batch.append(-1, None, Some(b"kafka"), &[(b"from", Some(b"kafka"))]);
    assert_eq!(
        requests::produce(
            &mut Wire::open(&broker.bootstrap),
            9,
            "q",
            Uuid::nil(),
            0,
            batch.build().to_bytes()
        )
        .error_code,
        0
    );
    broker.kill();

    let broker = Broker::on(data.path(), &settings);
    let by_kafka = run_checked(
        std::process::Command::new(program()).args([
            "consume",
            "q",
            "-e",
            "--jsonl",
            "--brokers",
            &broker.bootstrap,
        ]),
        "",
    )
    .stdout;
    let by_kafka = Value::from_iter(by_kafka.lines().map(|it| serde_json::from_str::<Value>(it).unwrap()));
    let by_http = ok(&broker.http, "GET /v1/topics/q/records", Value::Null)["records"].take();
    let by_grpc = read(&Client::open(&broker.http), json!({"topic": "q"})).unwrap();
    let mut consumer = amqp::client::Client::open(&broker.amqp);
    assert_eq!([each(&by_kafka, "value"), each(&by_http, "value")], [json!(SENDERS), json!(SENDERS)]);
    assert_eq!(values(&by_grpc), SENDERS.join(" "));
    for (at, sender) in SENDERS.into_iter().enumerate() {
        let has = |record: &Value, header: Value| record["headers"].as_array().unwrap().contains(&header);
        assert!(
            has(&by_kafka[at], json!(["from", sender])) && has(&by_http[at], json!(["from", sender])),
            "{sender}"
        );
        assert!(has(&by_grpc[at], json!({"name": "from", "value": bytes(sender)})), "{sender}");
        let message = consumer.get("q");
        assert_eq!(
            (&*message.body, message.properties.header("from").and_then(|it| it.as_str())),
            (sender, Some(sender))
        );
    }
}

#[test]
#[ignore = ".ci/run cluster"]
fn repeated_requests_and_resumed_reads_give_each_record_once_through_faults() {
    let ((mut nodes, urls), seed, is_done) = (Nodes::start("http"), seed(), AtomicBool::new(false));
    let connect = |at: usize| {
        let mut client = Client::try_open(&urls[at % 3]).ok()?;
        client.metadata = vec![("grpc-timeout", "2S".to_owned())];
        Some(client)
    };
    Client::open(&urls[0]).call("Topics/Produce", produce("t", "0")).unwrap();
    let (count, followed) = thread::scope(|scope| {
        let producer = scope.spawn(|| {
            let mut attempts = 0..;
            let mut send = |value: String| {
                let mut request = produce("t", &value);
                request["idempotency_key"] = value.into();
                wait_for(|| connect(attempts.next()?)?.call("Topics/Produce", request.clone()).ok());
            };
            let count =
                (1..).take_while(|_| !is_done.load(Relaxed)).map(|it: u64| send(it.to_string())).count();
            send("end".to_owned());
            count
        });
        let reader = scope.spawn(|| {
            let (mut next, mut all, mut attempts) = (json!(""), Vec::new(), 0..);
            wait_for(|| {
                let mut call = connect(attempts.next()?)?
                    .stream("Topics/Read", json!({"topic": "t", "offset": next, "follow": true}))
                    .ok()?;
                while all.last().is_none_or(|it| it != "end") {
                    let mut response = call.next().ok()??;
                    all.extend(
                        response["records"].as_array().into_iter().flatten().map(|it| text(&it["value"])),
                    );
                    next = response["next"].take();
                }
                Some(())
            });
            all
        });
        (0..4).for_each(|round| nodes.inject(random((seed, round))));
        is_done.store(true, Relaxed);
        (producer.join().expect("the producer"), reader.join().expect("the reader"))
    });
    assert!(count > 10, "{count}");
    assert_eq!(followed, Vec::from_iter((0..=count).map(|it| it.to_string()).chain(["end".to_owned()])));
}
