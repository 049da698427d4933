//! What a user can store without an ACL is capped, and definitions count against quotas.

use std::time::{Duration, Instant};

use alluvium_formats::amqp::table::Table;
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Value, json};

use super::{PASSWORD, run_ok, start};
use crate::{
    amqp::client::{Client, DURABLE, EXCLUSIVE, Field::*, Outcome},
    mqtt::client::{self as mqtt, Connect},
    support::{broker::Broker, cluster::Cluster, http::send, wait::eventually},
};

const AMQP: &str = "amqp.listen=127.0.0.1:0";
const MQTT: &str = "mqtt.listen=127.0.0.1:0";
const ONE_MIB: &str = "max.stored.bytes.per.user=1048576";
const QUOTA_EXCEEDED: u8 = 0x97;

fn open(broker: &Broker, user: &str) -> Client {
    let mut client = Client::open_as(&broker.amqp, user, PASSWORD, "/").expect("a connection");
    client.select_confirms().map(|()| client).expect("confirm mode")
}

fn unnamed(client: &mut Client) -> String {
    client.declare("", DURABLE, []).expect("a queue").0
}

/// Publishes 100 KB, and returns whether that is confirmed.
fn stores(client: &mut Client, route: [&str; 2]) -> bool {
    client.publish(route, &"x".repeat(100_000));
    client.next().expect("a confirm").id == (60, 80)
}

fn consume(client: &mut Client, queue: &str) -> Outcome<()> {
    client.call((60, 20), &[Short(0), Text(queue), Text(""), Bits(0), Arguments(&Table::default())]).map(drop)
}

#[track_caller]
fn assert_capped_after<T>(count: usize, mut add: impl FnMut() -> Outcome<T>) {
    assert_eq!((0..count).find_map(|at| Some((at, add().err()?))), None);
    let error = add().err();
    assert!(matches!(&error, Some((406, text)) if text.contains("has its maximum of")), "{error:?}");
}

fn device<'a>(user: &'a str, id: &'a str) -> Connect<'a> {
    Connect { id, expiry: 3600, credentials: Some((user, PASSWORD)), ..Connect::default() }
}

/// Subscribes to filters of 1 KB, and returns how many are granted.
fn subscribe(broker: &Broker, connect: &Connect<'_>, count: usize) -> usize {
    let mut client = mqtt::Client::with(&broker.mqtt, connect);
    let filters = (0..count).flat_map(|it| [mqtt::string(&format!("{it:0998}/#")), vec![1]].concat());
    client.send(0x82, &Vec::from_iter([0, 1, 0].into_iter().chain(filters))).expect("SUBSCRIBE");
    let codes = client.expect(0x90).expect("SUBACK").1.split_off(3);
    client.disconnect();
    assert!(codes.iter().all(|it| [1, QUOTA_EXCEEDED].contains(it)), "{codes:?}");
    codes.into_iter().filter(|it| *it == 1).count()
}

#[test]
fn server_named_queues_hold_8_mib_until_their_user_has_an_acl() {
    let (broker, endpoints) = start(&[AMQP]);
    let mut client = open(&broker, "u1");
    let queues = [unnamed(&mut client), unnamed(&mut client)];
    let stored = (0..100).filter(|it| stores(&mut client, ["", &queues[it % 2]])).count();
    assert!((80..=83).contains(&stored), "{stored}");
    broker.wait_for_log("would store more than 8388608 bytes");
    let mut other = open(&broker, "u2");
    let own = unnamed(&mut other);
    assert!(stores(&mut other, ["", &own]));
    run_ok(&endpoints.open, "acl create u1 read topic:requests");
    assert!((0..5).all(|_| stores(&mut client, ["", &queues[0]])));
}

