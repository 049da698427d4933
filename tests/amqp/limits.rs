//! Malformed input, large messages, floods and slow consumers.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
};

use alluvium_formats::amqp::properties::Properties;

use super::{
    SETTINGS, assert_closed,
    client::{Client, Field::*, frame, header, method},
    start,
};
use crate::support::{broker::Broker, wait::eventually};

#[test]
fn a_malformed_frame_ends_only_its_connection() {
    let broker = start();
    let mut bystander = Client::open(&broker.amqp);
    bystander.queue("q", []);
    let publish = |flags| method((60, 40), &[Short(0), Text(""), Text("q"), Bits(flags)]);
    let empty = Properties::default();
    for (bytes, code, words) in [
        (vec![1, 0, 1, 0xff, 0xff, 0xff, 0xff], 501, "frame_max"),
        (vec![8, 0, 0, 0, 0, 0, 0, 0], 501, "end marker"),
        (frame(9, 1, b""), 501, "type 9"),
        (method((50, 10), &[Short(0), Bits(200)]), 502, "truncated"),
        (method((50, 10), &[Short(0), Text("q"), Bits(0), Long(u32::MAX)]), 502, "truncated"),
        (method((77, 10), &[]), 540, "class 77"),
        (method((20, 10), &[Text("")]), 504, "second 'channel.open'"),
        (frame(1, 2, &[0, 90, 0, 10]), 504, "expected 'channel.open'"),
        (frame(8, 1, b""), 505, "heartbeat"),
        (frame(2, 1, &[0, 50]), 505, "class basic"),
        (frame(3, 1, b"x"), 505, "expected a method"),
        ([publish(0), publish(0)].concat(), 505, "expected a content header"),
        ([publish(0), header(1, &empty), frame(3, 1, b"xx")].concat(), 501, "longer than its header says"),
        (publish(2), 540, "immediate=true"),
    ] {
        let mut client = Client::open(&broker.amqp);
        client.write(&bytes).unwrap();
        assert_closed(client.next(), code, words);
    }
    let (mut other, mut answer) = (TcpStream::connect(&broker.amqp[7..]).unwrap(), Vec::new());
    other.write_all(b"AMQP\0\x01\0\0").and(other.read_to_end(&mut answer)).unwrap();
    assert_eq!(answer, b"AMQP\0\0\x09\x01");
    bystander.publish(["", "q"], "fine");
    assert_eq!(bystander.drain("q"), "fine");
}

#[test]
fn a_close_is_answered_although_frames_follow_it() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    let close = method((10, 50), &[Short(200), Text(""), Short(0), Short(0)]);
    client.write(&[close, frame(8, 0, b"").repeat(1_000_000)].concat()).unwrap();
    assert_eq!(client.next().unwrap().id, (10, 51));
}

#[test]
fn a_body_has_at_most_16_mib() {
    let data = tempfile::tempdir().expect("a directory");
    let broker = Broker::on(data.path(), &SETTINGS);
    let (mut client, body) = (Client::open(&broker.amqp), "x".repeat(16 << 20));
    client.queue("q", []);
    client.publish(["", "q"], &format!("{body}x"));
    assert_closed(client.next(), 406, "larger than configured max size 16777216");
    client.publish(["", "q"], &body);
    assert!(client.get("q").body == body);
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_flood_and_consumers_that_do_not_read_stay_within_the_budget() {
    const BUDGET: u64 = 32 << 20;
    let budget = format!("--set=queued.max.request.bytes={BUDGET}");
    let broker = Broker::ephemeral_with(
        &[&SETTINGS[..], &[&budget, "--set=socket.request.max.bytes=8388608"]].concat(),
    );
    let used = || broker.budgeted_bytes();
    let mut stalled = [(); 3].map(|()| Client::open(&broker.amqp));
    stalled[0].queue("q", []);
    for client in stalled.iter_mut() {
        client.consume("q", 0).unwrap();
    }
    let (body, before) = ("x".repeat(100_000), broker.anonymous_bytes());
    thread::scope(|scope| {
        let flood = || {
            let mut client = Client::open(&broker.amqp);
            for _ in 0..250 {
                client.publish(["", "q"], &body);
            }
            client.close().unwrap();
        };
        let publishers = [(); 8].map(|()| scope.spawn(flood));
        while !publishers.iter().all(|it| it.is_finished()) {
            assert!(used() <= BUDGET && broker.anonymous_bytes() < before + 5 * BUDGET);
        }
    });
    drop(stalled);
    let mut client = Client::open(&broker.amqp);
    eventually("all messages are back", || client.count("q") == 2000 && used() < 100_000);
}

#[test]
fn acknowledged_messages_free_their_space_before_the_next_retention_check() {
    let broker = start();
    let mut client = Client::open(&broker.amqp);
    client.queue("q", []);
    super::run_ok(&broker.bootstrap, "topic config set q segment.bytes=1048576 retention.bytes=1048576", "");
    for _ in 0..8 {
        client.publish(["", "q"], &"x".repeat(700_000));
    }
    let held = [(); 3].map(|()| client.get("q"));
    client.ack(held[1].tag, true).and(client.sync()).unwrap();
    let first = || super::run_ok(&broker.bootstrap, "consume q -o start -n 1 -f %o", "");
    eventually("the space is free", || first() != "0");
    assert_eq!(first(), "2");
}
