//! Length limits, and what counts as an empty queue.

use alluvium_formats::amqp::properties::Properties;

use super::{
    assert_closed,
    client::{Client, Field::*},
    start,
};
use crate::support::wait::eventually;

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
fn a_queue_with_a_delayed_message_is_not_empty() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    let delete_if_empty = |client: &mut Client| client.call((50, 40), &[Short(0), Text("q"), Bits(2)]);
    client.queue("q", []);
    client.exchange("later", "x-delayed-message", 0, [("x-delayed-type", "fanout".into())]).unwrap();
    client.bind("q", "later", "", []).unwrap();
    let delayed =
        Properties { headers: Some([("x-delay", 3_600_000.into())].into()), ..Properties::default() };
    client.try_publish(["later", ""], &delayed, "delayed").unwrap();
    assert_closed(delete_if_empty(&mut client), 406, "not empty");
    client.call((50, 30), &[Short(0), Text("q"), Bits(0)]).unwrap();
    delete_if_empty(&mut client).unwrap();
}
