//! AMQP uses a Kafka listener's authentication settings, and the same ACLs.

use alluvium_formats::amqp::properties::Properties;

use super::{PASSWORD, run_ok, start};
use crate::amqp::client::{Client, DURABLE, EXCLUSIVE, Field::*, Outcome};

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
