//! The effects in which the broker keeps sending to a user who has asked once.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpStream,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{Case, Effect, Fate, OPERATOR, PASSWORD, Revocation, Sender, start};
use crate::{
    amqp::client::DURABLE,
    mqtt::client::{Connect, QOS_1},
    security::{
        grpc::open_as,
        requests::{fetch, metadata},
        sqs::Signer,
    },
    support::wait::eventually,
};

const READS: &[&str] = &["read topic:@-from"];
const CONSUMES: &[&str] = &["read topic:@-from", "read group:@-from"];
const SHARES: &[&str] = &["read topic:mqtt/@/*", "read group:$share/g/@/#"];

pub(super) const EFFECTS: &[Effect] = &[
    Effect { name: "Fetch", needs: READS, fate: Fate::Unseen, start: kafka_fetch },
    Effect { name: "ShareFetch", needs: CONSUMES, fate: Fate::StaysQueued, start: share_fetch },
    Effect { name: "HTTP tail", needs: READS, fate: Fate::Unseen, start: http_tail },
    Effect {
        name: "gRPC Read",
        needs: READS,
        fate: Fate::Unseen,
        start: |case| grpc(case, "Topics/Read", json!({"topic": case.name("@-from"), "follow": true})),
    },
    Effect {
        name: "gRPC Work",
        needs: CONSUMES,
        fate: Fate::StaysQueued,
        start: |case| grpc(case, "Queues/Work", json!({"queue": case.name("@-from"), "credit": 9})),
    },
    Effect { name: "AMQP consumer", needs: CONSUMES, fate: Fate::StaysQueued, start: amqp_consumer },
    Effect { name: "SQS long poll", needs: CONSUMES, fate: Fate::StaysQueued, start: sqs_poll },
    Effect {
        name: "MQTT subscription",
        needs: &["read topic:mqtt/@/*"],
        fate: Fate::Unseen,
        start: |case| mqtt(case, "@/#"),
    },
    Effect {
        name: "MQTT shared subscription",
        needs: SHARES,
        fate: Fate::Unseen,
        start: |case| mqtt(case, "$share/g/@/#"),
    },
    Effect { name: "wait for a job", needs: READS, fate: Fate::Unseen, start: job_wait },
];

fn queue(case: &Case, protocol: Option<&str>) -> Sender {
    case.http(OPERATOR, "PUT /v1/queues/@-from", json!({"dead_letters": false, "protocol": protocol}));
    Box::new(Case::produce)
}

fn kafka_fetch(case: &Case) -> Sender {
    let sender = queue(case, None);
    let mut wire = case.target.endpoints.connect_as(&case.user);
    let mut request = fetch(&case.name("@-from"), Uuid::nil());
    request.max_wait_ms = 20_000;
    case.consume(move || {
        let response = wire.try_call(&request, 11)?;
        let text = format!("{response:?}");
        request.topics[0].partitions[0].fetch_offset += i64::from(text.contains("allowed"));
        (response.responses[0].partitions[0].error_code == 0).then_some(text)
    });
    sender
}

fn share_fetch(case: &Case) -> Sender {
    let sender = queue(case, None);
    let name = case.name("@-from");
    let mut wire = case.target.endpoints.connect_as(&case.user);
    let topic_id = wire.call(&metadata(&name), 12).topics[0].topic_id;
    let mut request = make!(share_fetch::ShareFetchRequest {
        group_id: Some(name.as_str().into()),
        member_id: Some("member".into()),
        max_records: 1,
        max_wait_ms: 20_000,
        topics: vec![make!(share_fetch::FetchTopic { topic_id, partitions: vec![Default::default()] })]
    });
    case.consume(move || {
        let response = wire.try_call(&request, 1)?;
        request.share_session_epoch += 1;
        // A fetch that is denied returns at once.
        (request.share_session_epoch < 20).then(|| format!("{response:?}"))
    });
    sender
}

fn http_tail(case: &Case) -> Sender {
    let sender = queue(case, None);
    let host = &case.target.http[7..];
    let mut stream = TcpStream::connect(host).expect("a connection");
    let path = case.name("/v1/topics/@-from/tail?offset=start");
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: {}\r\n\r\n",
        case.authorization("@")
    )
    .expect("a request");
    let mut lines = BufReader::new(stream).lines();
    case.consume(move || lines.next()?.ok());
    sender
}

fn grpc(case: &Case, method: &str, request: Value) -> Sender {
    let sender = queue(case, None);
    let mut call = open_as(&case.target.http, &case.user, PASSWORD).start(method).expect("a call");
    call.send(request);
    if method == "Topics/Read" {
        call.finish();
    }
    case.consume(move || {
        let response = call.next().ok()??.to_string();
        Some(
            response
                .split('"')
                .filter_map(|it| String::from_utf8(BASE64_STANDARD.decode(it).ok()?).ok())
                .collect(),
        )
    });
    sender
}

fn amqp_consumer(case: &Case) -> Sender {
    let sender = queue(case, Some("amqp"));
    let mut client = case.amqp("@");
    client.consume(&case.name("@-from"), 2).expect("a consumer");
    case.consume(move || Some(client.next().ok()?.body));
    sender
}

fn sqs_poll(case: &Case) -> Sender {
    let sender = queue(case, Some("sqs"));
    let user = Signer::of(&case.target.http, &case.target.endpoints, &case.user);
    let request = json!({"QueueUrl": case.name("@-from"), "WaitTimeSeconds": 20});
    case.consume(move || Some(user.call("ReceiveMessage", &request).ok()?.to_string()));
    sender
}