#[test]
fn replies_that_are_consumed_never_reach_the_cap() {
    let (broker, endpoints) = start(&[AMQP, ONE_MIB]);
    run_ok(&endpoints.open, "acl create u1 read,write topic:exchange/amq.fanout");
    let mut client = open(&broker, "u1");
    let [replies, subscriber] = [unnamed(&mut client), unnamed(&mut client)];
    client.bind(&subscriber, "amq.fanout", "", []).unwrap();
    assert!((0..12).all(|_| stores(&mut client, ["amq.fanout", ""])));
    for round in 0..30 {
        assert!(stores(&mut client, ["", &replies]), "{round}");
        assert_eq!(client.drain(&replies).len(), 100_000);
    }
    let mut waiting = 0;
    for _ in 0..12 {
        if stores(&mut client, ["", &replies]) {
            waiting += 1;
        }
    }
    assert!(waiting <= 10, "{waiting}");
    run_ok(&endpoints.open, "acl create u1 write topic:amq.gen-*");
    assert!(stores(&mut client, ["", &replies]));
    assert_eq!(client.drain(&replies).split(' ').count(), waiting + 1);
}

#[test]
#[ignore = ".ci/run cluster"]
fn persistent_sessions_are_capped_and_still_resume() {
    let (broker, _) = start(&[MQTT, ONE_MIB]);
    assert_eq!(subscribe(&broker, &device("u1", "a"), 900), 900);
    let granted = subscribe(&broker, &device("u1", "b"), 900);
    assert!((100..150).contains(&granted), "{granted}");
    let connect = |connect: &Connect<'_>| mqtt::Client::try_with(&broker.mqtt, connect);
    let refusal = (0..50).find_map(|it| connect(&device("u1", &it.to_string())).err());
    assert_eq!(refusal.unwrap().to_string(), "0x97");
    assert!(connect(&device("u1", "b")).unwrap().is_resumed);
    assert_eq!(subscribe(&broker, &device("u2", "a"), 10), 10);
    assert_eq!(["a", "b"].map(|id| subscribe(&broker, &device("u0", id), 600)), [600; 2], "a super user");
    assert_eq!(subscribe(&broker, &Connect { expiry: 0, ..device("u1", "a") }, 10), 10);
    eventually("the clean start has made room", || connect(&device("u1", "c")).is_ok());
}

