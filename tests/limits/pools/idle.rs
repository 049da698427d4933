//! Channels and long polls leave `requests` to the clients that work.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::Duration,
};

use super::{PORTS, SMALL, pools, run_ok};
use crate::{
    amqp::{
        self,
        client::{Client, frame},
    },
    support::{broker::Broker, cluster::Cluster, machine::heavy_test, wait::eventually},
};

const REJECTIONS: &str = r#"alluvium_memory_rejections_total{pool="connections"}"#;

fn start() -> Broker {
    Broker::ephemeral_with(&[amqp::SETTINGS[0], amqp::SETTINGS[1], SMALL])
}

/// Opens 2,000 further channels.
fn open_channels(client: &mut Client) -> amqp::client::Outcome<()> {
    for channel in 2..2002 {
        client.write(&frame(1, channel, &[0, 20, 0, 10, 0]))?;
        client.next()?;
    }
    Ok(())
}

#[test]
fn idle_channels_have_a_limit_and_do_not_stop_deliveries() {
    let broker = start();
    let mut worker = Client::open(&broker.amqp);
    worker.queue("q", []);
    worker.consume("q", 0).unwrap();

    let mut idle = [(); 3].map(|()| Client::open(&broker.amqp));
    open_channels(&mut idle[0]).unwrap();
    open_channels(&mut idle[1]).unwrap();
    assert!(pools(&broker, "used")["connections"] > 4000 * (8 << 10));
    worker.publish(["", "q"], "delivered");
    assert_eq!(worker.receive().body, "delivered");

    let (code, reason) = open_channels(&mut idle[2]).unwrap_err();
    assert!(code == 506 && reason.contains("node.memory.bytes"), "{code} {reason}");
    assert_eq!(broker.metric(REJECTIONS), 1);
    drop(idle);
    eventually("the memory is released", || pools(&broker, "used")["connections"] < 100_000);
}

/// The budget has room for the reads of about eight of them at a time.
#[test]
#[ignore = ".ci/run long"]
fn a_thousand_long_polls_on_a_topic_wait_for_their_record() {
    let _turn = heavy_test();
    let cluster = Cluster::start(&mut || vec![PORTS[0].to_owned(), SMALL.to_owned()]);
    let broker = cluster.nodes[0].as_ref().expect("a node");
    run_ok(broker, "topic create t -p 12", "");

    let mut polls = Vec::new();
    for _ in 0..1000 {
        let mut poll = TcpStream::connect(broker.http.trim_start_matches("http://")).expect("a connection");
        let request = "GET /v1/topics/t/records?offset=start&wait=60 HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
        poll.write_all(request.as_bytes()).expect("sending");
        polls.push(poll);
    }
    // Each waits several times.
    thread::sleep(Duration::from_secs(6));
    eventually("all are charged", || pools(broker, "used")["connections"] >= 1000 * (36 << 10));
    run_ok(broker, "produce t awaited", "");

    for mut poll in polls {
        let mut response = String::new();
        poll.read_to_string(&mut response).expect("a response");
        assert!(response.starts_with("HTTP/1.1 200") && response.contains("awaited"), "{response}");
    }
}
