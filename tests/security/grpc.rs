//! gRPC has HTTP's authentication, and the same ACLs and quotas.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use alluvium_security::tls::{self as security, ClientTls, Pem};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::json;

use super::{PASSWORD, run_ok, start, tls};
use crate::grpc::{
    assert_fails,
    client::{Client, block_on},
    produce,
};

pub(super) fn open_as(url: &str, user: &str, password: &str) -> Client {
    let mut client = Client::open(url);
    client
        .metadata
        .push(("authorization", format!("Basic {}", BASE64_STANDARD.encode(format!("{user}:{password}")))));
    client
}

#[test]
fn calls_are_authenticated_and_authorized_and_streams_end_with_their_user() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
    run_ok(&endpoints.open, "user create ann");
    run_ok(&endpoints.open, "topic create t");
    assert_eq!(Client::open(&broker.http).call("Health/Check", json!({})), Ok(json!({"status": "SERVING"})));
    for stranger in [Client::open(&broker.http), open_as(&broker.http, "ann", "wrong")] {
        assert_fails(stranger.call("Topics/Produce", produce("t", "a")), 16, "");
    }
    let ann = open_as(&broker.http, "ann", PASSWORD);
    let steps = [
        ("write topic:t", "Topics/Produce", produce("t", "a")),
        ("read topic:t", "Topics/Read", json!({"topic": "t"})),
        ("read group:t", "Queues/Receive", json!({"queue": "t"})),
    ];
    for (at, (right, method, request)) in steps.iter().enumerate() {
        for (_, method, request) in steps[at..].iter() {
            assert_fails(ann.call(method, request.clone()), 7, "");
        }
        run_ok(&endpoints.open, &format!("acl create ann {right}"));
        ann.call(method, request.clone()).unwrap();
    }
    assert_fails(ann.call("Jobs/Submit", json!({"queue": "jobs"})), 7, "");
    let mut worker = ann.start("Queues/Work").unwrap();
    worker.send(json!({"queue": "other", "topic": "t", "credit": 1}));
    assert_fails(worker.next(), 7, "");
    let mut follower = ann.stream("Topics/Read", json!({"topic": "t", "follow": true})).unwrap();
    follower.until("records");
    run_ok(&endpoints.open, "user delete ann --yes");
    assert!(follower.next().is_err_and(|it| [7, 16].contains(&it.0)));
}

#[test]
fn quotas_slow_producers_and_readers_down() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
    run_ok(&endpoints.open, "quota set --for-user u0 producer_byte_rate=1000 consumer_byte_rate=1000");
    // The allowance for a burst is 10,000 bytes.
    let client = open_as(&broker.http, "u0", PASSWORD);
    for (method, request) in
        [("Topics/Produce", produce("t", &"x".repeat(11_000))), ("Topics/Read", json!({"topic": "t"}))]
    {
        let begun = Instant::now();
        client.call(method, request).unwrap();
        assert!(begun.elapsed() >= Duration::from_secs(1), "{method}");
    }
}

#[test]
fn an_auto_creation_that_outlasts_its_request_is_charged_once() {
    let (broker, endpoints) = start(&["http.listen=127.0.0.1:0", "num.partitions=100"]);
    run_ok(&endpoints.open, "quota set --for-user u0 controller_mutation_rate=0.001");
    let mut client = open_as(&broker.http, "u0", PASSWORD);
    // The first call also hashes the password, which must not use up the deadline.
    assert_fails(client.all("Topics/Read", json!({"topic": "t"})), 5, "");
    client.metadata.push(("grpc-timeout", "20m".to_owned()));
    let _abandoned = client.call("Topics/Produce", produce("t", "a"));
    client.metadata.pop();
    client.call("Topics/Produce", produce("t", "b")).unwrap();
    assert_fails(client.call("Topics/Produce", produce("u", "a")), 8, "quota exceeded");
}

#[test]
fn the_mutation_quota_limits_auto_creation() {
    let submit = |queue: &str| json!({"queue": queue});
    let produce = |topic: &str| produce(topic, "a");
    for (method, request) in [("Topics/Produce", produce as fn(&str) -> _), ("Jobs/Submit", submit)] {
        let (broker, endpoints) = start(&["http.listen=127.0.0.1:0"]);
        run_ok(&endpoints.open, "quota set --for-user u0 controller_mutation_rate=0.001");
        let client = open_as(&broker.http, "u0", PASSWORD);
        // Concurrent first writes create one topic.
        let mut calls = Vec::from_iter((0..30).map(|_| client.stream(method, request("first")).unwrap()));
        for call in calls.iter_mut() {
            call.next().unwrap().expect("a response");
        }
        assert_fails(client.call(method, request("second")), 8, "quota exceeded");
        client.call(method, request("first")).unwrap();
    }
}

#[test]
fn tls_serves_grpc_to_clients_that_offer_only_http2() {
    let (_folder, certs) = tls::certificates();
    let broker = tls::start(&certs, &["http.listen=127.0.0.1:0"]);
    let connect = |protocols: &[&str]| {
        let mut config =
            ClientTls { trusted: vec![Pem::File(format!("{certs}/ca.pem").into())], own: Vec::new() }
                .load()
                .unwrap();
        Arc::make_mut(&mut config).alpn_protocols =
            protocols.iter().map(|it| it.as_bytes().to_vec()).collect();
        let socket = block_on(tokio::net::TcpStream::connect(&broker.http[8..])).unwrap();
        block_on(security::call(config, socket, "localhost:0")).unwrap()
    };
    Client::on(connect(&["h2"])).and_then(|it| it.call("Topics/Produce", produce("t", "a"))).unwrap();
    assert_eq!(connect(&["h2", "http/1.1"]).get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
}