#[test]
fn definitions_and_sessions_count_against_quotas() {
    let (broker, endpoints) = start(&[AMQP, MQTT, "http.listen=127.0.0.1:0", "quota.window.num=2"]);
    run_ok(&endpoints.open, "acl create * all topic:* group:*");
    let call = |user: &str, line: &str, body: Value| {
        let credentials = format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{PASSWORD}")));
        let sent = send(&broker.http, line, &[("Authorization", &credentials)], body.to_string().as_bytes());
        assert!(sent.0 < 300, "{line}: {sent:?}");
    };
    let schedule =
        |user, at| call(user, &format!("PUT /v1/jobs/j/schedules/s{at}"), json!({"cron": "@daily"}));
    let register = |user, at| {
        let schema = json!({"type": "fixed", "name": "F", "size": 1, "doc": "x".repeat(10_000)});
        call(user, &format!("POST /subjects/s{at}/versions"), json!({"schema": schema.to_string()}));
    };
    schedule("u0", 9);
    register("u0", 9);
    open(&broker, "u0").queue("q", []);
    subscribe(&broker, &device("u5", "a"), 5);
    run_ok(&endpoints.open, "quota set --for-user * controller_mutation_rate=2 producer_byte_rate=15000");
    let steps: [(&str, &(dyn Fn(usize) + Sync)); 5] = [
        ("exchanges", &|at| open(&broker, "u1").exchange(&format!("e{at}"), "fanout", 0, []).unwrap()),
        ("bindings", &|at| open(&broker, "u2").bind("q", "amq.direct", &at.to_string(), []).unwrap()),
        ("schedules", &|at| schedule("u3", at)),
        ("schemas", &|at| register("u4", at)),
        ("sessions", &|_| mqtt::Client::with(&broker.mqtt, &device("u5", "a")).disconnect()),
    ];
    std::thread::scope(|scope| {
        for (name, step) in steps {
            scope.spawn(move || {
                let begun = Instant::now();
                for round in 0..4 {
                    step(round);
                }
                assert!(begun.elapsed() >= Duration::from_millis(600), "{name} were not throttled");
            });
        }
    });
    // Repetitions are free. Each of these would otherwise wait until its client times out.
    run_ok(&endpoints.open, "quota set --for-user * controller_mutation_rate=0.001");
    run_ok(&endpoints.open, "quota set --for-user u4 producer_byte_rate=1");
    for (_, step) in [steps[0], steps[1], steps[3]] {
        for round in 0..4 {
            step(round);
        }
    }
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn queues_and_consumers_are_capped_but_each_connection_may_have_a_few() {
    let settings = [AMQP, "authorizer.class.name=StandardAuthorizer", "allow.everyone.if.no.acl.found=true"];
    let arguments = Vec::from_iter(settings.into_iter().flat_map(|it| ["--set", it]));
    // The node has room for 768 partitions.
    let broker = Broker::ephemeral_with_descriptors(512, &arguments);
    run_ok(&broker.bootstrap, "acl create ANONYMOUS alter cluster");
    run_ok(&broker.bootstrap, "acl create ANONYMOUS describe topic:*");
    let mut client = Client::open(&broker.amqp);
    let queue = unnamed(&mut client);
    assert_capped_after(99, || client.declare("", DURABLE, []));
    assert_capped_after(0, || Client::open(&broker.amqp).declare("", EXCLUSIVE, []));
    assert_capped_after(500, || consume(&mut client, &queue));

    run_ok(&broker.bootstrap, "acl create ANONYMOUS read topic:requests");
    assert_capped_after(284, || client.declare("", DURABLE, []));
    assert_capped_after(0, || Client::open(&broker.amqp).declare("", EXCLUSIVE, []));
    let mut consumers = Vec::from_iter((0..20).map(|_| Client::open(&broker.amqp)));
    std::thread::scope(|scope| {
        for client in &mut consumers {
            scope.spawn(|| {
                for _ in 0..500 {
                    consume(client, &queue).unwrap();
                }
            });
        }
    });
    let mut other = Client::open(&broker.amqp);
    assert_capped_after(8, || other.declare("", EXCLUSIVE, []));
    assert_capped_after(8, || consume(&mut other, &queue));
}

#[test]
#[ignore = ".ci/run timing"]
fn idle_consumers_take_no_cpu_time_and_each_gets_its_message() {
    let (broker, _) = start(&[AMQP]);
    let mut client = open(&broker, "u0");
    let queue = unnamed(&mut client);
    client.prefetch(1, false).unwrap();
    for _ in 0..1000 {
        consume(&mut client, &queue).unwrap();
    }
    let before = broker.cpu_time();
    std::thread::sleep(Duration::from_secs(6));
    let idle = broker.cpu_time() - before;
    assert!(idle < Duration::from_millis(200), "{idle:?}");
    let mut publisher = open(&broker, "u0");
    publisher.publish(["", &queue], &["x"; 1000].join(" "));
    assert!((0..1000).all(|_| client.receive().body == "x"));
}

#[test]
#[ignore = ".ci/run long"]
fn the_nodes_of_a_cluster_share_a_cap() {
    let settings = [
        AMQP,
        MQTT,
        ONE_MIB,
        "offsets.topic.num.partitions=1",
        "authorizer.class.name=StandardAuthorizer",
        "allow.everyone.if.no.acl.found=true",
    ];
    let cluster = Cluster::start(&mut || settings.map(|it| format!("--set={it}")).into());
    run_ok(&cluster.brokers(), "acl create ANONYMOUS alter cluster");
    run_ok(&cluster.brokers(), "acl create ANONYMOUS describe topic:*");
    let mut messages = 0;
    let mut filters = 0;
    for node in cluster.nodes.iter().flatten() {
        let mut client = open(node, "guest");
        let queue = unnamed(&mut client);
        for _ in 0..6 {
            if stores(&mut client, ["", &queue]) {
                messages += 1;
            }
        }
        filters += subscribe(node, &device("guest", &queue), 600);
    }
    assert!((9..=11).contains(&messages) && (1000..1200).contains(&filters), "{messages} {filters}");
}
