//! Channels and long polls leave `requests` to the clients that work.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    time::{Duration, Instant},
};

use super::{PORTS, SMALL, pools, run_ok};
use crate::{
    amqp::{
        self,
        client::{Client, frame},
    },
    support::{
        broker::Broker,
        cluster::Cluster,
        machine::heavy_test,
        wait::{DEADLINE, eventually},
    },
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

/// Three nodes whose `requests` pool has room for the reads of a few dozen clients at a time. Each leads a part of the topic `t`.
fn small_cluster() -> Cluster {
    let cluster = Cluster::start(&mut || vec![PORTS[0].to_owned(), SMALL.to_owned()]);
    run_ok(cluster.nodes[0].as_ref().expect("a node"), "topic create t -p 12", "");
    cluster
}

/// Sends this request on a thousand connections.
fn a_thousand(broker: &Broker, line: &str) -> Vec<TcpStream> {
    let request = format!("{line} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    let mut connections = Vec::new();
    for _ in 0..1000 {
        let mut connection =
            TcpStream::connect(broker.http.trim_start_matches("http://")).expect("a connection");
        connection.write_all(request.as_bytes()).expect("sending");
        connections.push(connection);
    }
    connections
}

/// Waits until the `requests` pool has held no reads for longer than a leader lets a client wait.
#[track_caller]
fn await_no_reads(broker: &Broker) {
    let mut last_read = Instant::now();
    eventually("the waiting clients reserve no memory", || {
        if pools(broker, "used")["requests"] > 20 << 20 {
            last_read = Instant::now();
        }
        last_read.elapsed() > Duration::from_secs(7)
    });
}

fn response_of(mut connection: TcpStream) -> String {
    let mut response = String::new();
    connection.read_to_string(&mut response).expect("a response");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    response
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_thousand_long_polls_on_a_topic_wait_for_their_record() {
    let _turn = heavy_test();
    let cluster = small_cluster();
    let broker = cluster.nodes[0].as_ref().expect("a node");

    let polls = a_thousand(broker, "GET /v1/topics/t/records?offset=start&wait=60");
    eventually("all are charged", || pools(broker, "used")["connections"] >= 1000 * (36 << 10));
    await_no_reads(broker);

    run_ok(broker, "produce t awaited", "");
    for poll in polls {
        assert!(response_of(poll).contains("awaited"));
    }
}

#[test]
#[ignore = ".ci/run long"]
fn a_thousand_long_polls_on_a_queue_wait_without_reserving_memory() {
    let _turn = heavy_test();
    let cluster = small_cluster();
    let broker = cluster.nodes[0].as_ref().expect("a node");

    let polls = a_thousand(broker, "POST /v1/queues/t/receive?limit=1&wait=40&lock=10m");
    await_no_reads(broker);
    assert!(pools(broker, "used")["connections"] >= 1000 * (36 << 10), "the polls have ended");

    run_ok(broker, "produce t", &"awaited\n".repeat(20));
    let served = polls.into_iter().map(response_of).filter(|response| response.contains("awaited"));
    assert_eq!(served.count(), 20);
}

#[test]
#[ignore = ".ci/run long, not drawn"]
fn a_thousand_streams_wait_without_reserving_memory() {
    let _turn = heavy_test();
    let cluster = small_cluster();
    let broker = cluster.nodes[0].as_ref().expect("a node");

    let streams = a_thousand(broker, "GET /v1/topics/t/tail?offset=start");
    await_no_reads(broker);

    run_ok(broker, "produce t awaited", "");
    for stream in streams {
        stream.set_read_timeout(Some(DEADLINE)).expect("a timeout");
        let mut lines = BufReader::new(stream).lines();
        assert!(lines.any(|line| line.expect("a line").contains("awaited")));
    }
}
