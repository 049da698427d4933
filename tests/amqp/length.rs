//! Length limits, and what counts as an empty queue.

use alluvium_formats::amqp::properties::Properties;

use super::{
    SETTINGS, assert_closed,
    client::{Client, Field::*},
    start,
};
use crate::support::{broker::Broker, wait::eventually};

/// Publishes a message that is due in an hour.
pub(super) fn publish_delayed(client: &mut Client, queue: &str) {
    let delayed =
        Properties { headers: Some([("x-delay", 3_600_000.into())].into()), ..Properties::default() };
    client.try_publish(["later", queue], &delayed, "delayed").expect("publishing");
}

/// Prepares `publish_delayed`.
pub(super) fn bind_delayed(client: &mut Client, queue: &str) {
    client
        .exchange("later", "x-delayed-message", 0, [("x-delayed-type", "direct".into())])
        .expect("an exchange");
    client.bind(queue, "later", queue, []).expect("a binding");
}

#[test]
fn a_full_queue_nacks_what_does_not_fit() {
    let broker = start();
    for (limit, stored, bodies) in [
        (("x-max-length", 2.into()), [true, true, false, false], "aa bbb"),
        (("x-max-length-bytes", 6.into()), [true, true, false, true], "aa bbb d"),
    ] {
        let (mut client, queue) = (Client::open(&broker.amqp), limit.0);
        client.queue(queue, [limit, ("x-overflow", "reject-publish".into())]);
        client.select_confirms().unwrap();
        client.publish(["", queue], "aa bbb cc d");
        assert_eq!((client.confirms(4), &*client.drain(queue)), (stored.to_vec(), bodies));
    }
}

#[test]
fn a_limit_in_bytes_drops_the_oldest_of_the_ready_messages() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("dead", []);
    client.bind("dead", "amq.fanout", "", []).unwrap();
    client.queue("q", [("x-max-length-bytes", 6.into()), ("x-dead-letter-exchange", "amq.fanout".into())]);
    client.publish(["", "q"], "held");
    let held = client.get("q");
    client.publish(["", "q"], "a bb ccc dd");
    assert_eq!(client.count("q"), 2);
    client.reject(held.tag, true);
    eventually("three are dead-lettered", || client.count("dead") == 3);
    assert_eq!(["q", "dead"].map(|queue| client.drain(queue)), ["ccc dd", "a bb held"]);

    // More messages than a share group reads ahead by default, and the first are the largest.
    client.queue("long", [("x-max-length-bytes", 23_000.into())]);
    client.publish(["", "long"], &format!("{}{}", "0123456789 ".repeat(2000), ["x"; 3001].join(" ")));
    assert_eq!(client.count("long"), 5000);
}

#[test]
fn delayed_messages_do_not_count_against_a_length_limit() {
    let data = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::on(data.path(), &SETTINGS);
    let mut client = Client::open(&broker.amqp);
    client.queue("q", [("x-max-length", 5.into())]);
    bind_delayed(&mut client, "q");
    for body in ["first", "a", "b", "c"] {
        client.publish(["", "q"], body);
        for _ in 0..1000 {
            publish_delayed(&mut client, "q");
        }
    }
    assert_eq!(client.count("q"), 4);
    // An acknowledgement stores the queue, which the restart then has to read again.
    let first = client.get("q");
    client.ack(first.tag, false).and(client.sync()).unwrap();
    broker.kill();
    let broker = Broker::on(data.path(), &SETTINGS);
    assert_eq!(Client::open(&broker.amqp).drain("q"), "a b c");
}

#[test]
#[ignore = ".ci/run long"]
fn a_limit_in_bytes_holds_while_other_queues_use_up_the_memory_for_reading_ahead() {
    let limits = ["--set=queued.max.request.bytes=16777216", "--set=socket.request.max.bytes=4194304"];
    let broker = Broker::ephemeral_with(&[&SETTINGS[..], &limits].concat());
    let mut client = Client::open(&broker.amqp);
    client.queue("large", [("x-max-priority", 1.into())]);
    client.publish(["", "large"], &["x"; 60_000].join(" "));
    // Counting loads the queue.
    assert!(client.count("large") > 0);
    client.queue("q", [("x-max-length-bytes", 6.into())]);
    for body in ["aa", "bb", "cc", "dd", "ee"] {
        client.publish(["", "q"], body);
        assert!(client.count("q") <= 3);
    }
    assert_eq!(client.drain("q"), "cc dd ee");
}

#[test]
fn a_queue_with_a_delayed_message_is_not_empty() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    let delete_if_empty = |client: &mut Client| client.call((50, 40), &[Short(0), Text("q"), Bits(2)]);
    client.queue("q", []);
    bind_delayed(&mut client, "q");
    publish_delayed(&mut client, "q");
    assert_closed(delete_if_empty(&mut client), 406, "not empty");
    client.call((50, 30), &[Short(0), Text("q"), Bits(0)]).unwrap();
    delete_if_empty(&mut client).unwrap();
}