fn job_wait(case: &Case) -> Sender {
    case.http(OPERATOR, "PUT /v1/queues/@-from", json!({"jobs": true, "dead_letters": false}));
    for id in ["revoked", "allowed"] {
        case.http(OPERATOR, &format!("POST /v1/jobs/@-from?id={id}"), json!("payload"));
        let own = case.clone();
        let mut line = Some(format!("GET /v1/jobs/@-from/{id}?wait=60"));
        case.consume(move || {
            let (_, job) = own.try_http("@", &line.take()?, Value::Null);
            (job["state"] == "cancelled").then(|| job.to_string())
        });
    }
    Box::new(|case, id| _ = case.http(OPERATOR, &format!("DELETE /v1/jobs/@-from/{id}"), Value::Null))
}

pub(super) fn subscribe(case: &Case, user: &str, filter: &str) {
    let mut client = case.mqtt(user, Connect::default());
    assert_eq!(client.subscribe(&case.name(filter), 0), 0);
    case.consume(move || Some(String::from_utf8_lossy(&client.next().ok()?.1).into_owned()));
}

fn mqtt(case: &Case, filter: &str) -> Sender {
    subscribe(case, "@", filter);
    let mut operator = case.mqtt(OPERATOR, Connect::default());
    Box::new(move |case, text| operator.publish(QOS_1, &case.name("@/t"), text))
}

#[test]
fn a_shared_subscription_keeps_what_a_member_may_not_read() {
    let (_broker, target) = start();
    let case = Case::new(&target, "ann", SHARES);
    subscribe(&case, "ann", "$share/g/ann/#");
    case.revoke(Revocation::Denied("read topic:mqtt/ann/secret"));
    let mut operator = case.mqtt(OPERATOR, Connect::default());
    for topic in ["ann/secret", "ann/public"] {
        operator.publish(QOS_1, topic, topic);
    }
    eventually("the member gets what it may read", || case.has_passed("ann/public"));
    case.revoke(Revocation::Removed(SHARES[0]));
    operator.publish(QOS_1, "ann/public", "later");
    operator.subscribe("$share/g/ann/#", 1);
    let mut payloads = [(); 2].map(|()| operator.take().payload);
    payloads.sort();
    assert_eq!(payloads, ["ann/secret", "later"]);
}

#[test]
#[ignore = ".ci/run long"]
fn a_long_backlog_of_unreadable_messages_neither_stalls_a_member_nor_is_lost_to_a_denied_one() {
    let (_broker, target) = start();
    for (user, denied) in [("ann", "read topic:mqtt/@/secret"), ("bob", SHARES[0])] {
        let case = Case::new(&target, user, SHARES);
        let mut send = mqtt(&case, "$share/g/@/#");
        case.revoke(Revocation::Denied(denied));
        case.http(
            OPERATOR,
            "POST /v1/topics/mqtt/records",
            vec![json!({"key": "@/secret", "value": "x"}); 1500].into(),
        );
        send(&case, "last");
        if user == "ann" {
            eventually("the member gets past them", || case.has_passed("last"));
        } else {
            std::thread::sleep(super::QUIET);
            case.run(&format!("acl delete @ {denied} --deny --yes"));
            eventually("all are delivered", || {
                case.received.lock().unwrap().matches("/secret").count() == 1500
            });
        }
    }
}

#[test]
fn an_amqp_client_cannot_keep_or_finish_its_messages() {
    let (_broker, target) = start();
    let case = Case::new(&target, "ann", CONSUMES);
    let mut send = queue(&case, Some("amqp"));
    let [mut silent, mut acknowledging] = ["held", "acknowledged"].map(|text| {
        send(&case, text);
        let mut client = case.amqp("ann");
        assert_eq!(client.get("ann-from").body, text);
        client
    });
    case.revoke(Revocation::Removed(CONSUMES[1]));
    acknowledging.ack(1, false).unwrap();
    let mut operator = case.amqp(OPERATOR);
    eventually("both messages are back", || operator.count("ann-from") == 2);
    assert_eq!(silent.next().err().unwrap().0, 403);
}

#[test]
fn server_named_queues_and_sessions_obey_denials_and_are_not_inherited() {
    let (_broker, target) = start();
    let case = Case::new(&target, "ann", &[]);
    let session = || case.mqtt("ann", Connect { id: "device", expiry: 3600, ..Connect::default() });
    session().disconnect();
    assert!(session().is_resumed);
    let (queue, ..) = case.amqp("ann").declare("", DURABLE, []).unwrap();
    let refusals = || {
        let mut ann = case.amqp("ann");
        ann.publish(["", &queue], "x");
        [ann.sync(), ann.try_get(&queue, true).map(drop), ann.declare("", 0, []).map(drop)]
            .map(|it| it.is_err_and(|it| it.0 == 403))
    };
    for (right, expected) in [
        ("write topic:*", [true, false, false]),
        ("read topic:*", [false, true, false]),
        ("read group:*", [false, true, false]),
        ("create topic:amq.gen-*", [false, false, true]),
    ] {
        case.revoke(Revocation::Denied(right));
        assert_eq!(refusals(), expected, "{right}");
        case.run(&format!("acl delete ann {right} --deny --yes"));
    }
    case.revoke(Revocation::UserReplaced);
    assert_eq!(refusals(), [false, true, false]);
    assert!(!session().is_resumed);
}
