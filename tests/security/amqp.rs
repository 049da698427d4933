//! AMQP uses a Kafka listener's authentication settings, and the same ACLs and quotas.

use std::time::{Duration, Instant};

use alluvium_formats::amqp::properties::Properties;
use alluvium_security::tls::{ClientTls, Pem};
use rustls::{ClientConnection, StreamOwned};

use super::{PASSWORD, run_ok, start, tls};
use crate::amqp::client::{Client, DURABLE, EXCLUSIVE, Field::*, Outcome, connect};

/// Returns the reply code.
type Step = fn(&mut Client) -> u16;

fn code<T>(outcome: Outcome<T>) -> u16 {
    outcome.err().map_or(200, |it| it.0)
}

fn publish(client: &mut Client, route: [&str; 2]) -> u16 {
    client.publish(route, "x");
    code(client.sync())
}

#[test]
fn clients_are_authenticated_and_each_step_needs_its_acl() {
    let (broker, endpoints) = start(&["amqp.listen=127.0.0.1:0", "offsets.topic.num.partitions=1"]);
    run_ok(&endpoints.open, "user create ann");
    assert_eq!(code(Client::open_as(&broker.amqp, "ann", "wrong", "/")), 403);
    let mut ann = Client::open_as(&broker.amqp, "ann", PASSWORD, "/").unwrap();
    let steps: [(&str, Step); 9] = [
        ("create topic:q", |it| code(it.declare("q", DURABLE, []))),
        ("create topic:exchange/e", |it| code(it.exchange("e", "fanout", 0, []))),
        ("write topic:q", |it| publish(it, ["", "q"])),
        ("read topic:exchange/e", |it| code(it.bind("q", "e", "", []))),
        ("write topic:exchange/e", |it| publish(it, ["e", ""])),
        ("read topic:q group:q", |it| code(it.try_get("q", true))),
        ("write topic:victim", |it| {
            code(it.declare(
                "",
                0,
                [("x-dead-letter-exchange", "".into()), ("x-dead-letter-routing-key", "victim".into())],
            ))
        }),
        ("delete topic:q", |it| code(it.call((50, 30), &[Short(0), Text("q"), Bits(0)]))),
        ("read topic:orders group:orders", |it| code(it.declare("orders", DURABLE, []))),
    ];
    run_ok(&endpoints.open, "topic create orders");
    for (right, step) in steps {
        assert_eq!(step(&mut ann), 403, "without {right}");
        run_ok(&endpoints.open, &format!("acl create ann {right}"));
        assert_eq!(step(&mut ann), 200, "with {right}");
    }

    run_ok(&endpoints.open, "topic create invoices");
    run_ok(&endpoints.open, "acl create ann read topic:invoices group:invoices");
    assert_eq!(code(ann.declare("invoices", DURABLE, [("x-max-length", 0.into())])), 403);
    let mut shorten = || code(ann.declare("invoices", DURABLE, [("x-message-ttl", 1.into())]));
    assert_eq!(shorten(), 403);
    run_ok(&endpoints.open, "acl create ann alter-configs group:invoices");
    assert_eq!(shorten(), 200);
    let mut elsewhere = Client::open_as(&broker.amqp, "ann", PASSWORD, "invoices").unwrap();
    let (unnamed, ..) = elsewhere.declare("", EXCLUSIVE, []).unwrap();
    run_ok(&endpoints.open, &format!("topic describe {unnamed}"));

    run_ok(&endpoints.open, "user create bob");
    let mut bob = Client::open_as(&broker.amqp, "bob", PASSWORD, "/").unwrap();
    let (replies, ..) = bob.declare("", EXCLUSIVE, []).unwrap();
    assert_eq!([publish(&mut ann, ["", &replies]), code(ann.try_get(&replies, true))], [200, 403]);
    assert_eq!(bob.drain(&replies), "x", "a server-named queue needs no ACL");
    bob.try_publish(["", &replies], &Properties { user_id: Some("ann".into()), ..Properties::default() }, "")
        .unwrap();
    assert_eq!(code(bob.sync()), 406);
    run_ok(&endpoints.open, "user delete bob --yes");
    assert_eq!(code(bob.next()), 320);
}

#[test]
fn a_client_certificate_names_the_user_over_tls() {
    let (_folder, certs) = tls::certificates();
    let broker = tls::start(
        &certs,
        &[
            "amqp.listen=127.0.0.1:0",
            "offsets.topic.num.partitions=1",
            "ssl.client.auth=requested",
            &format!("ssl.truststore.location={certs}/ca.pem"),
            "ssl.principal.mapping.rules=RULE:CN=(.*)/$1/",
            "authorizer.class.name=StandardAuthorizer",
            "super.users=User:client",
        ],
    );
    let open = |has_certificate: bool, mechanism| {
        let own = Vec::from_iter(has_certificate.then(|| Pem::File(format!("{certs}/client.pem").into())));
        let config =
            ClientTls { trusted: vec![Pem::File(format!("{certs}/ca.pem").into())], own }.load().unwrap();
        let tls = ClientConnection::new(config, "localhost".try_into().unwrap()).unwrap();
        Client::open_on(StreamOwned::new(tls, connect(&broker.amqp)?), [mechanism, "\0client\0x"], "/")
    };
    assert!(broker.amqp.starts_with("amqps://"));
    assert_eq!(code(open(false, "EXTERNAL")), 503);
    assert_eq!(
        code(open(false, "PLAIN").unwrap().declare("q", DURABLE, [])),
        403,
        "a claimed name counts for nothing"
    );
    let (mut client, body) = (open(true, "EXTERNAL").unwrap(), "x".repeat(300_000));
    client.queue("q", []);
    client.publish(["", "q"], &body);
    assert!(client.get("q").body == body);
}

#[test]
fn quotas_slow_publishers_and_consumers_down() {
    let (broker, endpoints) = start(&["amqp.listen=127.0.0.1:0"]);
    let mut owner = Client::open_as(&broker.amqp, "u0", PASSWORD, "/").unwrap();
    owner.queue("q", []);
    run_ok(&endpoints.open, "quota set --for-user u0 producer_byte_rate=1000 consumer_byte_rate=1000");
    // The allowance for a burst is 10,000 bytes.
    let (body, begun) = ("x".repeat(11_000), Instant::now());
    for body in [&*body, "small", "last"] {
        owner.publish(["", "q"], body);
        owner.sync().unwrap();
    }
    assert!(begun.elapsed() >= Duration::from_secs(1), "the publisher was read too soon");
    let begun = Instant::now();
    assert!(owner.drain("q") == format!("{body} small last") && begun.elapsed() >= Duration::from_secs(1));
}
