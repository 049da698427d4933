//! A broker inside the test's own process.

mod example;

use std::{net::TcpStream, path::Path};

use alluvium::server::Embedded;
use serde_json::Value;

use crate::support::{
    http::ok,
    peer::{self, Connection},
};

#[test]
fn the_manual_shows_the_example_that_is_compiled() {
    assert!(
        include_str!("../../deploy/manual/guides/testing.md").contains(include_str!("embedded/example.rs"))
    );
}

#[test]
fn embedded_brokers_are_separate_and_leave_no_files() {
    let [one, other] = [(); 2].map(|()| Embedded::start(&[]).expect("a broker"));
    for broker in [&one, &other] {
        let mut connection = Connection::open(&broker.addresses.bootstrap).expect("a connection");
        assert_eq!(peer::create_topic(&mut connection, "orders", 1).expect("a response"), 0);
        ok(broker.addresses.http.as_ref().expect("HTTP"), "GET /v1/topics/orders", Value::Null);
        for url in [&broker.amqp, &broker.mqtt] {
            let address = url.as_ref().and_then(|it| it.split('/').nth(2)).expect("a URL");
            TcpStream::connect(address).expect("an open port");
        }
    }
    let request = kafka_protocol::messages::DescribeLogDirsRequest::default();
    let described = Connection::open(&one.addresses.bootstrap).and_then(|mut it| it.call(&request, 2));
    let data = described.expect("a response").results[0].log_dir.to_string();
    assert!(Path::new(&data).exists());
    drop(one);
    assert!(!Path::new(&data).exists());

    let taken = format!("PLAINTEXT://{}", other.addresses.bootstrap);
    let error = Embedded::start(&[("listeners", &taken)]).expect_err("a port conflict");
    assert!(error.to_string().contains("could not listen"), "{error}");
}
